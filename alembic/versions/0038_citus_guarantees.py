"""On Citus, keep commits atomic, batches safe during maintenance, and keys ordered after a failover."""

from mesh_storage.schema.migrations import ops

revision = "0038"
down_revision = "0037"
oldest_release = "0028"


def upgrade() -> None:
    """Alter the functions on all servers. They exist only in a distributed database."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "functions")
    ops.run_frozen(revision, "guard")
    ops.run_frozen(revision, "commit")


def downgrade() -> None:
    """Restore the earlier definitions."""
    ops.set_short_lock_timeout()
    ops.run_frozen("0032", "upgrade")
    ops.run_frozen("0036", "upgrade")
    ops.run_frozen(revision, "downgrade")
