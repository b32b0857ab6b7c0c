"""The statements that delete messages with their deliveries."""

from __future__ import annotations

from mesh_storage.messaging.sql.claim import HAS_EXPIRED
from mesh_storage.messaging.sql.common import GIVEN_IDS, LANES_ARE_LOCKED, LOCK_IN_ORDER, not_by_index, statement
from mesh_storage.models.delivery_tables import STATE_OF_LISTS
from mesh_storage.postgres.statement import Statement
from mesh_storage.tables.sql import CLOCK_TIMESTAMP

# Upserting the lanes locks them until the commit. One that is created here belonged to a delivery that is gone, and is
# deleted again with the empty ones.
_LANES = f"""
    INSERT INTO mesh_delivery_lanes (receiver, key)
    SELECT receiver, key FROM mesh_deliveries WHERE message_id IN {GIVEN_IDS} AND key IS NOT NULL
    GROUP BY receiver, key ORDER BY receiver COLLATE "C", key COLLATE "C"
    ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key RETURNING receiver, key, xmax = 0 AS is_new
"""
# A message that was queued since the snapshot, and whose deliveries are not seen therefore, is found to be so once its
# row is locked.
_DELETED = """
    queued AS (
        DELETE FROM mesh_messages WHERE id IN (SELECT id FROM old WHERE queued) AND queued RETURNING id
    ),
    others AS (
        DELETE FROM mesh_messages
        WHERE id IN (SELECT id FROM old WHERE NOT queued) AND NOT queued RETURNING id
    ),
    deleted AS (SELECT id FROM queued UNION ALL SELECT id FROM others)
"""
_FORGOTTEN = "forgotten AS (DELETE FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM deleted)))"


_ARE_LOCKED = "(SELECT count(*) FROM locks) >= 0"
"""A condition that always holds, and makes the server take the locks of `_deleting` first."""


def _deleting(sql: str, condition: str = "true") -> dict[bool, Statement]:
    """Return the statements that run the CTEs and the query `sql`, on one server and in a distributed database.

    Both forms lock the lanes of the given messages first. On one server, the statement then locks their deliveries
    that meet `condition`, and also deletes their outcomes. In a distributed database, no statement can lock rows of
    several shards, and `maintain` removes the outcomes.
    """
    deliveries = f"""
        SELECT FROM mesh_deliveries WHERE {LANES_ARE_LOCKED} AND message_id IN {GIVEN_IDS} AND {condition}
        {LOCK_IN_ORDER}
    """
    with_outcomes = sql.replace(_DELETED, f"{_DELETED}, {_FORGOTTEN}")
    return {
        False: statement(f"WITH lanes AS ({_LANES}), locks AS MATERIALIZED ({deliveries}), {with_outcomes}"),
        True: statement(f"WITH lanes AS ({_LANES}), {sql.replace(_ARE_LOCKED, LANES_ARE_LOCKED)}"),
    }


_HEADS = "array_agg(receiver), array_agg(key), array_agg(seq) FROM heads"
DELETE = _deleting(
    f"""
    old AS MATERIALIZED (SELECT id, queued FROM mesh_messages WHERE {_ARE_LOCKED} AND id IN {GIVEN_IDS}),
    {_DELETED},
    cancelled AS (
        DELETE FROM mesh_deliveries
        WHERE {_ARE_LOCKED} AND message_id IN (SELECT id FROM deleted)
        RETURNING receiver, key, seq, state
    ),
    heads AS (
        SELECT receiver, key, seq FROM cancelled WHERE key IS NOT NULL AND state <> 'waiting'
        UNION ALL SELECT receiver, key, 0 FROM lanes WHERE is_new
    )
    SELECT (SELECT count(*) FROM deleted), {_HEADS}
    """,
)
"""Deletes messages with their deliveries; returns how many, and the removed first ones of keys."""


def _cancel(condition: str, *, held: bool) -> Statement:
    # Whoever has locked a delivery is claiming or settling it, so somebody holds it.
    free = (
        f"AND (state <> 'leased' OR available_at <= {CLOCK_TIMESTAMP}) AND {HAS_EXPIRED} IS NOT TRUE "
        "FOR UPDATE SKIP LOCKED"
    )
    if held:
        free = LOCK_IN_ORDER
    return statement(
        f"""
        WITH lanes AS MATERIALIZED (
            SELECT key FROM mesh_delivery_lanes WHERE receiver = :receiver AND key IN (
                SELECT key FROM mesh_deliveries WHERE receiver = :receiver AND {condition} AND key IS NOT NULL
            )
            ORDER BY key COLLATE "C" FOR UPDATE
        ),
        free AS MATERIALIZED (
            SELECT message_id FROM mesh_deliveries
            WHERE {LANES_ARE_LOCKED} AND receiver = :receiver AND {condition} {free}
        ),
        cancelled AS (
            DELETE FROM mesh_deliveries
            WHERE receiver = :receiver AND message_id = ANY(ARRAY(SELECT message_id FROM free))
            RETURNING receiver, key, seq, state
        ),
        heads AS (SELECT receiver, key, seq FROM cancelled WHERE key IS NOT NULL AND state <> 'waiting')
        SELECT (SELECT count(*) FROM cancelled), {_HEADS}
        """
    )


