"""Index the nodes that have labels, and validate the check constraint on labels."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0034"
down_revision = "0033"
oldest_release = "0028"

INDEX = "nodes_mesh_labels_idx"


def upgrade() -> None:
    """Create the index concurrently. It has no pending list, which every search would have to read in full."""
    with ops.outside_transaction():
        ops.create_index(
            INDEX,
            "nodes",
            "mesh_labels jsonb_path_ops",
            using="gin",
            storage="fastupdate = off",
            where="mesh_labels <> '{}'",
        )
    ops.set_long_lock_timeout()
    op.execute("ALTER TABLE nodes VALIDATE CONSTRAINT nodes_mesh_labels_check")


def downgrade() -> None:
    """Drop the index concurrently."""
    with ops.outside_transaction():
        ops.drop_index(INDEX)
