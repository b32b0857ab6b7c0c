"""The statements of node states: heartbeats, which nodes are silent, and which are lost."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Column, ColumnElement, DateTime, Interval, Text, bindparam, func, literal_column
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.sql.base import ReadOnlyColumnCollection
from sqlalchemy.sql.dml import ReturningInsert

from mesh_storage.errors import InvalidInputError
from mesh_storage.models import NodeState
from mesh_storage.models.base import columns_of
from mesh_storage.models.columns import in_python
from mesh_storage.postgres.statement import Statement
from mesh_storage.postgres.timestamps import FIRST
from mesh_storage.statements import checks
from mesh_storage.statements.aggregates import Entries
from mesh_storage.statements.sql import MOMENT, statement


class _NodeStates(Entries[NodeState]):
    """The statements of heartbeats, by which a node is no longer lost."""

    def _replaced(self, new: ReadOnlyColumnCollection[str, Any]) -> dict[Column[Any], ColumnElement[Any]]:
        return {**super()._replaced(new), self.table.c.lost_at: new.lost_at}


NODE_STATES = _NodeStates(NodeState)
_TABLE = NODE_STATES.table
_COLUMNS = ", ".join(f"s.{column.name}" for column in columns_of(NodeState))


def _merge() -> ReturningInsert[Any]:
    patch = insert(_TABLE).values(node_id=bindparam("key"), state=bindparam("patch"))
    return patch.on_conflict_do_update(
        index_elements=[_TABLE.c.node_id],
        set_={
            "state": _TABLE.c.state.op("||")(patch.excluded.state),
            "updated_at": patch.excluded.updated_at,
            "lost_at": patch.excluded.lost_at,
        },
        where=func.jsonb_typeof(_TABLE.c.state) == literal_column("'object'"),
    ).returning(*columns_of(NodeState))


MERGE = Statement(_merge)

# Deliberately without an index: with one on a time that each heartbeat changes, no update would be HOT.
_SILENT = "s.updated_at < now() - :older_than"
_TIME = in_python("s.updated_at")
# A node may report under its id or its name. Where there are states under both, the later one counts.
_OF_NODE = """(
    EXISTS (SELECT FROM nodes AS n WHERE n.node_id = s.node_id)
    OR EXISTS (SELECT FROM nodes AS n WHERE n.node_name = s.node_id)
)"""
_LATEST_OF_NODE = " AND ".join(
    (
        _OF_NODE,
        *(
            f"""NOT EXISTS (
                SELECT FROM nodes AS n JOIN mesh_node_state AS other ON other.node_id = n.{other}
                WHERE n.{own} = s.node_id AND other.updated_at > s.updated_at
            )"""
            for own, other in (("node_id", "node_name"), ("node_name", "node_id"))
        ),
    )
)


def _stale(source: str, condition: str) -> Statement:
    return statement(
        f"""
        SELECT {_COLUMNS} FROM {source} AS s
        WHERE {_SILENT} AND ({_TIME}, s.node_id) > (:time, :key) AND {condition}
        ORDER BY {_TIME}, s.node_id LIMIT :limit
        """,  # noqa: S608 - our own names
        writes=False,
        older_than=Interval,
        time=DateTime(timezone=True),
        key=Text,
    )


# Citus joins no table that it has distributed with one that it has not, but the result of a query with either. There,
# each state under a key of a node counts by itself.
_SILENT_ONES = f"(SELECT * FROM mesh_node_state AS s WHERE {_SILENT} OFFSET 0)"  # noqa: S608 - our own names
STALE = _stale("mesh_node_state", "true")
"""Returns the silent ones behind a place, the longest silent first."""
STALE_EXISTING = {False: _stale("mesh_node_state", _LATEST_OF_NODE), True: _stale(_SILENT_ONES, _OF_NODE)}
"""The same of existing nodes, on one server and in a distributed database."""


def behind(after: object) -> dict[str, object]:
    """Return the parameters that let `STALE` begin behind a state that it returned, or at the beginning.

    Raises:
        InvalidInputError: It is no such state.
    """
    if after is None:
        return {"time": FIRST, "key": ""}
    if not isinstance(after, NodeState) or after.updated_at is None:
        raise InvalidInputError("after must be a state that `stale` returned", field="after")
    return {"time": checks.time("after", after.updated_at), "key": checks.text("after", after.node_id)}


# It waits for nobody: who is being written is not silent, or found by another. Where Citus has the table, it takes no
# trigger, and so what an earlier version writes leaves the mark.
_NOT_LOST = "(s.lost_at IS NULL OR s.lost_at < s.updated_at)"


def _mark_lost(source: str, condition: str, lock: str = "") -> Statement:
    return statement(
        f"""
        WITH silent AS MATERIALIZED (
            SELECT s.node_id FROM {source} AS s WHERE {_SILENT} AND {_NOT_LOST} AND {condition} LIMIT :limit {lock}
        )
        UPDATE mesh_node_state AS s SET lost_at = {MOMENT} FROM silent
        WHERE s.node_id = silent.node_id AND {_SILENT} AND {_NOT_LOST} RETURNING {_COLUMNS}
        """,  # noqa: S608 - our own names
        older_than=Interval,
    )


MARK_LOST = {
    False: _mark_lost("mesh_node_state", _LATEST_OF_NODE, "FOR UPDATE OF s SKIP LOCKED"),
    True: _mark_lost(_SILENT_ONES, _OF_NODE),
}
"""Marks silent nodes and returns their states, on one server and in a distributed database, where it may wait."""
