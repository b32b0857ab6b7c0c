"""SQL conditions that leave the planner only one index. docs/architecture.md explains the rule."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import array


def seek(column: str, value: str) -> str:
    """Return `column = value` for the first column of an index, in a form that allows only a lookup.

    With a plain equality, the planner could read the whole index for a join, and would drop the column from ORDER BY.
    """
    return f"{column} = ANY(ARRAY[{value}])"


def seek_next(column: str, value: str) -> str:
    """Like `seek`, but for a later text column, where PostgreSQL 15 would not keep the order of the index."""
    return f"{column} BETWEEN {value} AND {value} AND {in_shard(column, value)}"


def seek_expression(column: Any, value: Any) -> sa.ColumnElement[bool]:
    """Return the condition of `seek` for SQLAlchemy expressions."""
    condition: sa.ColumnElement[bool] = column == sa.any_(array([value]))
    return condition


def seek_key(rows: sa.Select[*tuple[Any, ...]], key: dict[Any, Any]) -> sa.Select[*tuple[Any, ...]]:
    """Apply `seek` and `seek_next` to all columns of an index. None matches NULL."""
    conditions = [
        column.is_(None) if value is None else column.between(value, value) if n else seek_expression(column, value)
        for n, (column, value) in enumerate(key.items())
    ]
    return rows.where(*conditions).order_by(*key)


def look_up(source: Any, rows: sa.Select[*tuple[Any, ...]]) -> sa.Select[*tuple[Any, ...]]:
    """Return the query that runs `rows`, which refers to `source`, once for each row of `source` and in its order."""
    found = rows.correlate(source).offset(sa.literal_column("0")).lateral()  # OFFSET keeps it from becoming a join.
    return sa.select(*found.c).select_from(source.join(found, sa.true()))


def as_filter(condition: str) -> str:
    """Return a condition that is only checked on the rows found, and so makes no further index eligible.

    Do not pass a lone `IS NOT NULL`. PostgreSQL 19 removes `IS TRUE` from a condition that cannot be NULL.
    """
    return f"({condition}) IS TRUE"


def in_shard(column: str, value: str = ":receiver") -> str:
    """Return `column = value` as a filter from which Citus can still tell the shard. No index has this collation."""
    return f'{column} = CAST({value} AS text) COLLATE "POSIX"'
