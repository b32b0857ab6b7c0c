"""Validate the check constraints against existing rows, without blocking reads or writes."""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0005"
down_revision = "0004"
oldest_release = "0005"

NAMES = {
    "mesh": ("mesh_id", "mesh_name", "status"),
    "nodes": ("node_id", "node_name", "ip_address", "port", "status"),
    "routes": ("route_id", "target_node_id", "route_latency", "route_bandwidth", "route_cost", "status"),
    "mesh_messages": ("id", "from_node", "to_node"),
    "mesh_state": ("key",),
    "mesh_node_state": ("node_id",),
    "mesh_consensus_log": ("term", "index"),
    "mesh_routing_table": ("destination",),
    "mesh_runtime_config": ("key",),
}


def upgrade() -> None:
    """Validate the check constraints. Validation takes a table lock that does not block reads or writes."""
    ops.set_long_lock_timeout()
    for table, names in NAMES.items():
        validations = ", ".join(f"VALIDATE CONSTRAINT {table}_{name}_check" for name in names)
        op.execute(f"ALTER TABLE {table} {validations}")


def downgrade() -> None:
    """Do nothing, because the constraints can remain validated."""
