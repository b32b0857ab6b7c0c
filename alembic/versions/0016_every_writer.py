"""Triggers that fire for a subscription as well, and numbers that go on where a sequence stands behind the rows."""

from alembic import op

from mesh_storage.schema.migrations import ops

revision = "0016"
down_revision = "0015"
oldest_release = "0014"

WATCHED = ("mesh", "nodes", "routes", "mesh_state", "mesh_runtime_config", "mesh_routing_table")
FUNCTIONS = ("mesh_delivery_seq", "mesh_changes_begin", "mesh_changes_keep")
DOWNGRADE_EXCEPTIONS = {"ban-drop-function": "the triggers that call it are dropped before"}


def upgrade() -> None:
    """Replace the functions, which locks no table, and then the triggers, which reads no row."""
    ops.run_frozen(revision, "functions")
    for table in tables():
        ops.lock(table)
        ops.run_frozen(revision, table)


def downgrade() -> None:
    """Let the triggers fire for ordinary sessions only, and put the earlier functions back."""
    for table in tables():
        ops.lock(table)
        ops.run_frozen(revision, f"ordinary {table}")
    for name in FUNCTIONS:
        op.execute(f"DROP FUNCTION IF EXISTS {name}()")
    ops.run_frozen(down_revision, "functions")


def tables() -> tuple[str, ...]:
    """Return the tables whose triggers change: not the deliveries if Citus has distributed these."""
    ours = (*WATCHED, "mesh_changes_epoch", "mesh_changes")
    return ours if ops.is_distributed() else (*ours, "mesh_deliveries")
