"""Free the ordering keys whose deliveries were numbered out of order after a coordinator failover."""

from __future__ import annotations

import psycopg

from mesh_storage.schema.sql_helpers import Driver, column, rows

# A delivery unblocks only the one with the next higher number.
STUCK = """
    SELECT receiver, key FROM mesh_deliveries WHERE key IS NOT NULL GROUP BY receiver, key
    HAVING min(seq) FILTER (WHERE state = 'waiting') = min(seq) OR count(DISTINCT seq) < count(*) ORDER BY 1, 2
"""
_SHARED_COLUMNS = """
    SELECT quote_ident(attname) FROM pg_attribute WHERE attnum > 0 AND NOT attisdropped AND attgenerated = ''
    AND attrelid IN ('mesh_deliveries'::regclass, 'mesh_delivery_lanes'::regclass) GROUP BY attname HAVING count(*) = 2
"""
# A missing lane takes an application's columns, such as the tenant, from one of its deliveries.
_LOCK = """
    INSERT INTO mesh_delivery_lanes ({0}) SELECT {0} FROM mesh_deliveries WHERE receiver = %s AND key = %s LIMIT 1
    ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key RETURNING key
"""
_IN_SEND_ORDER = """
    SELECT message_id FROM mesh_deliveries LEFT JOIN mesh_messages ON to_node = receiver AND id = message_id
    WHERE receiver = %s AND key = %s ORDER BY state IN ('queued', 'waiting') AND attempts = 0, created_at, seq
"""
_NUMBERS = "SELECT nextval('mesh_deliveries_seq_seq') FROM generate_series(1, %s::int)"
_RENUMBER = """
    UPDATE mesh_deliveries SET seq = number,
        state = CASE WHEN place > 1 THEN 'waiting' WHEN state = 'waiting' THEN 'queued' ELSE state END,
        available_at = greatest(available_at, now())
    FROM unnest(%s::text[], %s::bigint[]) WITH ORDINALITY AS given (id, number, place)
    WHERE receiver = %s AND message_id = id RETURNING seq
"""


def free(connection: Driver, receiver: str, key: str) -> None:
    """Number the deliveries of one key again, and unblock the first."""
    with connection.transaction():
        is_locked = rows(connection, _LOCK.format(", ".join(column(connection, _SHARED_COLUMNS))), receiver, key)
        ids = column(connection, _IN_SEND_ORDER, receiver, key)
        if not (is_locked and ids):  # A new lane without deliveries would block the next one.
            raise psycopg.Rollback
        rows(connection, _RENUMBER, ids, column(connection, _NUMBERS, len(ids)), receiver)
