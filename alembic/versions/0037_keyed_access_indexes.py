"""Add the indexes that keep lookups and pages of results independent of the planner's statistics.

Two indexes of `mesh_deliveries` get narrower predicates, which the queries of earlier releases also meet.
"""

from mesh_storage._adapters.alembic import op
from mesh_storage.schema.migrations import ops

revision = "0037"
down_revision = "0036"
oldest_release = "0028"

EXCEPTIONS = DOWNGRADE_EXCEPTIONS = {"renaming-object": "a rebuilt index takes the name of the one that it replaces"}

DELIVERIES = "mesh_deliveries"
RESULTS = '(message_id COLLATE "C"), (receiver COLLATE "C")'
ADDED = {
    "mesh_deliveries_results_idx": (DELIVERIES, RESULTS, "", "message_id COLLATE \"C\" > ''"),
    "mesh_outcomes_results_idx": ("mesh_outcomes", RESULTS, "", ""),
    "nodes_node_id_hash_idx": ("nodes", "node_id", "hash", ""),
    "nodes_node_name_hash_idx": ("nodes", "node_name", "hash", ""),
    "routes_route_id_hash_idx": ("routes", "route_id", "hash", ""),
}
REBUILT = {
    "mesh_deliveries_open_of_one_idx": (
        '(state COLLATE "C"), receiver, seq',
        {"old": "", "new": "state COLLATE \"C\" > ''"},
    ),
    "mesh_deliveries_expires_at_idx": (
        "expires_at",
        {"old": "expires_at IS NOT NULL", "new": "expires_at IS NOT NULL AND state <> 'dead'"},
    ),
}


def upgrade() -> None:
    """Create and rebuild the indexes concurrently."""
    with ops.outside_transaction():
        for name, (table, columns, using, where) in ADDED.items():
            ops.create_index(name, table, columns, using=using, where=where)
    _rebuild("new")


def downgrade() -> None:
    """Drop the added indexes, and rebuild the others with their old predicates."""
    with ops.outside_transaction():
        for name in ADDED:
            ops.drop_index(name)
    _rebuild("old")


def _rebuild(version: str) -> None:
    """Replace each index under its own name, so that queries have a usable one at all times."""
    with ops.outside_transaction():
        for name, (columns, predicates) in REBUILT.items():
            ops.create_index(f"{name}_{version}", DELIVERIES, columns, where=predicates[version])
            ops.drop_index(name)
    ops.set_short_lock_timeout()
    for name in REBUILT:
        op.execute(f"ALTER INDEX {name}_{version} RENAME TO {name}")
