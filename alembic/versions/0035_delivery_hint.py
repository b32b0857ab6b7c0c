"""Add the function that tells the long polls of all tenants when to claim, and turn off JIT in a trigger."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0035"
down_revision = "0034"
oldest_release = "0028"

DOWNGRADE_EXCEPTIONS = {"ban-drop-function": "earlier releases do not call the function"}


def upgrade() -> None:
    """Create the functions, which locks no table."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "upgrade")
    ops.run_frozen(revision, "trigger")


def downgrade() -> None:
    """Drop the new function, and restore the trigger function."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "downgrade")
    op.execute("DROP FUNCTION IF EXISTS mesh_delivery_hint")
