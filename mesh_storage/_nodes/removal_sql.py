"""SQL statements for deleting nodes.

Foreign keys delete a node's outgoing routes before its incoming ones, so two neighbors would wait for each other. A
deletion therefore first locks the rows of its cascade, parents before children, in the order of their ids. Each table
takes its own statement, whose snapshot includes the rows that were added while the previous one waited.

The trigger function `nodes_log` removes the runtime data of a deleted node for every writer. The repositories then
remove the remaining rows: leased and expired deliveries, rows on Citus workers or under unusual policies, and
the data under a name whose last nodes are deleted concurrently.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from mesh_storage._postgres.index_access import seek
from mesh_storage._postgres.statement import Statement, StatementVariants

_GIVEN = "SELECT unnest(:id)"


def _lock(table: str, key: str, ids: str, more: str = "") -> str:
    return f"""
        SELECT locked.* FROM (SELECT id FROM ({ids}) AS found (id) GROUP BY id ORDER BY id COLLATE "C") AS wanted,
        LATERAL (SELECT CAST({key} AS text){more} FROM {table} WHERE {key} = wanted.id FOR UPDATE) AS locked
    """


class CascadeLocks(NamedTuple):
    """The statements that lock the rows of a deletion, down to its nodes."""

    privileges: Statement
    """Selects whether the role may run `steps`, and `LOCK_ROUTES`. The cascade itself needs no such privilege."""
    steps: tuple[Statement, ...]
    """Each takes the ids that the previous one has returned. The last returns the ids and names of the nodes."""


def _has_privileges(tables: Iterable[str], *kinds: str) -> str:
    return " AND ".join(f"has_table_privilege('{table}', '{kind}')" for table in tables for kind in kinds)


def _check_privileges(*tables: str) -> Statement:
    checks = (_has_privileges(locked, "SELECT", "UPDATE") for locked in (tables, ["routes"]))
    return Statement(f"SELECT {', '.join(checks)}")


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
LOCK_NODES = Statement(_lock("nodes", "node_id", _GIVEN, ", node_name"), id="text[]")
_LOCK_MEMBERS = Statement(
    _lock("nodes", "node_id", _find_children("nodes", "node_id", "mesh_id"), ", node_name"), id="text[]"
)
NODE_CASCADE = CascadeLocks(_check_privileges("nodes"), (LOCK_NODES,))
MESH_CASCADE = CascadeLocks(
    _check_privileges("mesh", "nodes"), (Statement(_lock("mesh", "mesh_id", _GIVEN), id="text[]"), _LOCK_MEMBERS)
)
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


def _has_tenants(table: str) -> str:
    """Return the condition that the policies of a table use one of its columns."""
    return f"""EXISTS (
        SELECT FROM pg_depend JOIN pg_class ON oid = refobjid WHERE refclassid = 'pg_class'::regclass
        AND refobjid = '{table}'::regclass AND classid = 'pg_policy'::regclass AND refobjsubid > 0 AND relrowsecurity
    )"""


def _check_access(table: str, *further_tables: str) -> str:
    is_filtered = f"row_security_active('{table}') AND {_has_tenants(table)}"
    is_owned = _has_tenants(table) + (f" OR {_has_tenants('mesh_messages')}" if further_tables else "")
    is_shared = f"{_has_tenants('nodes')} AND NOT ({is_filtered}) AND (row_security_active('nodes') OR {is_owned})"
    may_delete = _has_privileges([table, *further_tables], "SELECT", "UPDATE", "DELETE")
    has_trigger = "SELECT indnkeyatts = 1 FROM pg_index WHERE indrelid = 'mesh_messages'::regclass AND indisprimary"
    return f"{may_delete} AND NOT ({is_shared} AND ({has_trigger}))"


MAY_REMOVE = Statement(
    f"""
    SELECT {_check_access("mesh_node_state")}, {_check_access("mesh_routing_table")},
        {_check_access("mesh_deliveries", "mesh_delivery_lanes")}
    """
)
"""Selects whether the role removes states, routing entries and deliveries itself. A table whose rows no policy
hides from the role is left to the trigger, because the role cannot tell another tenant's data under the same name. In a
distributed database, the trigger removes nothing."""
