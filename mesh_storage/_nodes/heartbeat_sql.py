"""SQL statements that record heartbeats, find nodes that have missed their heartbeats, and mark nodes as lost."""

from __future__ import annotations

from mesh_storage._mapping import validation
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP, KeyValueStatements
from mesh_storage._postgres.index_access import seek
from mesh_storage._postgres.insert_template import InsertTemplate
from mesh_storage._postgres.statement import Statement, StatementVariants
from mesh_storage._postgres.timestamps import MIN_TIME
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import NodeState
from mesh_storage.models.column_types import clamp_timestamp_sql

NODE_STATES = KeyValueStatements(NodeState, ", lost_at = NULL")
_COLUMNS = ", ".join(f"s.{column.name}" for column in NODE_STATES.stored)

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


def _has_node(column: str, value: str, condition: str = "true", alias: str = "n") -> str:
    """Return the condition that a node has a value in an indexed column, and meets `condition`."""
    key = f"{alias}.{column}"
    return (
        f"((SELECT true FROM nodes AS {alias} WHERE {seek(key, value)} AND {condition} ORDER BY {key} LIMIT 1) IS TRUE)"
    )


def _is_superseded(own: str, other: str) -> str:
    is_newer = f"(SELECT updated_at FROM mesh_node_state WHERE node_id = n.{other}) > s.updated_at"
    return _has_node(own, "s.node_id", f"{is_newer} AND {_HAS_UNIQUE_NAME}")


# A node may report under its id or its name. If a state exists under both, the more recent state is used. A state
# under a name that several nodes have belongs to no node.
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
