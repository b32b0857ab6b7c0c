"""What a change is: the `Change` and `Batch` that `watch` yields, and the format of tables and keys in the log.

The triggers in `schema/triggers/` write that format.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.table_sql import TableStatements
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import ConfigEntry, Mesh, Node, NodeState, Route, RoutingEntry, StateEntry
from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.models.base import Versioned

type Entry = Mesh | Node | NodeState | Route | StateEntry | ConfigEntry | RoutingEntry | dict[str, Any] | Any
"""An object, or an application table's row by column name."""
type Watchable = str | type[Any]
"""A repository name, an application table name, or a model class."""

WATCHABLE: dict[str, TableStatements[Any]] = {
    aggregate.name: TableStatements(aggregate.model) for aggregate in AGGREGATES if aggregate.watched_since
}
"""The library tables that can be watched, keyed by repository name. `node_states` includes only lost nodes."""

WATCHED: Mapping[str, str] = {
    aggregate.table_name: aggregate.name
    for aggregate in AGGREGATES
    if aggregate.watched_since and issubclass(aggregate.model, Versioned)
}
"""Maps each table whose changes are logged to the name of its repository."""
EXPIRING = ("mesh_state", "mesh_runtime_config")
"""The tables whose rows may expire."""
EXPIRY = {table: f"{WATCHED[table]}.expiry" for table in EXPIRING}
"""The names under which the change log records updates that change only a row's expiry time. Watchers ignore these
updates, but caches must invalidate the row."""
REPOSITORIES = tuple(aggregate.name for aggregate in AGGREGATES)
"""The names of all library repositories, including repositories that cannot be watched."""
ROWS = "mesh_watch_rows"
TRUNCATE = "mesh_watch_truncate"
"""The names of the triggers on each watched table."""
OF_PARTITIONS = "mesh_watch_partitions"
"""The name of the row trigger on a partitioned table. Partitions inherit this trigger, and may also have their own row
trigger."""


def name_of(aggregate: Any) -> Any:
    """Return the name under which a model's changes are reported: its library repository name or its table name.

    An argument that is not a class is returned unchanged.
    """
    if not isinstance(aggregate, type):
        return aggregate
    model: ModelInfo[Any] = model_of(cast("Any", aggregate))
    if (
        model.mapper.polymorphic_on is not None
        or not model.has_one_table
        or any(column.type.column_expression(column) is not None for column in model.columns.values())
    ):
        message = (
            f"{model.name} shares its table with other classes, has several tables, or has a column that the server "
            "decodes; watch the table by its name"
        )
        raise InvalidInputError(message, field="aggregates")
    return next((name for name, aggregate in WATCHABLE.items() if aggregate.table is model.table), model.table.fullname)


class Change(NamedTuple):
    """The most recent change to one key within a batch."""

    aggregate: str
    """The name of the repository, such as `state`, or the name of an application table."""
    key: str
    """The primary key as text, or a JSON array if it has several columns."""
    version: int
    """The row's version, or a larger one for a deletion. For application tables and node states, it is the sequence
    number of the change, or 1 in the first batch.
    """
    entry: Entry | None
    """The object as of the batch's snapshot. None if the object was deleted or has expired, or if a lost node has
    recovered."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The most recent change to each key that changed after a cursor, read from one consistent snapshot."""

    changes: list[Change]
    """The changes, ordered by when each key last changed."""
    cursor: str
    """The opaque cursor from which to resume after this batch."""
    more: bool = False
    """Whether more parts of a split batch follow. If so, `cursor` still points before the whole batch."""


def select_table_oid(name: str) -> str:
    """Return SQL for the OID of a table, or NULL. `name` is SQL for a table name such as `sites` or `app.sites`."""
    return f"""coalesce(to_regclass(quote_ident({name}))::oid, (
        SELECT pg_class.oid FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE nspname || '.' || relname = {name} LIMIT 1
    ))"""


def select_key_columns(relation: str) -> str:
    """Return SQL that selects the primary key columns of a table. `relation` is SQL for the table's OID.

    Types are identified by their output function, which a domain inherits from its base type.
    """
    return f"""(
        SELECT place, attname, quote_ident(nspname) || '.' || quote_ident(typname) AS type,
            format_type(atttypid, NULL) AS known_as,
            typcategory IN ('N', 'S', 'U') AS plain, typoutput = 'timestamptz_out'::regproc AS zoned,
            typcategory NOT IN ('A', 'C', 'R') AND typoutput::text !~ '^reg' AND typoutput NOT IN (
                'float4out'::regproc, 'float8out'::regproc, 'byteaout'::regproc, 'interval_out'::regproc,
                'cash_out'::regproc
            ) AS stable
        FROM pg_index CROSS JOIN unnest(indkey) WITH ORDINALITY AS part (number, place)
        JOIN pg_attribute ON attrelid = indrelid AND attnum = number
        JOIN pg_type ON pg_type.oid = atttypid JOIN pg_namespace ON pg_namespace.oid = typnamespace
        WHERE indrelid = {relation} AND indisprimary AND place <= indnkeyatts
    )"""


SIGNATURE = "substr(md5(string_agg(attname || ' ' || type, ', ' ORDER BY place)), 1, 8)"
"""SQL that aggregates the primary key columns selected by `key` into a short hash."""


def key_text(row: str) -> str:
    """Return SQL that builds another SQL expression, which converts the primary key of the row aliased `row` to text.

    The conversion goes through JSON, because JSON always formats a timestamp without a time zone the same way. A key
    that is a single number or string is cast directly, which is faster.
    """
    # quote_ident() does not quote the reserved words of PL/pgSQL, such as `execute`, and triggers use this expression.
    column = f"""'{row}."' || replace(attname::text, '"', '""') || '"'"""
    return f"""CASE
        WHEN count(*) = 1 AND bool_and(plain) THEN string_agg({column} || '::text', '')
        ELSE
        '(jsonb_build_array(' || string_agg(
            {column} || CASE WHEN zoned THEN ' AT TIME ZONE ''UTC''' ELSE '' END,
            ', ' ORDER BY place
        ) || CASE count(*) WHEN 1 THEN ') ->> 0)' ELSE ')::text)' END END
    """
