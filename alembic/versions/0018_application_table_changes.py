"""Add `mesh_log_change`, the function that logs changes to application tables after `watch_table` is called."""

from functools import partial

from mesh_storage._adapters.alembic import is_offline, op
from mesh_storage.schema.migrations import ops
from mesh_storage.schema.table_lookup import AS_IT_IS
from mesh_storage.schema.triggers import app_tables as app_triggers

revision = "0018"
down_revision = "0017"
oldest_release = "0014"

LOST_BY_DOWNGRADE = {
    "watched application tables": f"SELECT count(*) FROM ({app_triggers.NAMES}) AS names"  # noqa: S608 - constant SQL
}


def upgrade() -> None:
    """Create the function. This does not lock any table."""
    ops.run_frozen(revision, "upgrade")


def downgrade() -> None:
    """Drop the triggers on the watched application tables, one table at a time, and then drop the function."""
    if not is_offline():
        for name in op.get_bind().exec_driver_sql(app_triggers.NAMES, execution_options=AS_IT_IS).scalars().all():
            ops.begin_with(partial(app_triggers.unwatch_table, op, name))
    ops.run_frozen(revision, "downgrade")
