"""Index the nodes by name, to replace the index of the unique constraint that revision 0030 drops."""

from mesh_storage.schema.migrations import ops

revision = "0029"
down_revision = "0028"
oldest_release = "0014"

INDEX = "nodes_node_name_node_id_idx"


def upgrade() -> None:
    """Create the index concurrently."""
    with ops.outside_transaction():
        ops.create_index(INDEX, "nodes", "node_name, node_id")


def downgrade() -> None:
    """Drop the index concurrently."""
    with ops.outside_transaction():
        ops.drop_index(INDEX)
