"""In a distributed database, add the functions that run a batch of calls on a Citus worker."""

from mesh_storage.schema.migrations import ops

revision = "0032"
down_revision = "0031"
oldest_release = "0028"


def upgrade() -> None:
    """Create the functions on all servers. The SQL itself checks whether the database is distributed."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Drop the functions."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "downgrade")
