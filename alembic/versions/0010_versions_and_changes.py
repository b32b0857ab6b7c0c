"""Add row versions, expiry times and the change log. Triggers maintain the versions and the log for every writer."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0010"
down_revision = "0009"
oldest_release = "0010"

WATCHED = ("mesh", "nodes", "routes", "mesh_state", "mesh_runtime_config", "mesh_routing_table")
EXPIRING = ("mesh_state", "mesh_runtime_config")
LOST_BY_DOWNGRADE = {
    # constant names
    f"expiry times of entries in {table}": f"SELECT count(*) FROM {table} WHERE expires_at > clock_timestamp()"  # noqa: S608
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
    "ban-drop-column": "the previous revision does not use versions or expiry times",
    "ban-drop-table": "the previous revision does not use the change log",
    "ban-drop-function": "the triggers that call the function are dropped first",
    "ban-drop-sequence": "versions are no longer allocated",
}


def upgrade() -> None:
    """Add the columns and the triggers. The columns have constant defaults, so no table is rewritten."""
    ops.set_short_lock_timeout()
    ops.run_frozen(revision, "log")
    for table in WATCHED:
        ops.lock(table)
        op.execute(f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS version bigint NOT NULL DEFAULT 1")
        if table in EXPIRING:
            op.execute(f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS expires_at timestamptz")
        ops.run_frozen(revision, table)


def downgrade() -> None:
    """Drop the triggers, the columns and the change log. Expired entries are deleted first."""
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
