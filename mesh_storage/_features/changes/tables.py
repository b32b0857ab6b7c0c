"""Describe the watched tables of the library and the application for `sql.py`, and load their rows."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

import psycopg
from psycopg import sql
from psycopg.pq import Format
from sqlalchemy import DateTime

from mesh_storage._features.changes.table_states import (
    select_added_columns,
    select_description,
    select_library_description,
)
from mesh_storage._features.changes.types import (
    OF_PARTITIONS,
    ROWS,
    SIGNATURE,
    WATCHABLE,
    Entry,
    key_text,
    select_key_columns,
    select_table_oid,
)
from mesh_storage._mapping.model_info import model_of
from mesh_storage._postgres import jsonb, timestamps
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage.errors import ConfigurationError, InvalidInputError, SchemaMismatchError
from mesh_storage.models import JSON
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
    is_secured: str = "false"
    """SQL for whether row-level security applies to the reader."""
    descriptions: tuple[str, ...] = ()
    """SQL for the table's lines of `table_states.py`."""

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
    descriptions = [select_library_description(table.name)]
    if any(column not in LIBRARY_OBJECTS for column in stored):
        descriptions.append(select_added_columns(table))
    return Watched(
        name=name,
        model=model,
        descriptions=tuple(descriptions),
        logged=name,
        alias=name,
        table=f"{table.name} AS {name}",
        key=key,
        version=f"{name}.version" if "version" in table.c else "",
        live=live,
        is_secured=f"row_security_active(CAST('{table.name}' AS regclass))",
        has_key=f"{key} = changed.key",
        columns=tuple(columns),
        readable=tuple(timestamps.nearest(column) if is_time else column for column, is_time in columns.items()),
    )


def quoted(name: str) -> str:
    """Quote a column name, and escape its colons so that SQLAlchemy does not treat them as bind parameters."""
    return sql.Identifier(name).as_string().replace(":", "\\:")


def _literal(text: str) -> str:
    return sql.Literal(text).as_string()


def _columns(relation: str) -> str:
    """Return SQL for a hash of a table's column names and types. `relation` is a SQL expression for the table's OID."""
    return f"""(
        SELECT md5(string_agg(concat_ws(' ', attnum, atttypid, attname), ', ' ORDER BY attnum))
        FROM pg_attribute WHERE attrelid = {relation} AND attnum > 0 AND NOT attisdropped
    )"""


class _CatalogRow(NamedTuple):
    """A row of `LOOK_UP`."""

    name: str
    """The table name as the caller wrote it."""
    oid: int
    place: str
    """The quoted, schema-qualified table name."""
    key: str | None
    """The SQL expression that converts the primary key of the row aliased `own` to text. None if the table no longer
    has a primary key."""
    key_columns: list[str]
    casts: list[str]
    """The end of a CAST expression for each primary key column. The CAST converts text to the column's type."""
    signature: str
    """A hash of the names and types of the primary key columns."""
    is_logged: bool
    """Whether the trigger logs changes under the table's current primary key."""
    names: list[str]
    types: list[int]
    columns: str
    """A hash of the names and types of all columns."""
    has_hidden: bool
    """Whether row-level security policies may hide rows from the current role."""


LOOK_UP = Statement(
    f"""
    SELECT given, relation::bigint, quote_ident(nspname) || '.' || quote_ident(relname), key.*,
        signature::bytea = btrim(tgargs, '\\x00'), listed.*, {_columns("relation")},
        row_security_active(relation)
    FROM unnest(CAST(:names AS text[])) AS given
    CROSS JOIN LATERAL (SELECT {select_table_oid("given")} AS relation OFFSET 0) AS found
    JOIN pg_class ON pg_class.oid = relation JOIN pg_namespace ON pg_namespace.oid = relnamespace
    JOIN pg_trigger ON tgrelid = relation AND tgparentid = 0
        AND tgname IN ('{ROWS}', '{OF_PARTITIONS}')
    CROSS JOIN LATERAL (
        SELECT {key_text("own")}, array_agg(quote_ident(attname) ORDER BY place),
            array_agg(
                CASE WHEN zoned THEN ' AS timestamp) AT TIME ZONE ''UTC''' ELSE ' AS ' || type || ')' END
                ORDER BY place
            ),
            {SIGNATURE} AS signature
        FROM {select_key_columns("relation")} AS part
    ) AS key
    CROSS JOIN LATERAL (
        SELECT array_agg(attname::text ORDER BY attnum),
            array_agg(CASE typtype WHEN 'd' THEN typbasetype ELSE pg_type.oid END ORDER BY attnum)
        FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
        WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped
    ) AS listed
    """,
)
"""Selects the tables in `names` that are set up for watching. `service_tables` parses the result."""


