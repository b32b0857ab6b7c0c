"""Index the routing table in code point order, so that a prefix is a range in any collation."""

from mesh_storage.schema.migrations import ops

revision = "0039"
down_revision = "0038"
oldest_release = "0028"

INDEX = "mesh_routing_table_destination_c_idx"


def upgrade() -> None:
    """Create the index concurrently."""
    with ops.outside_transaction():
        ops.create_index(INDEX, "mesh_routing_table", 'destination COLLATE "C"')


def downgrade() -> None:
    """Drop the index concurrently."""
    with ops.outside_transaction():
        ops.drop_index(INDEX)
