"""Add tables for Raft hard state, log compaction boundaries, and the logs of named Raft groups.

The log of the unnamed group ("") remains in `mesh_consensus_log`, so SQL from clients that do not use groups still
works.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0019"
down_revision = "0018"
oldest_release = "0014"

TABLES = ("mesh_consensus_groups", "mesh_consensus_state", "mesh_consensus_entries")
# Every append writes a new state row for its group, so autovacuum must run often.
STORAGE = """
    autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_cost_delay = 0
"""
LOST_BY_DOWNGRADE = {
    "votes and commit indexes of Raft groups": """
        SELECT count(*) FROM mesh_consensus_state WHERE vote IS NOT NULL OR commit_index > 0
    """,
    "snapshots of Raft groups": "SELECT count(*) FROM mesh_consensus_groups WHERE snapshot IS NOT NULL",
    "log entries of named Raft groups": "SELECT count(*) FROM mesh_consensus_entries",
    "binary log entries": "SELECT count(*) FROM mesh_consensus_log WHERE data IS NOT NULL",
}
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-table": "the previous revision supports only one group and stores no hard state",
    "ban-drop-column": "the previous revision does not support binary log entries",
}


def upgrade() -> None:
    """Create the tables and add `mesh_consensus_log.data`. The column has no default, so the table is not rewritten."""
    ops.lock("mesh_consensus_log")
    op.execute("ALTER TABLE mesh_consensus_log ADD COLUMN IF NOT EXISTS data bytea")
    op.execute(
        """
        CREATE TABLE IF NOT EXISTS mesh_consensus_groups (
            group_name text NOT NULL,
            snapshot_index bigint NOT NULL DEFAULT 0,
            snapshot_term bigint NOT NULL DEFAULT 0,
            snapshot bytea,
            installed_at timestamptz,
            CONSTRAINT mesh_consensus_groups_pkey PRIMARY KEY (group_name)
        )
        """
    )
    op.execute(
        """
        CREATE TABLE IF NOT EXISTS mesh_consensus_state (
            group_name text NOT NULL,
            version bigint NOT NULL DEFAULT 0,
            term bigint NOT NULL DEFAULT 0,
            vote text,
            commit_index bigint NOT NULL DEFAULT 0,
            snapshot_index bigint NOT NULL DEFAULT 0,
            snapshot_term bigint DEFAULT 0,
            last_index bigint NOT NULL DEFAULT 0,
            last_term bigint NOT NULL DEFAULT 0,
            CONSTRAINT mesh_consensus_state_pkey PRIMARY KEY (group_name, version),
            CONSTRAINT mesh_consensus_state_term_check CHECK (term >= 0),
            CONSTRAINT mesh_consensus_state_vote_check CHECK (vote <> ''),
            CONSTRAINT mesh_consensus_state_commit_index_check CHECK (commit_index BETWEEN 0 AND last_index),
            CONSTRAINT mesh_consensus_state_snapshot_index_check CHECK (snapshot_index BETWEEN 0 AND last_index),
            CONSTRAINT mesh_consensus_state_compacted_check CHECK (commit_index = 0 OR snapshot_index <= commit_index)
        )
        """
    )
    op.execute(
        """
        CREATE TABLE IF NOT EXISTS mesh_consensus_entries (
            group_name text NOT NULL,
            index bigint NOT NULL,
            term bigint NOT NULL,
            entry jsonb NOT NULL,
            created_at timestamptz DEFAULT CURRENT_TIMESTAMP,
            data bytea,
            CONSTRAINT mesh_consensus_entries_pkey PRIMARY KEY (group_name, index),
            CONSTRAINT mesh_consensus_entries_term_check CHECK (term >= 0),
            CONSTRAINT mesh_consensus_entries_index_check CHECK (index >= 1)
        )
        """
    )
    op.execute(f"ALTER TABLE mesh_consensus_state SET ({STORAGE})")


def downgrade() -> None:
    """Drop the Raft tables and `mesh_consensus_log.data`.

    The entries in `mesh_consensus_log` are kept, but binary entries become null.
    """
    ops.lock("mesh_consensus_log")
    ops.announce_lost_grants(*TABLES)
    for table in TABLES:
        op.execute(f"DROP TABLE {table}")
    op.execute("ALTER TABLE mesh_consensus_log DROP COLUMN data")