@dataclass(frozen=True)
class AppTable(Watched):
    """A watched application table.

    The columns of each table are read from the system catalog. The change query checks that the columns are unchanged,
    so a watcher notices a migration.
    """

    names: tuple[str, ...] = ()
    json: tuple[bool, ...] = ()
    """For each column, whether its values arrive as undecoded JSON."""

    def load(self, rows: Sequence[Row], *, binary: bool) -> Iterator[Entry]:
        """Yield the rows as model instances, or as dicts keyed by column name if the table has no model."""
        if self.model is not None:
            return model_of(self.model).load([row[1:] for row in rows])
        columns = [
            _decode_column([row[number] for row in rows]) if is_json and binary else [row[number] for row in rows]
            for number, is_json in enumerate(self.json, start=1)
        ]
        return (dict(zip(self.names, values, strict=True)) for values in zip(*columns, strict=True))


def service_tables(names: Mapping[str, Any], rows: Sequence[Row], *, has_tenant: bool) -> list[Watched]:
    """Build the watched tables from the rows of `LOOK_UP`. `names` maps each table name to its model or None.

    Only a tenant may watch a table that has a policy. For another reader, a hidden row may become visible unannounced.
    """
    tables = {name: _CatalogRow(name, *columns) for name, *columns in rows}
    if unknown := [name for name in names if name not in tables]:
        raise InvalidInputError(
            f"aggregates must be {', '.join(WATCHABLE)}, or tables for which a migration has called watch_table; not "
            f"{', '.join(unknown)}",
            field="aggregates",
        )
    if len({table.oid for table in tables.values()}) < len(tables):
        raise InvalidInputError(f"aggregates must not name a table twice: {', '.join(tables)}", field="aggregates")
    if changed := [table.name for table in tables.values() if not table.is_logged]:
        raise SchemaMismatchError(
            f"the primary key of {', '.join(changed)} was changed: call watch_table again, in a migration"
        )
    if hiding := [table.name for table in tables.values() if table.has_hidden and not has_tenant]:
        raise ConfigurationError(
            f"row-level security hides rows of {', '.join(hiding)} from this role, but watching would reveal their "
            "changes: select a tenant with open(tenant=), or use a separate read-only role with BYPASSRLS"
        )
    return [_app_table(table, names[table.name]) for table in tables.values()]


def _app_table(table: _CatalogRow, model: Any) -> AppTable:
    alias = f"own_{table.oid}"
    logged = f"{table.oid}.{table.signature}"
    # Cast only the keys that were logged for this table, because the keys of other tables may not be valid for its key
    # types.
    key = f"CASE changed.aggregate WHEN '{logged}' THEN changed.key END"
    several = len(table.casts) > 1
    texts = [f"CAST({key} AS jsonb) ->> {n}" if several else key for n in range(len(table.casts))]
    equal = [
        f"own.{column} = CAST({value}{cast}"
        for column, value, cast in zip(table.key_columns, texts, table.casts, strict=True)
    ]
    selected = [_readable(f"own.{quoted(name)}", kind) for name, kind in zip(table.names, table.types, strict=True)]
    if model is not None:
        selected = [f"own.{quoted(column.name)}" for column in model_of(model).columns.values()]
    columns = [f"{expression} AS c{number}" for number, expression in enumerate(selected, start=1)]
    # The name may belong to another table by now, if a migration has swapped them.
    is_same_table = escape_colons(f"CAST({_literal(table.place)} AS regclass) = {table.oid}::oid")
    content = f"""(
        SELECT sum(hashtextextended(CAST(ROW({", ".join(selected)}) AS text), 0))
        FROM {escape_colons(table.place)} AS own
    )"""
    return AppTable(
        name=table.name,
        model=model,
        logged=logged,
        alias=alias,
        table=escape_colons(f"{table.place} AS own"),
        key=escape_colons(table.key or ""),
        # Equal values such as 1.0 and 1.00 have different text forms, so the key is also compared as text.
        has_key=escape_colons(" AND ".join([*equal, f"{table.key} = changed.key"])),
        columns=("true AS c0", *columns),
        readable=tuple(f"{alias}.c{number}" for number in range(len(columns) + 1)),
        lost=str(table.oid),
        is_as_known=(
            f"{is_same_table} AND {_columns(str(table.oid))} = '{table.columns}' "
            f"AND row_security_active({table.oid}::oid) = {table.has_hidden}"
        ),
        is_secured=str(table.has_hidden),
        descriptions=(select_description(str(table.oid), content=content),),
        names=tuple(table.names),
        json=tuple(kind in (_JSONB.oid, _JSONB.array_oid) for kind in table.types),
    )


_JSONB = psycopg.adapters.types["jsonb"]
_TIMES = {psycopg.adapters.types[name].oid: name for name in ("timestamptz", "timestamp", "date")}


def _readable(column: str, kind: int) -> str:
    """Return SQL that converts a column's values, if necessary, so that psycopg can load them into Python."""
    if kind in _TIMES:
        return timestamps.nearest(column, _TIMES[kind])
    if kind == _JSONB.array_oid:
        return f"to_jsonb({column})"
    return column if psycopg.adapters.get_loader(kind, Format.BINARY) else f"CAST({column} AS text)"


def _decode_column(received: list[str | None]) -> list[JSON]:
    values = jsonb.read_all(value for value in received if value is not None)
    return [None if value is None else next(values) for value in received]


def escape_colons(names: str) -> str:
    """Escape the colons in SQL identifiers so that SQLAlchemy does not treat them as bind parameters."""
    return names.replace(":", "\\:")
