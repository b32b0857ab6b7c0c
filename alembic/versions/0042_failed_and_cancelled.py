"""Allow the outcomes `failed` and `cancelled`, and record the deliveries that are removed with their node."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0042"
down_revision = "0041"
oldest_release = "0028"

NEW_OUTCOMES = "FROM mesh_outcomes WHERE state IN ('failed', 'cancelled')"
LOST_BY_DOWNGRADE = {"results of failed and cancelled deliveries": f"SELECT count(*) {NEW_OUTCOMES}"}
EXCEPTIONS = DOWNGRADE_EXCEPTIONS = {"ban-drop-constraint": "the same transaction recreates the constraint"}


def upgrade() -> None:
    """Widen the check constraint, which revision 0043 validates, and replace the trigger function of `nodes`."""
    _allow("'done', 'expired', 'failed', 'cancelled'")
    ops.run_frozen(revision, "triggers")


def downgrade() -> None:
    """Restore the previous trigger function and constraint, and delete the outcomes that it forbids."""
    _allow("'done', 'expired'")
    ops.run_frozen("0041", "triggers")
    ops.begin_with(ops.set_long_lock_timeout)  # This releases the table before the scans.
    op.execute(f"DELETE {NEW_OUTCOMES}")
    op.execute("ALTER TABLE mesh_outcomes VALIDATE CONSTRAINT mesh_outcomes_state_check")


def _allow(states: str) -> None:
    ops.lock("mesh_outcomes")
    # Citus accepts ADD CONSTRAINT only as a statement of its own.
    op.execute("ALTER TABLE mesh_outcomes DROP CONSTRAINT IF EXISTS mesh_outcomes_state_check")
    op.execute(
        f"ALTER TABLE mesh_outcomes ADD CONSTRAINT mesh_outcomes_state_check CHECK (state IN ({states})) NOT VALID"
    )
