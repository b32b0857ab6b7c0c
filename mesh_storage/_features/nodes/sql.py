"""SQL statements that record the heartbeats of nodes, mark silent nodes as lost, and delete nodes.

Foreign keys delete a node's outgoing routes before its incoming ones, so two neighbors would wait for each other. A
deletion therefore first locks the rows of its cascade, parents before children, in the order of their ids. Each table
takes its own statement, whose snapshot includes the rows that were added while the previous one waited.

The trigger function `nodes_log` removes the runtime data of a deleted node for every writer. The repositories then
remove the remaining rows: leased and expired deliveries, rows on Citus workers or under unusual policies, and
the data under a name whose last nodes are deleted concurrently.
"""

from collections.abc import Iterable
from typing import NamedTuple

from mesh_storage._mapping import validation
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP, KeyValueStatements
from mesh_storage._postgres.query_plans import seek
from mesh_storage._postgres.statement import InsertTemplate, Plan, Statement, StatementVariants
from mesh_storage._postgres.timestamps import MIN_TIME
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import NodeState
from mesh_storage.models.base import clamp_timestamp_sql

NODE_STATES = KeyValueStatements(NodeState, ", lost_at = NULL")
_COLUMNS = ", ".join(f"s.{column.name}" for column in NODE_STATES.stored)

LOCK_STATE = Statement(
    f"SELECT {_COLUMNS} FROM mesh_node_state AS s WHERE node_id = :key FOR NO KEY UPDATE", plan=Plan.ONE_ROW
)

_MERGING = f"""
    ON CONFLICT (node_id) DO UPDATE
    SET state = s.state || excluded.state, updated_at = excluded.updated_at, lost_at = NULL
    WHERE jsonb_typeof(s.state) = 'object' RETURNING {_COLUMNS}
"""
_INSERT = "INSERT INTO mesh_node_state AS s (node_id, state)"
MERGE = Statement(f"{_INSERT} VALUES (:key, :patch) {_MERGING}", patch="jsonb")
MERGE_MANY = NODE_STATES.of_many(
    f"{_INSERT} SELECT input.key, input.value::jsonb FROM unnest(:key, :value) AS input (key, value) {_MERGING}"
)
MERGE_ROWS = InsertTemplate(_INSERT, ":key, CAST(:value AS jsonb)", _MERGING)
"""The variant of `MERGE_MANY` for a distributed database."""

# `updated_at` is deliberately not indexed. Every heartbeat changes it, so an index would prevent HOT updates.
_IS_STALE = "s.updated_at < now() - :older_than"
_TIME = clamp_timestamp_sql("s.updated_at")

_GIVEN = "SELECT unnest(:id)"


def _has_node(column: str, value: str, condition: str = "true", alias: str = "n") -> str:
    """Return the condition that a node has a value in an indexed column, and meets `condition`."""
    key = f"{alias}.{column}"
    return (
        f"((SELECT true FROM nodes AS {alias} WHERE {seek(key, value)} AND {condition} ORDER BY {key} LIMIT 1) IS TRUE)"
    )


def _is_superseded(own: str, other: str) -> str:
    is_newer = f"(SELECT updated_at FROM mesh_node_state WHERE node_id = n.{other}) > s.updated_at"
    is_named_like_id = _has_node("node_id", "n.node_name", alias="namesake")
    return _has_node(own, "s.node_id", f"{is_newer} AND {_HAS_UNIQUE_NAME} AND NOT {is_named_like_id}")


# A node may report under its id or its name. If a state exists under both, the more recent state is used. A state
# under a name that several nodes have belongs to no node, and one under an id belongs only to that node.
_HAS_UNIQUE_NAME = "NOT " + _has_node("node_name", "n.node_name", "namesake.node_id <> n.node_id", "namesake")
_OF_NODE = f"({_has_node('node_id', 's.node_id')} OR {_has_node('node_name', 's.node_id', _HAS_UNIQUE_NAME)})"
_LATEST_OF_NODE = (
    f"{_OF_NODE} AND NOT {_is_superseded('node_id', 'node_name')} AND NOT {_is_superseded('node_name', 'node_id')}"
)


