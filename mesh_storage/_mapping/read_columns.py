"""Find the columns on which the result of a query may depend.

Before `documents.get(Document.name == "a")`, a unit of work need not look for in-place changes of `Document.body`,
because flushing them could not change which row the query finds.
"""

from collections.abc import Iterable
from typing import Any

import sqlalchemy as sa
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import TableValuedColumn

type ReadColumns = frozenset[str] | None
"""The names of columns. None stands for SQL that may read any column."""

_PURE_FUNCTIONS = {
    *("count", "min", "max", "sum", "avg", "coalesce", "nullif", "greatest", "least", "unnest"),
    *("abs", "ceil", "floor", "round", "mod", "lower", "upper", "length", "char_length", "trim", "concat"),
    *("left", "right", "replace", "starts_with", "strpos", "substr", "substring", "md5"),
    *("now", "current_date", "current_timestamp", "clock_timestamp", "date", "date_part", "date_trunc", "timezone"),
}
"""Built-in functions whose results depend on no table. An application's function may run any query."""


def list_read_columns(elements: Iterable[Any]) -> ReadColumns:
    """Return the columns that SQL expressions mention, including those of their subqueries."""
    names: set[str] = set()
    for element in elements:
        for part in visitors.iterate(element):
            if _may_read_any_column(part):
                return None
            if isinstance(part, sa.ColumnClause):
                names.add(part.name)
    return frozenset(names)


def list_read_tables(elements: Iterable[Any]) -> frozenset[str]:
    """Return the names of the tables and views that SQL expressions select from, including in their subqueries."""
    parts = (part for element in elements for part in visitors.iterate(element))
    return frozenset(part.name for part in parts if isinstance(part, sa.TableClause))


def list_compared_columns(query: sa.Select[Any]) -> ReadColumns:
    """Like `list_read_columns`, without the columns that only fill objects. A known object keeps its own values."""
    expressions = [column for column in query.selected_columns if not isinstance(column, sa.Column)]
    return list_read_columns([query.with_only_columns(*expressions, maintain_column_froms=True)])


def _may_read_any_column(part: Any) -> bool:
    if isinstance(part, sa.ColumnClause):
        if part.is_literal:  # `count(*)` and `SELECT 1` read no column, but other literal SQL may read any.
            return part.name != "*" and not part.name.isdecimal()
        return part.table is None  # `column("documents")` may name a whole row.
    if isinstance(part, sa.Function):
        # A qualified name, as in `func.app.lower()`, may be the application's function.
        return bool(part.packagenames) or part.name.lower() not in _PURE_FUNCTIONS
    # A construct of the application or of another library may compile to any SQL.
    is_custom = not part.__class__.__module__.startswith("sqlalchemy.")
    return is_custom or isinstance(part, (sa.TextClause, TableValuedColumn))
