"""Add the tokens by which a client learns whether a commit without a reply was stored."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0040"
down_revision = "0039"
oldest_release = "0028"

LOST_BY_DOWNGRADE = dict[str, str]()
"""A client that finds its token gone reports an unknown outcome, so the tokens need no protection."""
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-table": "earlier releases store no tokens",
    "ban-drop-function": "earlier releases do not call the functions",
}


def upgrade() -> None:
    """Create the table and its functions, which locks no other table."""
    ops.set_short_lock_timeout()
    for part in ("triggers", "readers", "forget"):
        ops.run_frozen(revision, part)


def downgrade() -> None:
    """Drop the functions and the table."""
    ops.lock("mesh_commits")
    ops.announce_lost_grants("mesh_commits")
    op.execute("DROP FUNCTION IF EXISTS mesh_record_commit, mesh_settle_commit, mesh_prune_commits")
    op.execute("DROP TABLE mesh_commits")
