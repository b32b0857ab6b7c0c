"""In a distributed database, add the functions that make it safe to write directly to a worker's shards."""

from mesh_storage.schema.migrations import ops

revision = "0036"
down_revision = "0035"
oldest_release = "0028"


def upgrade() -> None:
    """Create the functions on all servers. The SQL itself checks whether the database is distributed."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Drop the functions, and move the results back to the coordinator, where earlier releases expect them."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "downgrade")
