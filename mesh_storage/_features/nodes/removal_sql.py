"""SQL statements for deleting nodes.

Foreign keys delete a node's outgoing routes before its incoming ones, so two neighbors would wait for each other. A
deletion therefore first locks the rows of its cascade, parents before children, in the order of their ids. Each table
takes its own statement, whose snapshot includes the rows that were added while the previous one waited.
"""

from __future__ import annotations

from mesh_storage._postgres.index_access import seek
from mesh_storage._postgres.statement import Statement, StatementVariants

_GIVEN = "SELECT unnest(:id)"


def _lock(table: str, key: str, ids: str, more: str = "") -> str:
    return f"""
        SELECT locked.* FROM (SELECT id FROM ({ids}) AS found (id) GROUP BY id ORDER BY id COLLATE "C") AS wanted,
        LATERAL (SELECT CAST({key} AS text){more} FROM {table} WHERE {key} = wanted.id FOR UPDATE) AS locked
    """


def _check_privileges(*tables: str) -> Statement:
    """Return a statement that passes the ids on if the role may lock the tables. A cascade needs no such privilege."""
    checks = (f"has_table_privilege('{table}', '{kind}')" for table in tables for kind in ("SELECT", "UPDATE"))
    return Statement(f"{_GIVEN} WHERE {' AND '.join(checks)}", id="text[]")


def _find_children(table: str, key: str, parent: str) -> str:
    return f"""
        SELECT child.{key} FROM unnest(:id) AS given,
        LATERAL (SELECT {key} FROM {table} WHERE {seek(parent, "given")} ORDER BY {parent}, {key}) AS child
    """


def _delete(table: str, key: str) -> StatementVariants:
    locked = f"ARRAY({_lock(table, key, _GIVEN)})"
    return StatementVariants(
        single_server=Statement(f"DELETE FROM {table} WHERE {key} = ANY({locked})", id="text[]"),
        distributed=Statement(f"DELETE FROM {table} WHERE {key} = ANY(:id)", id="text[]"),
    )


_ROUTES = " UNION ALL ".join(_find_children("routes", "route_id", f"{end}_node_id") for end in ("source", "target"))

LOCK_ROUTES = Statement(f"SELECT count(*) FROM ({_lock('routes', 'route_id', _ROUTES)}) AS locks", id="text[]")
NODE_CASCADE = (
    _check_privileges("nodes", "routes"),
    Statement(_lock("nodes", "node_id", _GIVEN), id="text[]"),
    LOCK_ROUTES,
)
MESH_CASCADE = (
    _check_privileges("mesh", "nodes", "routes"),
    Statement(_lock("mesh", "mesh_id", _GIVEN), id="text[]"),
    Statement(_lock("nodes", "node_id", _find_children("nodes", "node_id", "mesh_id")), id="text[]"),
    LOCK_ROUTES,
)
LOCK_NODES = Statement(_lock("nodes", "node_id", _GIVEN, ", node_name"), id="text[]")
LOCK_NAMES = Statement(
    """
    SELECT pg_advisory_xact_lock_shared(hashtext('mesh_storage.names'), bucket),
        pg_advisory_xact_lock(hashtext('mesh_storage.names') # CAST(CAST('nodes' AS regclass) AS integer), bucket)
    FROM (SELECT DISTINCT hashtext(name) & 255 AS bucket FROM unnest(:name) AS name ORDER BY 1) AS buckets
    """,
    name="text[]",
)
"""Locks names instead of their nodes. They share 256 locks, so that a transaction cannot fill the lock table.

Each schema has its own locks. The shared ones keep out 0.10.5, which takes them exclusively for all schemas.
"""
CHECK_NAMESAKES = Statement(
    f"""
    SELECT FROM unnest(:name) AS name,
    LATERAL (SELECT FROM nodes WHERE {seek("node_name", "name")} ORDER BY node_name LIMIT 1 FOR KEY SHARE) AS namesake
    """,
    name="text[]",
)
"""Fails under `repeatable read` if the node that seems to keep a name has been deleted since the snapshot."""
UNUSED_KEYS = Statement(
    f"""
    SELECT given FROM unnest(:id) AS given
    WHERE (SELECT true FROM nodes WHERE {seek("node_id", "given")} ORDER BY node_id LIMIT 1) IS NULL
    AND (SELECT true FROM nodes WHERE {seek("node_name", "given")} ORDER BY node_name LIMIT 1) IS NULL
    """,
    id="text[]",
)
"""Returns the given ids and names that refer to no node."""
DELETE_ENTRIES = (_delete("mesh_node_state", "node_id"), _delete("mesh_routing_table", "destination"))