# All there are, so named that the index of lists fits.
_IN_ANY_STATE = f"{STATE_OF_LISTS} IN ('queued', 'leased', 'waiting', 'dead')"
CANCEL = {
    (some, held): _cancel(f"message_id IN {GIVEN_IDS}" if some else _IN_ANY_STATE, held=held)
    for some in (False, True)
    for held in (False, True)
}
"""Removes open deliveries of a receiver, all or those of some messages, only those that nobody holds or these as well;
returns how many, and the removed first ones of keys."""
_IS_OVER = f"state = 'dead' OR {HAS_EXPIRED}"
# Updating a dead delivery locks it: one that was driven back since the snapshot is no longer dead then.
DELETE_UNDELIVERED = _deleting(
    f"""
    dead AS (
        UPDATE mesh_deliveries SET state = state
        WHERE {_ARE_LOCKED} AND message_id IN {GIVEN_IDS}
        AND {not_by_index(_IS_OVER)}
        RETURNING message_id, receiver
    ),
    seen AS MATERIALIZED (
        SELECT message_id, receiver, {not_by_index(_IS_OVER)} AS is_over FROM mesh_deliveries
        WHERE message_id IN {GIVEN_IDS}
    ),
    found AS MATERIALIZED (SELECT id, queued FROM mesh_messages WHERE {_ARE_LOCKED} AND id IN {GIVEN_IDS}),
    old AS MATERIALIZED (
        SELECT found.* FROM found LEFT JOIN seen ON seen.message_id = found.id WHERE seen.message_id IS NULL
    ),
    {_DELETED},
    settled AS (
        SELECT message_id, count(*) FILTER (WHERE is_locked) * 2 = count(*) AS is_unchanged FROM (
            SELECT message_id, is_over, false AS is_locked FROM seen UNION ALL SELECT message_id, true, true FROM dead
        ) AS either GROUP BY message_id HAVING bool_and(is_over)
    ),
    heads AS (SELECT receiver, key, 0 AS seq FROM lanes WHERE is_new)
    SELECT (SELECT count(*) FROM deleted),
        ARRAY(SELECT message_id FROM settled WHERE is_unchanged ORDER BY message_id),
        ARRAY(SELECT message_id FROM settled WHERE NOT is_unchanged ORDER BY message_id), {_HEADS}
    """,
    not_by_index(_IS_OVER),
)
"""Deletes the messages that have no delivery, and returns their number and two arrays of ids.

The first array has the messages with only dead or expired deliveries, which are now locked. The second has such
messages of which a concurrent transaction removed or redrove a delivery, so that they must be examined again.
"""


def purge(condition: str) -> dict[bool, Statement]:
    """Return the statements that delete old messages without a delivery, on one server and in a distributed database.

    They look behind a place, and return how many were deleted, how many were found, and the last of these. A message
    that was queued since the snapshot is checked again once its row is locked: `queued` is another then.
    """
    behind = "(timestamp, id) > (:timestamp, :id)"
    counts = """
        SELECT (SELECT count(*) FROM deleted), (SELECT count(*) FROM old), last.timestamp, last.id
        FROM (SELECT) AS always LEFT JOIN (
            SELECT timestamp, id FROM old ORDER BY timestamp DESC, id DESC LIMIT 1
        ) AS last ON true
    """
    # OFFSET 0 keeps the server from reading all deliveries instead of those of each message.
    one_server = f"""
        WITH old AS MATERIALIZED (
            SELECT id, timestamp, queued FROM mesh_messages AS m WHERE {condition} AND {behind}
            AND NOT EXISTS (SELECT FROM mesh_deliveries AS d WHERE d.message_id = m.id OFFSET 0)
            ORDER BY timestamp, id LIMIT :limit
        ),
        free AS MATERIALIZED (
            SELECT locked.id FROM old CROSS JOIN LATERAL (
                SELECT m.id FROM mesh_messages AS m WHERE m.id = old.id AND m.queued = old.queued
                FOR UPDATE SKIP LOCKED
            ) AS locked
        ),
        deleted AS (DELETE FROM mesh_messages WHERE id = ANY(ARRAY(SELECT id FROM free)) RETURNING id),
        {_FORGOTTEN}
        {counts}
    """
    distributed = f"""
        WITH old AS MATERIALIZED (
            SELECT id, timestamp, to_node, queued FROM mesh_messages AS m WHERE {condition} AND {behind}
            AND NOT EXISTS (
                SELECT FROM mesh_deliveries AS d WHERE d.receiver = m.to_node AND d.message_id = m.id OFFSET 0
            )
            ORDER BY timestamp, id LIMIT :limit
        ),
        deleted AS (
            DELETE FROM mesh_messages AS m USING old
            WHERE m.id = ANY(ARRAY(SELECT id FROM old))
            AND m.to_node = old.to_node AND m.id = old.id AND m.queued = old.queued RETURNING m.id
        )
        {counts}
    """
    forms = {False: one_server, True: distributed}
    return {form: Statement(sql, timestamp="bigint", id="text") for form, sql in forms.items()}


PURGE = purge("timestamp < :before")
