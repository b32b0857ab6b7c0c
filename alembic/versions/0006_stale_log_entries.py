"""A table for stale entries of the consensus log: of two entries with one index, the one of the lower term.

A leader of a higher term overwrites what an earlier one left at the same index (Raft, section 5.3). The table of the Go
service kept both. The next revision moves stale entries here, so that they are not lost.
"""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0006"
down_revision = "0005"
oldest_release = "0006"

LOST_BY_DOWNGRADE = {
    "stale log entries that are there twice": """
        SELECT count(*) FROM mesh_consensus_log_stale AS stale
        WHERE EXISTS (SELECT FROM mesh_consensus_log WHERE (term, index) = (stale.term, stale.index)) OR EXISTS (
            SELECT FROM mesh_consensus_log_stale AS later
            WHERE (term, index) = (stale.term, stale.index) AND later.set_aside_at > stale.set_aside_at
        )
    """
}
DOWNGRADE_EXCEPTIONS = {"ban-drop-table": "its rows were moved back first"}


def upgrade() -> None:
    """Create the table; set_aside_at is in its key, since an entry may become stale more than once."""
    ops.set_short_lock_timeout()
    op.execute(
        """
        CREATE TABLE IF NOT EXISTS mesh_consensus_log_stale (
            term bigint NOT NULL,
            index bigint NOT NULL,
            entry jsonb NOT NULL,
            created_at timestamptz,
            set_aside_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP,
            CONSTRAINT mesh_consensus_log_stale_pkey PRIMARY KEY (term, index, set_aside_at)
        )
        """
    )


def downgrade() -> None:
    """Move the entries back; of several with the same term and index, only the latest, since the key allows one."""
    ops.lock("mesh_consensus_log_stale")
    op.execute(
        "INSERT INTO mesh_consensus_log (term, index, entry, created_at) "
        "SELECT DISTINCT ON (term, index) term, index, entry, created_at FROM mesh_consensus_log_stale "
        "ORDER BY term, index, set_aside_at DESC ON CONFLICT DO NOTHING"
    )
    ops.announce_lost_grants("mesh_consensus_log_stale")
    op.execute("DROP TABLE mesh_consensus_log_stale")