def _stale(source: str, condition: str) -> Statement:
    return Statement(
        f"""
        SELECT {_COLUMNS} FROM {source} AS s
        WHERE {_IS_STALE} AND ({_TIME}, s.node_id) > (:time, :key) AND {condition}
        ORDER BY {_TIME}, s.node_id LIMIT :limit
        """,
        older_than="interval",
        time="timestamptz",
        key="text",
    )


# Citus cannot join a distributed table to a local table, but it can join a subquery result to either kind of table. In
# a distributed database, a state stored under a node's id is therefore checked independently of a state stored under
# the node's name.
_STALE_STATES = f"(SELECT * FROM mesh_node_state AS s WHERE {_IS_STALE} OFFSET 0)"
STALE = _stale("mesh_node_state", "true")
"""Selects stale node states, least recently updated first, starting after a given sort key."""
STALE_EXISTING = StatementVariants(
    single_server=_stale("mesh_node_state", _LATEST_OF_NODE), distributed=_stale(_STALE_STATES, _OF_NODE)
)
"""Variants of `STALE` that include only existing nodes."""


def resume_parameters(after: object) -> dict[str, object]:
    """Return the parameters that make `STALE` resume after the given node state, or start at the beginning."""
    if after is None:
        return {"time": MIN_TIME, "key": ""}
    if not isinstance(after, NodeState) or after.updated_at is None:
        raise InvalidInputError("after must be a state that `stale` returned", field="after")
    return {"time": validation.time("after", after.updated_at), "key": validation.text("after", after.node_id)}


# A table distributed by Citus cannot have triggers. In such a table, a heartbeat written by an earlier release
# therefore does not clear `lost_at`.
_NOT_LOST = "(s.lost_at IS NULL OR s.lost_at < s.updated_at)"


def _mark_lost(source: str, condition: str, is_silent: str, lock: str = "") -> Statement:
    return Statement(
        f"""
        WITH silent AS MATERIALIZED (
            SELECT s.node_id FROM {source} AS s WHERE {_IS_STALE} AND {_NOT_LOST} AND {condition} LIMIT :limit {lock}
        )
        UPDATE mesh_node_state AS s SET lost_at = {CLOCK_TIMESTAMP} FROM silent
        WHERE {is_silent} AND {_IS_STALE} AND {_NOT_LOST} RETURNING {_COLUMNS}
        """,
        older_than="interval",
    )


# On a single server, `MARK_LOST` skips locked rows. The transaction that holds such a lock is either recording a
# heartbeat or marking the node as lost.
MARK_LOST = StatementVariants(
    single_server=_mark_lost(
        "mesh_node_state", _LATEST_OF_NODE, seek("s.node_id", "silent.node_id"), "FOR UPDATE OF s SKIP LOCKED"
    ),
    distributed=_mark_lost(_STALE_STATES, _OF_NODE, "s.node_id = silent.node_id"),
)
"""Marks stale nodes as lost and returns their states. The distributed variant may wait for row locks."""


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
_LOCK_NODES = Statement(_lock("nodes", "node_id", _GIVEN, ", node_name"), id="text[]")
_LOCK_MEMBERS = Statement(
    _lock("nodes", "node_id", _find_children("nodes", "node_id", "mesh_id"), ", node_name"), id="text[]"
)
NODE_CASCADE = CascadeLocks(_check_privileges("nodes"), (_LOCK_NODES,))
MESH_CASCADE = CascadeLocks(
    _check_privileges("mesh", "nodes"), (Statement(_lock("mesh", "mesh_id", _GIVEN), id="text[]"), _LOCK_MEMBERS)
)
LOCK_NAMES = Statement(
    """
    SELECT pg_advisory_xact_lock(hashtext('mesh_storage.names') # CAST(CAST('nodes' AS regclass) AS integer), bucket)
    FROM (SELECT DISTINCT hashtext(name) & 255 AS bucket FROM unnest(:name) AS name ORDER BY 1) AS buckets
    """,
    name="text[]",
)
"""Locks names instead of their nodes. They share 256 locks, so that a transaction cannot fill the lock table.

Each schema has its own locks.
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
        {_check_access("mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes")}
    """
)
"""Selects whether the role removes states, routing entries and deliveries itself. A table whose rows no policy
hides from the role is left to the trigger, because the role cannot tell another tenant's data under the same name. In a
distributed database, the trigger removes nothing."""
