"""Add a table for stale consensus log entries, which were superseded by a higher term at the same index.

A leader with a higher term overwrites an earlier leader's entry at the same index (Raft paper, section 5.3), but the
legacy Go service's table kept both entries. Revision 0007 moves the stale entries to `mesh_consensus_log_stale`, so
that they are not lost.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0006"
down_revision = "0005"
oldest_release = "0006"

LOST_BY_DOWNGRADE = {
    "duplicate stale log entries": """
        SELECT count(*) FROM mesh_consensus_log_stale AS stale
        WHERE EXISTS (SELECT FROM mesh_consensus_log WHERE (term, index) = (stale.term, stale.index)) OR EXISTS (
            SELECT FROM mesh_consensus_log_stale AS later
            WHERE (term, index) = (stale.term, stale.index) AND later.set_aside_at > stale.set_aside_at
        )
    """
}
DOWNGRADE_EXCEPTIONS = {"ban-drop-table": "the table's rows are moved back to the log first"}


def upgrade() -> None:
    """Create the table. `set_aside_at` is part of the primary key, because an entry can become stale more than once."""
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
    """Move the stale entries back to the consensus log, and drop `mesh_consensus_log_stale`.

    If several stale entries have the same term and index, only the most recent entry is moved back.
    """
    ops.lock("mesh_consensus_log_stale")
    op.execute(
        "INSERT INTO mesh_consensus_log (term, index, entry, created_at) "
        "SELECT DISTINCT ON (term, index) term, index, entry, created_at FROM mesh_consensus_log_stale "
        "ORDER BY term, index, set_aside_at DESC ON CONFLICT DO NOTHING"
    )
    ops.announce_lost_grants("mesh_consensus_log_stale")
    op.execute("DROP TABLE mesh_consensus_log_stale")
