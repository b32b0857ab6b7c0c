"""Log updates that change only an entry's expiry time, because caches need to see them."""

from mesh_storage.schema.migrations import ops

revision = "0012"
down_revision = "0011"
oldest_release = "0012"


def upgrade() -> None:
    """Replace the trigger functions. This does not lock any table."""
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Restore the previous trigger functions."""
    ops.run_frozen(revision, "downgrade")
