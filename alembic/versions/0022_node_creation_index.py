"""Add an index for listing nodes by creation time."""

from mesh_storage.schema.migrations import ops

revision = "0022"
down_revision = "0021"
oldest_release = "0014"

INDEX = "nodes_created_node_id_idx"
CREATED = "greatest(least(created, timestamptz '9999-12-31 23:59:59.999999+00'), timestamptz '0001-01-01 00:00:00+00')"
"""The creation time, clamped to the range of Python's `datetime`."""


def upgrade() -> None:
    """Create the index concurrently."""
    with ops.outside_transaction():
        ops.create_index(INDEX, "nodes", f"({CREATED}), node_id")


def downgrade() -> None:
    """Drop the index concurrently."""
    with ops.outside_transaction():
        ops.drop_index(INDEX)
