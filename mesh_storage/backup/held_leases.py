"""Keep the leases that are held during a restore, so that no second holder can start beside the first.

A kept lease gets a new version. Its holder therefore loses it, together with what it knew of the replaced rows, and the
next holder waits until it expires.
"""

from psycopg.sql import Literal

from mesh_storage._features.kv.sql import IS_LEASE
from mesh_storage.backup import catalog
from mesh_storage.schema.sql_helpers import Driver, execute, quoted, value
from mesh_storage.schema.table_lookup import Location


def read(connection: Driver, location: Location) -> str | None:
    """Return the rows of the held leases as JSON, or None if there are none."""
    table = quoted(location.namespace, "mesh_state")
    if "mesh_state" not in location.tables or "expires_at" not in catalog.list_stored_columns(connection, table):
        return None
    held: str | None = value(
        connection, f"SELECT json_agg(entry)::text FROM {table} AS entry WHERE {IS_LEASE} AND expires_at > now()"
    )
    return held


def store(connection: Driver, namespace: str, held: str) -> None:
    """Insert the rows from `read`. Each replaces an entry of the backup, unless that one never expires."""
    table = quoted(namespace, "mesh_state")
    columns = ", ".join(map(quoted, catalog.list_stored_columns(connection, table)))
    rows = f"json_populate_recordset(NULL::{table}, {Literal(held).as_string(connection)})"
    execute(
        connection,
        f"DELETE FROM {table} WHERE key IN (SELECT key FROM {rows}) AND expires_at IS NOT NULL",
        f"INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {rows} ON CONFLICT DO NOTHING",
    )
