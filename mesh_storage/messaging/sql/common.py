"""What the statements about deliveries share: the types of their parameters, and spellings that steer the planner.

A later version of PostgreSQL may see through such a spelling; tests/repositories/test_query_plans.py would tell.
"""

from __future__ import annotations

import re

from mesh_storage.postgres.statement import Statement

_TYPES = {"token": "bigint", "next_token": "bigint", "floor": "timestamptz", "stored_at": "timestamptz"}
_ELEMENTS = {
    **dict.fromkeys(("id", "message_id", "receiver", "receivers", "from_node", "to_node", "key"), "text"),
    **dict.fromkeys(("token", "seq", "attempts", "timestamp", "position"), "bigint"),
    "content": "bytea",
    "share": "float",
    "at": "timestamptz",
}
_OF_ARRAYS = re.compile(r"(?:unnest|ANY)\((:[\w:, ]+)\)")


def statement(sql: str, *, planned_by_length: bool = False, **types: str) -> Statement:
    """Return a statement whose parameters are typed by their names; those of `unnest` and `ANY` are arrays."""
    arrays = {name: f"{_ELEMENTS[name]}[]" for name in re.findall(r"\w+", " ".join(_OF_ARRAYS.findall(sql)))}
    return Statement(sql, planned_by_length=planned_by_length, **(_TYPES | arrays | types))


def not_by_index(condition: str) -> str:
    """Return a condition so spelled that no index fits it, such as a partial one that would be read as a whole."""
    return f"({condition}) IS TRUE"


def unindexed(value: str) -> str:
    """Return a text that is compared without an index: an adopted column may have the collation "C", hardly its alias.

    By the index of their receivers, a single server would read all messages of one for each that it looks for.
    """
    return f'{value} COLLATE "POSIX"'


def expecting_one(number: str, lowest: int) -> str:
    """Return a condition on the rows of an array that always holds, and makes the planner expect only one of them.

    Then it looks each up by an index, rather than compare all with each row of a table that was small a moment ago.
    """
    return f"{number} BETWEEN {lowest} AND {2**63 - 1}"


GIVEN_IDS = f"""(
    SELECT given.id FROM unnest(:id) WITH ORDINALITY AS given (id, number) WHERE {expecting_one("number", 1)}
)"""
LANES_ARE_LOCKED = "(SELECT count(*) FROM lanes) >= 0"
"""A condition that always holds, and makes the server run all of the CTE `lanes` first."""
LOCK_IN_ORDER = 'ORDER BY receiver COLLATE "C", message_id COLLATE "C" FOR UPDATE'
"""Locks deliveries in the order of `deliveries.by_receiver`.

Every call that waits for locks takes lanes first, then deliveries in this order, then messages, and outcomes last.
"""
