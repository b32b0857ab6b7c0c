"""Statements that are written as text: the types of their parameters, and spellings that steer the planner.

A later version of PostgreSQL may see through such a spelling; tests/repositories/test_plans.py would tell.
"""

from __future__ import annotations

import re
from typing import Any

from sqlalchemy import ARRAY, BigInteger, DateTime, Float, LargeBinary, Text, TextClause, bindparam, text

from mesh_storage.postgres.statement import Statement

# Not now(), which is the start of the transaction. As a subquery it is evaluated once, and Citus accepts it in UPDATE.
MOMENT = "(SELECT clock_timestamp())"
TEXTS = ARRAY(Text)
TIME = DateTime(timezone=True)
_SINGLE: dict[str, Any] = {"token": BigInteger, "next_token": BigInteger, "floor": TIME, "stored_at": TIME}
"""The types of the parameters that have the same one in every statement."""
_ARRAYS: dict[str, Any] = {
    **dict.fromkeys(("id", "message_id", "receiver", "receivers", "from_node", "to_node", "key"), TEXTS),
    **dict.fromkeys(("token", "seq", "attempts", "timestamp", "position"), ARRAY(BigInteger)),
    "content": ARRAY(LargeBinary),
    "share": ARRAY(Float),
    "at": ARRAY(TIME),
}
"""The same of those that are the arguments of `unnest` or `ANY`."""


def statement(sql: str, *, writes: bool = True, planned_by_length: bool = False, **types: Any) -> Statement:
    """Return a statement of this text, with the types of those parameters that need another than the usual one."""

    def build() -> TextClause:
        arrays = re.findall(r"\w+", " ".join(re.findall(r"(?:unnest|ANY)\((:[\w:, ]+)\)", sql)))
        names = re.findall(r"(?<![:\\]):(\w+)", sql)
        usual = {name: (_ARRAYS if name in arrays else _SINGLE).get(name) for name in names}
        return text(sql).bindparams(*[bindparam(name, type_=kind) for name, kind in (usual | types).items() if kind])

    return Statement(build, writes=writes, planned_by_length=planned_by_length)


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
)"""  # noqa: S608 - our own names
LANES_ARE_LOCKED = "(SELECT count(*) FROM lanes) >= 0"
"""A condition that always holds, and makes the server run all of the CTE `lanes` first."""
