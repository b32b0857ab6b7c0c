"""When a delivery expires, and what became of those that were answered or have expired.

Outcomes are kept for as long as their messages, so they are no rows of the queue, which vacuum reads often.
"""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0027"
down_revision = "0026"
oldest_release = "0014"

LOST_BY_DOWNGRADE = {
    "results and other outcomes of deliveries": "SELECT count(*) FROM mesh_outcomes",
    "times when deliveries expire": "SELECT count(*) FROM mesh_deliveries WHERE expires_at IS NOT NULL",
}
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-table": "the earlier revision keeps no outcomes",
    "ban-drop-column": "in the earlier revision, no delivery expires",
}


def upgrade() -> None:
    """Add the column, which rewrites no row, and create the table."""
    ops.lock("mesh_deliveries")
    op.execute("ALTER TABLE mesh_deliveries ADD COLUMN IF NOT EXISTS expires_at timestamptz")
    op.execute(
        """
        CREATE TABLE IF NOT EXISTS mesh_outcomes (
            message_id text NOT NULL,
            receiver text NOT NULL,
            state text NOT NULL,
            token bigint NOT NULL,
            settled_at timestamptz NOT NULL,
            result bytea,
            CONSTRAINT mesh_outcomes_pkey PRIMARY KEY (message_id, receiver),
            CONSTRAINT mesh_outcomes_state_check CHECK (state IN ('done', 'expired'))
        )
        """
    )


def downgrade() -> None:
    """Drop the column, and then the table."""
    ops.lock("mesh_deliveries")
    op.execute("ALTER TABLE mesh_deliveries DROP COLUMN IF EXISTS expires_at")
    ops.lock("mesh_outcomes")
    ops.announce_lost_grants("mesh_outcomes")
    op.execute("DROP TABLE mesh_outcomes")
