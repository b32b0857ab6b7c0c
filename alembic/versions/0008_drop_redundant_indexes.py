"""Drop the legacy Go service's redundant indexes, which slow down every write."""

from mesh_storage.schema.migrations import ops

revision = "0008"
down_revision = "0007"
oldest_release = "0008"

INDEXES = {
    "idx_mesh_messages_timestamp": ("mesh_messages", "timestamp"),
    "idx_mesh_messages_from_node": ("mesh_messages", "from_node"),
    "idx_mesh_messages_to_node": ("mesh_messages", "to_node"),
    "idx_mesh_messages_from_to": ("mesh_messages", "from_node, to_node"),
    "idx_mesh_state_key": ("mesh_state", "key"),
    "idx_mesh_node_state_node_id": ("mesh_node_state", "node_id"),
    "idx_mesh_consensus_log_term": ("mesh_consensus_log", "term"),
    "idx_mesh_consensus_log_index": ("mesh_consensus_log", "index"),
    "idx_mesh_consensus_log_term_index": ("mesh_consensus_log", "term, index"),
    "idx_mesh_routing_table_destination": ("mesh_routing_table", "destination"),
    "idx_mesh_runtime_config_key": ("mesh_runtime_config", "key"),
}


def upgrade() -> None:
    """Drop the indexes concurrently."""
    with ops.outside_transaction():
        for name in INDEXES:
            ops.drop_index(name)


def downgrade() -> None:
    """Recreate the indexes concurrently."""
    with ops.outside_transaction():
        for name, (table, columns) in INDEXES.items():
            ops.create_index(name, table, columns)
