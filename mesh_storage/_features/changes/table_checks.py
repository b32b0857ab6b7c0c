"""The queries that tell whether a table's rows have kept their values, although its description has changed.

`VACUUM FULL` and `CLUSTER` keep each row's `xmin`. A conversion rewrites all rows, and TRUNCATE leaves none. One row
that is older than the cursor therefore proves that a new file has the contents of the old one.
"""

from typing import NamedTuple

from mesh_storage._features.changes.cursor import select_unseen, select_writer
from mesh_storage._features.changes.table_states import (
    HAS_ROW_TRIGGER,
    Description,
    TableState,
    exclude_library_columns,
    select_description,
)
from mesh_storage._features.changes.tables import Watched, escape_colons
from mesh_storage._features.changes.types import WATCHABLE
from mesh_storage._postgres.statement import Plan, Statement

SAMPLE_SIZE = 100_000
"""The number of rows after which a search gives up, so that a real change of a large table is reported quickly."""
_TABLE = "CAST(CAST(:table AS bigint) AS oid)"


class Doubt(NamedTuple):
    """A watched table whose description does not match a cursor."""

    table: Watched
    description: Description
    then: TableState


def _precedes_cursor(row: str) -> str:
    """Return the condition that a row is older than every transaction that was running at the cursor.

    The cursor does not list subtransactions, so a later id that it covers may belong to a migration that was running.
    """
    return f"{select_writer(row)} < CAST(:xmin AS bigint)"


def _build(sql: str) -> Statement:
    statement = Statement(sql, plan=Plan.FREE, ids="bigint[]")
    statement.is_reused = False
    return statement


MAY_READ_ALL = _build(f"SELECT has_table_privilege({_TABLE}, 'SELECT')")
"""A role with only column privileges can read neither `xmin` nor a new column."""
HAS_SAME_KEY = _build(
    f"""
    SELECT EXISTS (
        SELECT FROM pg_constraint WHERE conrelid = {_TABLE} AND contype = 'p' AND {_precedes_cursor("pg_constraint")}
    )
    """
)
"""A conversion of a key column creates the primary key again."""
DESCRIBE_PARTITIONS = _build(
    f"""
    SELECT format('(tableoid = %s AND %s)', id, coalesce(pg_get_partition_constraintdef(CAST(id AS oid)), 'true')), (
        SELECT bool_and({_precedes_cursor("pg_trigger")}) FROM pg_trigger
        WHERE tgrelid = CAST(id AS oid) AND {HAS_ROW_TRIGGER} AND tgparentid <> 0
    ), (SELECT relfilenode = 0 OR {_precedes_cursor("pg_class")} FROM pg_class WHERE oid = CAST(id AS oid))
    FROM unnest(:ids) AS id
    """
)
"""Selects the condition for the rows of each partition, with which the server skips the others, and whether its trigger
and its file are older than the cursor. A partition gets its trigger when it is attached."""


def select_earlier_descriptions(table: Watched) -> Statement:
    """Return the query for the descriptions that a table would have without its last columns.

    Each row also has the names of the omitted columns, and whether one of them gives a value to rows that do not store
    it, in one of the tables or partitions `:ids`.
    """
    is_described = "true" if table.lost else exclude_library_columns(WATCHABLE[table.name].table.c)
    columns = f"pg_attribute WHERE attrelid = {_TABLE} AND attnum > 0 AND NOT attisdropped AND {is_described}"
    return _build(
        f"""
        SELECT {select_description(_TABLE, columns=f"attnum <= last_known AND {is_described}")}, added, EXISTS (
            SELECT FROM pg_attribute WHERE attrelid = ANY(CAST(:ids AS oid[])) AND attname = ANY(added)
            AND (atthasmissing OR attgenerated <> '')
        )
        FROM (SELECT attnum FROM {columns}) AS known (last_known),
        LATERAL (SELECT array_agg(CAST(attname AS text)) FROM {columns} AND attnum > last_known) AS later (added)
        WHERE added IS NOT NULL
        """
    )


def select_older_row(table: Watched, condition: str = "true") -> Statement:
    """Return the query for a row that meets a condition and is older than the cursor."""
    rows = f"SELECT xmin FROM {table.table} WHERE {escape_colons(condition)} LIMIT {SAMPLE_SIZE}"
    return _build(f"SELECT true FROM ({rows}) AS sample WHERE {_precedes_cursor('sample')} LIMIT 1")


def select_unlogged_row(table: Watched, condition: str = "true", *, limit: int | None = SAMPLE_SIZE) -> Statement:
    """Return the query for a row that meets a condition, and that no trigger has logged after the cursor.

    It also has a result if at least `limit` rows meet the condition.
    """
    most = "NULL" if limit is None else limit
    logged = select_unseen("key", "CAST(:snapshot AS pg_snapshot)", f"aggregate = '{table.logged}'")
    return _build(
        f"""
        WITH found (key) AS MATERIALIZED (
            SELECT {table.key} FROM {table.table} WHERE {escape_colons(condition)} LIMIT {most}
        )
        SELECT true FROM found HAVING count(*) = {most} UNION ALL
        SELECT true FROM (
            SELECT key COLLATE "C" FROM found EXCEPT SELECT key COLLATE "C" FROM ({logged}) AS log
        ) AS unlogged LIMIT 1
        """
    )
