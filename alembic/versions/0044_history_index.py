"""Add the index that lists one receiver's outcomes by time."""

from mesh_storage.schema.migrations import ops

revision = "0044"
down_revision = "0043"
oldest_release = "0028"

INDEX = "mesh_outcomes_history_idx"
COLUMNS = '(receiver COLLATE "C") text_pattern_ops, settled_at, (message_id COLLATE "C")'


def upgrade() -> None:
    """Create the index concurrently."""
    with ops.outside_transaction():
        ops.create_index(INDEX, "mesh_outcomes", COLUMNS)


def downgrade() -> None:
    """Drop the index."""
    with ops.outside_transaction():
        ops.drop_index(INDEX)
