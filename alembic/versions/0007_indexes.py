"""Add a unique index on the consensus log's `index` column, and indexes for the repository queries."""

from mesh_storage.schema.migrations import ops

revision = "0007"
down_revision = "0006"
oldest_release = "0007"

KEY = "mesh_consensus_log_index_key"
INDEXES = {
    KEY: ("mesh_consensus_log", "index"),
    "nodes_status_node_id_idx": ("nodes", "status, node_id"),
    "nodes_region_id_node_id_idx": ("nodes", "region_id, node_id"),
    "routes_source_node_id_route_id_idx": ("routes", "source_node_id, route_id"),
    "routes_target_node_id_route_id_idx": ("routes", "target_node_id, route_id"),
    "mesh_messages_timestamp_id_idx": ("mesh_messages", "timestamp, id"),
    "mesh_messages_to_node_timestamp_id_idx": ("mesh_messages", "to_node, timestamp, id"),
    "mesh_messages_from_node_timestamp_id_idx": ("mesh_messages", "from_node, timestamp, id"),
    "mesh_messages_from_node_to_node_timestamp_id_idx": ("mesh_messages", "from_node, to_node, timestamp, id"),
    "mesh_state_key_c_idx": ("mesh_state", 'key COLLATE "C"'),
    "mesh_runtime_config_key_c_idx": ("mesh_runtime_config", 'key COLLATE "C"'),
}

# Move the stale entries in one statement, so that each entry is always in exactly one table. At each log index, the
# entry with the highest term stays in the log and is not rewritten.
SET_ASIDE = """
    WITH stale AS (
        DELETE FROM mesh_consensus_log AS entry
        USING (SELECT index, max(term) AS term FROM mesh_consensus_log GROUP BY index HAVING count(*) > 1) AS newest
        WHERE entry.index = newest.index AND entry.term < newest.term
        RETURNING entry.term, entry.index, entry.entry, entry.created_at
    )
    INSERT INTO mesh_consensus_log_stale (term, index, entry, created_at) SELECT * FROM stale
"""


def upgrade() -> None:
    """Create the indexes concurrently."""
    with ops.outside_transaction():
        for name, (table, columns) in INDEXES.items():
            ops.create_index(name, table, columns, unique=name == KEY, repair=SET_ASIDE if name == KEY else "")


def downgrade() -> None:
    """Drop the indexes concurrently."""
    with ops.outside_transaction():
        for name in reversed(INDEXES):
            ops.drop_index(name)
