"""Validate the check constraint on the states of outcomes, without blocking reads or writes."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0043"
down_revision = "0042"
oldest_release = "0028"


def upgrade() -> None:
    """Validate the check constraint."""
    ops.set_long_lock_timeout()
    op.execute("ALTER TABLE mesh_outcomes VALIDATE CONSTRAINT mesh_outcomes_state_check")


def downgrade() -> None:
    """Do nothing, because the constraint can remain validated."""
