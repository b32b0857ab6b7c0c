"""Add delivery expiry times, and a table for the outcomes of completed and expired deliveries.

Outcomes are kept as long as their messages. They are stored in a separate table so that they do not enlarge the
delivery queue, which is vacuumed often.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0027"
down_revision = "0026"
oldest_release = "0014"

LOST_BY_DOWNGRADE = {
    "results and other outcomes of deliveries": "SELECT count(*) FROM mesh_outcomes",
    "expiry times of deliveries": "SELECT count(*) FROM mesh_deliveries WHERE expires_at IS NOT NULL",
}
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-table": "the previous revision does not store outcomes",
    "ban-drop-column": "deliveries do not expire in the previous revision",
}


def upgrade() -> None:
    """Add `mesh_deliveries.expires_at`, which does not rewrite the table, and create `mesh_outcomes`."""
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
