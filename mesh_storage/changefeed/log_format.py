"""What the log of changes calls tables and keys: the triggers in schema/ write it so, and watchers read it."""

from __future__ import annotations

from collections.abc import Mapping

WATCHED: Mapping[str, tuple[str, str]] = {
    "mesh": ("meshes", "mesh_id"),
    "nodes": ("nodes", "node_id"),
    "routes": ("routes", "route_id"),
    "mesh_state": ("state", "key"),
    "mesh_runtime_config": ("runtime_config", "key"),
    "mesh_routing_table": ("routing_table", "destination"),
}
"""The tables whose changes are logged, with the name of the repository and the key column."""
EXPIRING = ("mesh_state", "mesh_runtime_config")
"""The tables whose rows may expire."""
EXPIRY = {table: f"{WATCHED[table][0]}.expiry" for table in EXPIRING}
"""What the log calls a new expiry alone: no change to those who watch, but what a cache holds is no longer true."""
REPOSITORIES = (*(name for name, _ in WATCHED.values()), "messages", "node_states", "consensus_log")
"""The names that mean ours, whether they can be watched or not."""
ROWS, TRUNCATE = "mesh_watch_rows", "mesh_watch_truncate"
"""The triggers of each table."""
OF_PARTITIONS = "mesh_watch_partitions"
"""The first one of a partitioned table: its partitions get it too, and may have one of their own."""


def found(name: str) -> str:
    """Return SQL for the OID of what is called `sites` or `app.sites`, or NULL, given SQL for the name."""
    return f"""coalesce(to_regclass(quote_ident({name}))::oid, (
        SELECT pg_class.oid FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE nspname || '.' || relname = {name} LIMIT 1
    ))"""


def key(relation: str) -> str:
    """Return SQL for the columns of a primary key, given SQL for the OID of the table.

    A type is known by its output function, which a domain has from the type below it.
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
"""SQL that aggregates the columns of a `key` to what stands for them."""


def key_text(row: str) -> str:
    """Return SQL that aggregates the columns of a `key` to the SQL for its text, given the name of a row.

    JSON writes a time in one way only, once it has no zone; for a single number or text, it would take longer.
    """
    return f"""CASE
        WHEN count(*) = 1 AND bool_and(plain) THEN string_agg('{row}.' || quote_ident(attname) || '::text', '')
        ELSE
        '(jsonb_build_array(' || string_agg(
            '{row}.' || quote_ident(attname) || CASE WHEN zoned THEN ' AT TIME ZONE ''UTC''' ELSE '' END,
            ', ' ORDER BY place
        ) || CASE count(*) WHEN 1 THEN ') ->> 0)' ELSE ')::text)' END END
    """
