"""Helpers shared by the delivery statements: parameter types, and SQL expressions that steer the query planner.

A future PostgreSQL version may optimize these expressions away. tests/repositories/test_query_plans.py would detect
that.
"""

from __future__ import annotations

import re

from mesh_storage.postgres.statement import Statement

_TYPES = {"token": "bigint", "next_token": "bigint", "floor": "timestamptz", "stored_at": "timestamptz"}
_ELEMENTS = {
    **dict.fromkeys(("id", "message_id", "receiver", "receivers", "from_node", "to_node", "key"), "text"),
    **dict.fromkeys(("token", "seq", "attempts", "timestamp", "position", "count"), "bigint"),
    "state": "text",
    "delivery": "text",
    "content": "bytea",
    "share": "float",
    "delay": "interval",
    "lease": "interval",
    "expires": "interval",
    "at": "timestamptz",
}
_OF_ARRAYS = re.compile(r"(?:unnest|ANY)\((:[\w:, ]+)\)")


def statement(sql: str, *, planned_by_length: bool = False, **types: str) -> Statement:
    """Build a statement, inferring parameter types from their names. Parameters of `unnest` and `ANY` are arrays."""
    arrays = {name: f"{_ELEMENTS[name]}[]" for name in re.findall(r"\w+", " ".join(_OF_ARRAYS.findall(sql)))}
    return Statement(sql, planned_by_length=planned_by_length, **(_TYPES | arrays | types))


def not_by_index(condition: str) -> str:
    """Wrap a SQL condition so that the planner cannot use an index for it.

    The wrapper prevents, for example, a full scan of a partial index that matches the condition.
    """
    return f"({condition}) IS TRUE"


def unindexed(value: str) -> str:
    """Return a text expression with a collation that prevents the comparison from using an index.

    The collation is "POSIX", an alias of "C". Columns of a database that was created by the legacy Go service may use
    "C", but are unlikely to use "POSIX". Without this collation, a non-distributed database might use the index on the
    receiver, and read all of a receiver's messages for each message lookup.
    """
    return f'{value} COLLATE "POSIX"'


def expecting_one(number: str, lowest: int) -> str:
    """Return an always-true condition that makes the planner estimate one row for an unnested array.

    The planner then uses an index lookup for each element. Without the condition, the planner might compare every
    element with every row if the table was small until recently.
    """
    return f"{number} BETWEEN {lowest} AND {2**63 - 1}"


GIVEN_IDS = f"""(
    SELECT given.id FROM unnest(:id) WITH ORDINALITY AS given (id, number) WHERE {expecting_one("number", 1)}
)"""
LANES_ARE_LOCKED = "(SELECT count(*) FROM lanes) >= 0"
"""An always-true condition that forces the server to run the CTE `lanes` to completion first."""
LOCK_IN_ORDER = 'ORDER BY receiver COLLATE "C", message_id COLLATE "C" FOR UPDATE'
"""SQL clause that locks deliveries in the order that `messaging.types.by_receiver` returns them.

Every call that waits for locks takes them in the same order: rows of `mesh_delivery_lanes`, then deliveries, then
messages, and finally outcomes.
"""
