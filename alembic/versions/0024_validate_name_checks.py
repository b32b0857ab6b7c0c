"""Validate the check constraints on the widened columns, without blocking reads or writes."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0024"
down_revision = "0023"
oldest_release = "0014"

NAMES = {"mesh_messages": ("from_node", "to_node"), "mesh_node_state": ("node_id",)}


def upgrade() -> None:
    """Validate the check constraints. Validation takes a table lock that does not block reads or writes."""
    ops.set_long_lock_timeout()
    for table, names in NAMES.items():
        for name in names:
            op.execute(f"ALTER TABLE {table} VALIDATE CONSTRAINT {table}_{name}_check")


def downgrade() -> None:
    """Do nothing, because the constraints can remain validated."""
