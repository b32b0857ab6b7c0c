"""In a distributed database, give the functions that run on workers the library's planner settings."""

from mesh_storage.schema.migrations import ops

revision = "0038"
down_revision = "0037"
oldest_release = "0028"


def upgrade() -> None:
    """Alter the functions on all servers. They exist only in a distributed database."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Define the functions again without the settings."""
    ops.set_short_lock_timeout()
    ops.run_frozen("0032", "upgrade")
