"""Versions, expiry, and a log of changes, kept by triggers, so that every writer takes part."""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0010"
down_revision = "0009"
oldest_release = "0010"

WATCHED = ("mesh", "nodes", "routes", "mesh_state", "mesh_runtime_config", "mesh_routing_table")
EXPIRING = ("mesh_state", "mesh_runtime_config")
LOST_BY_DOWNGRADE = {
    f"times when entries of {table} expire": f"SELECT count(*) FROM {table} WHERE expires_at > clock_timestamp()"  # noqa: S608 - our own names
    for table in EXPIRING
}
EXPIRE = """
    DO $$ BEGIN
        IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = '{table}'::regclass AND attname = 'expires_at') THEN
            DELETE FROM {table} WHERE expires_at <= clock_timestamp();
        END IF;
    END $$
"""
DOWNGRADE_EXCEPTIONS = {
    "ban-drop-column": "versions and expiry mean nothing to the earlier revision",
    "ban-drop-table": "the log means nothing to the earlier revision",
    "ban-drop-function": "the triggers that call it are dropped before",
    "ban-drop-sequence": "no version is given any more",
}


def upgrade() -> None:
    """Add the columns, whose constant defaults rewrite no row, and the triggers."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "log")
    for table in WATCHED:
        ops.lock(table)
        op.execute(f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS version bigint NOT NULL DEFAULT 1")
        if table in EXPIRING:
            op.execute(f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS expires_at timestamptz")
        ops.run_frozen(revision, table)


def downgrade() -> None:
    """Drop the triggers and the columns; what has expired but is still there goes first."""
    for table in WATCHED:
        ops.lock(table)
        for kind in ("version", "log", "truncate"):
            op.execute(f"DROP TRIGGER IF EXISTS {table}_{kind} ON {table}")
        if table in EXPIRING:
            op.execute(EXPIRE.format(table=table))
            op.execute(f"ALTER TABLE {table} DROP COLUMN IF EXISTS expires_at")
        op.execute(f"ALTER TABLE {table} DROP COLUMN IF EXISTS version")
    ops.lock("mesh_changes")
    ops.announce_lost_grants("mesh_changes", "mesh_changes_epoch")
    ops.run_frozen(revision, "no log")
