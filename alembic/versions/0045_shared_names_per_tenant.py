"""Keep the state under a node name when a node of another tenant gives up that name."""

from mesh_storage.schema.migrations import ops

revision = "0045"
down_revision = "0044"
oldest_release = "0028"


def upgrade() -> None:
    """Replace the trigger function of `nodes`, and that of the second trigger if the database is distributed."""
    _lock_if_distributed()
    ops.run_frozen(revision, "triggers")


def downgrade() -> None:
    """Restore the previous trigger functions."""
    _lock_if_distributed()
    ops.run_frozen("0031", "upgrade")
    ops.run_frozen("0042", "triggers")


def _lock_if_distributed() -> None:
    if ops.is_distributed():  # The second trigger is replaced with its function.
        ops.lock("nodes")
    ops.set_short_lock_timeout()
