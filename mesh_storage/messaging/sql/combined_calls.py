"""SQL statements that claim or acknowledge for many callers at once. A distributed database rejects them."""

from __future__ import annotations

from mesh_storage.messaging.sql.claim import DELIVERY, DELIVERY_COLUMNS, MESSAGE_COLUMNS, MESSAGES
from mesh_storage.messaging.sql.common import LANES_ARE_LOCKED, expecting_one, statement
from mesh_storage.messaging.sql.settle import IS_HELD, REPLACE_OUTCOME, is_of_lease, lease_rows, lock_lanes

_NULLS = ", ".join(["NULL"] * (len(DELIVERY) + len(MESSAGES.names)))
CLAIM_EACH = statement(
    f"""
    WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now), due AS MATERIALIZED (
        SELECT wanted.receiver, wanted.lease, first.message_id, first.available_at, first.seq, {MESSAGE_COLUMNS},
            (SELECT (extract(epoch FROM now) * 1000000)::bigint FROM clock) AS new_token,
            bool_and((
                first.attempts < wanted.attempts AND octet_length(m.content) <= :largest
                AND (first.expires_at <= (SELECT now FROM clock)) IS NOT TRUE
            ) IS TRUE) OVER (PARTITION BY wanted.number) AS is_plain
        FROM unnest(:receiver, :count, :lease, :attempts) WITH ORDINALITY
            AS wanted (receiver, count, lease, attempts, number)
        CROSS JOIN LATERAL (
            SELECT message_id, available_at, seq, attempts, expires_at FROM mesh_deliveries
            WHERE receiver = wanted.receiver AND state IN ('queued', 'leased')
            AND available_at <= (SELECT now FROM clock)
            ORDER BY available_at, seq LIMIT wanted.count FOR UPDATE SKIP LOCKED
        ) AS first
        LEFT JOIN LATERAL (
            SELECT {MESSAGE_COLUMNS} FROM mesh_messages AS m WHERE id = first.message_id OFFSET 0
        ) AS m ON true
    ), claimed AS (
        UPDATE mesh_deliveries AS d SET
            state = 'leased', attempts = attempts + 1, reason = NULL, dead_at = NULL,
            token = greatest(token + 1, m.new_token),
            available_at = (SELECT now FROM clock) + m.lease
        FROM due AS m
        WHERE m.is_plain AND d.receiver = m.receiver AND d.message_id = m.message_id AND {expecting_one("m.seq", 0)}
        RETURNING {DELIVERY_COLUMNS}, {MESSAGE_COLUMNS}, m.available_at AS due_at
    )
    SELECT * FROM claimed UNION ALL SELECT receiver, {_NULLS} FROM due WHERE NOT is_plain ORDER BY due_at, seq
    """
)
"""Leases the first `count` due deliveries of each receiver. The receivers must be distinct.

If one of these deliveries is expired, orphaned, out of attempts or too large, nothing is leased for its receiver, whose
rows then contain only its name.
"""

ACK_EACH = statement(
    f"""
    WITH lanes AS MATERIALIZED ({lock_lanes(several=True)}), removed AS (
        DELETE FROM mesh_deliveries AS d USING {lease_rows("content", several=True)}
        WHERE {LANES_ARE_LOCKED} AND {is_of_lease(several=True)} AND {IS_HELD}
        RETURNING d.receiver, d.message_id, d.key, d.seq, d.token, lease.content
    ), recorded AS (
        INSERT INTO mesh_outcomes (receiver, message_id, token, state, result, settled_at)
        SELECT receiver, message_id, token, 'done', content, clock_timestamp() FROM removed WHERE content IS NOT NULL
        {REPLACE_OUTCOME}
    )
    SELECT receiver, message_id, key, seq FROM removed
    """
)
"""Deletes leased deliveries, and records each `content` that is not NULL as its delivery's result."""
