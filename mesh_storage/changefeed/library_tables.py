"""What can be watched, as the statements of changelog.py see it: SQL about its rows, and what becomes of them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from psycopg import sql
from sqlalchemy import DateTime

from mesh_storage.changefeed.types import AGGREGATES, Entry
from mesh_storage.models.inspection import LIBRARY_OBJECTS
from mesh_storage.orm.model_info import model_of
from mesh_storage.postgres.statement import Row
from mesh_storage.postgres.types import timestamps


@dataclass(frozen=True)
class Watched:
    """A table whose changes are logged."""

    name: str
    """What a change calls it."""
    logged: str
    """What the log calls it."""
    alias: str
    """What the statements call its rows."""
    table: str
    key: str
    """The text of the key."""
    has_key: str
    """Whether a row is that of `changed.key`, which is a key of this table."""
    columns: tuple[str, ...]
    """What is selected of a row; the first one is not NULL."""
    readable: tuple[str, ...]
    """The same behind the alias, such that Python has room for it."""
    version: str = ""
    """The version of a row, if it has one."""
    live: str = "true"
    """Whether a row is there for readers."""
    lost: str = ""
    """What the log says if everything may have changed; not of ours, whose cursors end then."""
    is_as_known: str = ""
    """Whether the table still has the columns for which this was made; not of ours, which have them."""

    model: Any = None
    """The class of its entries, if it was asked for by one."""

    def load(self, rows: Sequence[Row], *, binary: bool) -> Iterator[Entry]:
        """Yield the entries of rows of the columns; in the text format, their JSON is decoded."""
        if self.model is not None:
            return model_of(self.model).load(rows)
        loader = AGGREGATES[self.name].load
        return loader.many(rows) if binary else map(loader.of_values, rows)


@cache
def ours(name: str, model: Any = None) -> Watched:
    """Return what is known of one of our repositories, for its model or for a service's that derives from it."""
    table = AGGREGATES[name].table
    key = f"{name}.{table.primary_key.columns[0].name}"
    stored = AGGREGATES[name].stored if model is None else model_of(model).columns.values()
    columns = {
        f"{name}.{quoted(each.name)}": isinstance(each.type, DateTime) and each in LIBRARY_OBJECTS for each in stored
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
    """Return the name of a column for SQL in which SQLAlchemy looks for parameters."""
    return sql.Identifier(name).as_string().replace(":", "\\:")
