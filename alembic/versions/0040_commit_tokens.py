"""Add the tokens by which a client learns whether a commit without a reply was stored."""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0040"
down_revision = "0039"
oldest_release = "0028"

EXCEPTIONS = {"require-concurrent-index-creation": "the table is new, and no service uses it yet"}
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-table": "earlier releases store no tokens",
    "ban-drop-function": "earlier releases do not call the functions",
}


def upgrade() -> None:
    """Create the table and its functions, which locks no other table."""
    ops.set_short_lock_timeout()
    op.execute(
        """
        CREATE TABLE IF NOT EXISTS mesh_commits (
            expires_at timestamptz NOT NULL DEFAULT 'epoch',
            id uuid NOT NULL DEFAULT gen_random_uuid(),
            stored boolean NOT NULL DEFAULT false,
            complete_since timestamptz,
            CONSTRAINT mesh_commits_pkey PRIMARY KEY (expires_at, id)
        )
        """
    )
    op.execute(
        "CREATE INDEX IF NOT EXISTS mesh_commits_mark_idx ON mesh_commits (expires_at) WHERE complete_since IS NOT NULL"
    )
    for part in ("triggers", "readers", "forget"):
        ops.run_frozen(revision, part)


def downgrade() -> None:
    """Drop the functions and the table."""
    ops.lock("mesh_commits")
    ops.announce_lost_grants("mesh_commits")
    op.execute("DROP FUNCTION IF EXISTS mesh_record_commit, mesh_settle_commit, mesh_prune_commits")
    op.execute("DROP TABLE mesh_commits")
