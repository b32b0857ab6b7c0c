"""Make the triggers also fire for logical replication, and advance any sequence that lags behind the stored values."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0016"
down_revision = "0015"
oldest_release = "0014"

WATCHED = ("mesh", "nodes", "routes", "mesh_state", "mesh_runtime_config", "mesh_routing_table")
FUNCTIONS = ("mesh_delivery_seq", "mesh_changes_begin", "mesh_changes_keep")
DOWNGRADE_EXCEPTIONS = {"ban-drop-function": "the triggers that call the function are dropped first"}


def upgrade() -> None:
    """Replace the trigger functions and then the triggers.

    Replacing a function locks no table, and replacing a trigger needs no table scan.
    """
    ops.run_frozen(revision, "functions")
    for table in tables():
        ops.lock(table)
        ops.run_frozen(revision, table)


def downgrade() -> None:
    """Stop the triggers from firing for logical replication, and restore the previous trigger functions."""
    for table in tables():
        ops.lock(table)
        ops.run_frozen(revision, f"ordinary {table}")
    for name in FUNCTIONS:
        op.execute(f"DROP FUNCTION IF EXISTS {name}()")
    ops.run_frozen(down_revision, "functions")


def tables() -> tuple[str, ...]:
    """Return the tables whose triggers change, excluding `mesh_deliveries` if Citus distributes it."""
    always = (*WATCHED, "mesh_changes_epoch", "mesh_changes")
    return always if ops.is_distributed() else (*always, "mesh_deliveries")
