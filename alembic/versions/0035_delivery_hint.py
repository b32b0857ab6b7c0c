"""Add the function that tells the long polls of all tenants when to claim."""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0035"
down_revision = "0034"
oldest_release = "0028"


def upgrade() -> None:
    """Create the function, which locks no table."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Drop the function."""
    ops.set_short_lock_timeout()
    op.execute("DROP FUNCTION IF EXISTS mesh_delivery_hint")
