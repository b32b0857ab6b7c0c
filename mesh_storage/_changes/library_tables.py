"""Describe watched tables for the statements in `_changes/sql.py`, and load the rows of library tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from psycopg import sql
from sqlalchemy import DateTime

from mesh_storage._changes.types import WATCHABLE, Entry
from mesh_storage._mapping.model_info import model_of
from mesh_storage._postgres import timestamps
from mesh_storage._postgres.statement import Row
from mesh_storage.models.inspection import LIBRARY_OBJECTS


@dataclass(frozen=True)
class Watched:
    """A table whose changes are logged."""

    name: str
    """The name that `Change.aggregate` reports for the table."""
    logged: str
    """The name of the table in the change log."""
    alias: str
    """The SQL alias of the table's rows."""
    table: str
    key: str
    """SQL for the primary key as text."""
    has_key: str
    """The SQL condition that a row's primary key equals `changed.key`, which must be a key of this table."""
    columns: tuple[str, ...]
    """The SQL expressions to select from each row. The first expression is never NULL."""
    readable: tuple[str, ...]
    """The selected columns, qualified by the alias and converted to values that Python can represent."""
    version: str = ""
    """SQL for the row version, or an empty string if the table has no version column."""
    live: str = "true"
    """The SQL condition that a row is visible to watchers."""
    lost: str = ""
    """The special name that the change log uses to signal that every row of this table may have changed. The name is
    empty for library tables, because such a change to a library table invalidates all cursors."""
    is_as_known: str = ""
    """The SQL condition that the table's columns have not changed since they were read from the catalog. The condition
    is empty for library tables, whose columns are fixed."""

    model: Any = None
    """The model class for the table's rows, if the caller specified the table by its model."""

    def load(self, rows: Sequence[Row], *, binary: bool) -> Iterator[Entry]:
        """Yield one entry per row. If `binary` is False, the JSON values in the rows are already decoded."""
        if self.model is not None:
            return model_of(self.model).load(rows)
        loader = WATCHABLE[self.name].load
        return loader.many(rows) if binary else map(loader.of_values, rows)


@cache
def library_table(name: str, model: Any = None) -> Watched:
    """Describe the library table behind the repository called `name`.

    If `model` is given, it must be an application subclass of the table's model class.
    """
    table = WATCHABLE[name].table
    key = f"{name}.{table.primary_key.columns[0].name}"
    stored = WATCHABLE[name].stored if model is None else model_of(model).columns.values()
    columns = {
        f"{name}.{quoted(column.name)}": isinstance(column.type, DateTime) and column in LIBRARY_OBJECTS
        for column in stored
    }
    live = "true"
    if name == "node_states":
        live = "node_states.lost_at IS NOT NULL"
    elif "expires_at" in table.c:
        live = f"({name}.expires_at IS NULL OR {name}.expires_at > (SELECT now FROM clock))"
    return Watched(
        name=name,
        model=model,
        logged=name,
        alias=name,
        table=f"{table.name} AS {name}",
        key=key,
        version=f"{name}.version" if "version" in table.c else "",
        live=live,
        has_key=f"{key} = changed.key",
        columns=tuple(columns),
        readable=tuple(timestamps.nearest(column) if is_time else column for column, is_time in columns.items()),
    )


def quoted(name: str) -> str:
    """Quote a column name, and escape its colons so that SQLAlchemy does not treat them as bind parameters."""
    return sql.Identifier(name).as_string().replace(":", "\\:")
