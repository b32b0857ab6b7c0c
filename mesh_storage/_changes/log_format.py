"""The format of table names and keys in the change log, shared by watchers and the triggers in `schema/triggers/`."""

from __future__ import annotations

from collections.abc import Mapping

from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.models.base import Versioned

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
