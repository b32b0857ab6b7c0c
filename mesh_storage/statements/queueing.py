"""The statements that queue messages for their receivers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from sqlalchemy import ARRAY, Interval, LargeBinary

from mesh_storage.errors import InvalidInputError
from mesh_storage.postgres.statement import Statement
from mesh_storage.statements import checks
from mesh_storage.statements.claiming import DISTRIBUTED, GIVEN_IDS, MOMENT, NUMBERS, TEXTS, statement
from mesh_storage.statements.deliveries import check_receiver

KEY_LENGTH = 255
NO_SUCH_KEY = "42P10"
"""The SQLSTATE of a conflict target that is no key of the table."""
_TIMESTAMP = "coalesce({}, floor(extract(epoch FROM now()))::bigint)"
_NEW = f"""
    INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
    VALUES (:id, :from_node, :to_node, :content, {_TIMESTAMP.format("CAST(:timestamp AS bigint)")}, true)
    ON CONFLICT DO NOTHING RETURNING id, timestamp, created_at
"""
# A message that goes to others than its `to_node` needs an id that is unique among all of them: a distributed database,
# where it is not, refuses this conflict target, rather than keep deliveries apart from their message.
_NEW_TO_OTHERS = _NEW.replace("ON CONFLICT", "ON CONFLICT (id)")
# Of two that queue the same message at once, one waits for the other here and then finds it queued.
_STORED = """
    UPDATE mesh_messages SET queued = true
    WHERE to_node = CAST(:to_node AS text) COLLATE "POSIX" AND id = :id AND NOT queued
    RETURNING id, timestamp, created_at
"""
# Another service may have deleted an earlier message with this id, and nobody has noticed yet: then its delivery
# becomes that of the new one, in its old place.
_REPLACE_ORPHAN = """
    ON CONFLICT (message_id, receiver) DO UPDATE SET
        state = CASE WHEN d.state = 'waiting' THEN d.state ELSE 'queued' END, attempts = 0,
        available_at = excluded.available_at, reason = NULL, dead_at = NULL
"""


def _queueing(sql: str, **types: Any) -> dict[bool, Statement]:
    """Return a statement that queues, by whether the deliveries expire."""
    due = f"{MOMENT} + :delay"
    expiring = sql.replace(", available_at)", ", expires_at, available_at)").replace(due, f"{MOMENT} + :expires, {due}")
    expiring = expiring.replace("reason = NULL", "expires_at = excluded.expires_at, reason = NULL")
    return {False: statement(sql, **types), True: statement(expiring, expires=Interval, **types)}


def _send(stored: str) -> dict[bool, Statement]:
    return _queueing(
        f"""
        WITH stored AS ({stored}),
        queued AS (
            INSERT INTO mesh_deliveries AS d (message_id, receiver, available_at)
            SELECT stored.id, input.receiver, {MOMENT} + :delay
            FROM stored CROSS JOIN unnest(:receivers) AS input (receiver) {_REPLACE_ORPHAN}
        )
        SELECT timestamp, created_at FROM stored
        """,
        receivers=TEXTS,
        delay=Interval,
    )


def _send_keyed(stored: str) -> dict[bool, Statement]:
    # A lane is there for as long as its key has a delivery, and is locked until the commit, so the numbers that the
    # deliveries of a key get are in the order of their commits. One that is there is written all the same: so who
    # acknowledges in a snapshot from before cannot take it for empty, but has a serialization failure. Only the xmax of
    # a row that was just inserted is 0.
    return _queueing(
        f"""
        WITH stored AS ({stored}),
        lanes AS (
            INSERT INTO mesh_delivery_lanes (receiver, key)
            SELECT input.receiver, CAST(:key AS text)
            FROM stored CROSS JOIN unnest(:receivers) AS input (receiver) ORDER BY input.receiver COLLATE "C"
            ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key RETURNING receiver, xmax = 0 AS is_new
        ),
        queued AS (
            INSERT INTO mesh_deliveries AS d (message_id, receiver, key, state, available_at)
            SELECT stored.id, lanes.receiver, CAST(:key AS text),
                CASE WHEN lanes.is_new THEN 'queued' ELSE 'waiting' END, {MOMENT} + :delay
            FROM stored CROSS JOIN lanes {_REPLACE_ORPHAN} RETURNING d.key
        )
        SELECT timestamp, created_at, (SELECT bool_or(key IS DISTINCT FROM CAST(:key AS text)) FROM queued) FROM stored
        """,
        receivers=TEXTS,
        delay=Interval,
    )


SEND = {
    (False, False): _send(_NEW),
    (True, False): _send_keyed(_NEW),
    (False, True): _send(_NEW_TO_OTHERS),
    (True, True): _send_keyed(_NEW_TO_OTHERS),
}
"""Stores a message and queues it, without a key or with one, for its `to_node` or for others as well.

Returns no row if the id is taken.
"""
QUEUE = {False: _send(_STORED), True: _send_keyed(_STORED)}
"""The same for a message that is there already; returns no row if it was queued before."""
SEND_MANY = _queueing(
    f"""
    WITH stored AS (
        INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
        SELECT id, from_node, to_node, content, {_TIMESTAMP.format("timestamp")}, true
        FROM unnest(:id, :from_node, :to_node, :content, :timestamp)
            AS input (id, from_node, to_node, content, timestamp)
        ON CONFLICT DO NOTHING RETURNING id, to_node
    ),
    queued AS (
        INSERT INTO mesh_deliveries AS d (message_id, receiver, available_at)
        SELECT stored.id, stored.to_node, {MOMENT} + :delay
        FROM stored JOIN unnest(:id, :position) AS input (id, position) ON input.id = stored.id
        ORDER BY input.position {_REPLACE_ORPHAN}
    )
    SELECT count(*) FROM stored
    """,
    id=TEXTS,
    from_node=TEXTS,
    to_node=TEXTS,
    content=ARRAY(LargeBinary),
    timestamp=NUMBERS,
    position=NUMBERS,
    delay=Interval,
)
QUEUE_MANY = _queueing(
    f"""
    WITH stored AS (
        UPDATE mesh_messages AS m SET queued = true
        FROM unnest(:id, :to_node, :position) AS input (id, to_node, position)
        WHERE m.id IN {GIVEN_IDS} AND m.to_node = input.to_node COLLATE "POSIX" AND m.id = input.id AND NOT m.queued
        RETURNING m.id, m.to_node, input.position
    ),
    queued AS (
        INSERT INTO mesh_deliveries AS d (message_id, receiver, available_at)
        SELECT id, to_node, {MOMENT} + :delay FROM stored ORDER BY position {_REPLACE_ORPHAN}
    )
    SELECT count(*) FROM stored
    """,
    id=TEXTS,
    to_node=TEXTS,
    position=NUMBERS,
    delay=Interval,
)
IS_DISTRIBUTED = statement(DISTRIBUTED, writes=False)
"""Returns whether an id is unique for each receiver only, as in a distributed database.

Citus locks no rows of several receivers, so it takes no SKIP LOCKED there.
"""


def _enqueue(found: str, stored: str) -> Statement:
    return statement(
        f"""
        WITH found AS MATERIALIZED ({found}),
        stored AS ({stored}),
        queued AS (
            INSERT INTO mesh_deliveries AS d (message_id, receiver, available_at)
            SELECT id, to_node, {MOMENT} FROM stored ORDER BY timestamp, id {_REPLACE_ORPHAN}
        )
        SELECT count(*) FROM stored
        """
    )


_UNQUEUED = """
    SELECT id, to_node FROM mesh_messages WHERE timestamp >= :since AND NOT queued ORDER BY timestamp, id LIMIT :limit
"""
ENQUEUE = {
    False: _enqueue(
        f"{_UNQUEUED} FOR UPDATE SKIP LOCKED",
        """
        UPDATE mesh_messages SET queued = true WHERE id = ANY(ARRAY(SELECT id FROM found))
        RETURNING id, to_node, timestamp
        """,
    ),
    True: _enqueue(
        _UNQUEUED,
        """
        UPDATE mesh_messages AS m SET queued = true FROM found
        WHERE m.id = ANY(ARRAY(SELECT id FROM found))
        AND m.to_node = found.to_node AND m.id = found.id AND NOT m.queued
        RETURNING m.id, m.to_node, m.timestamp
        """,
    ),
}
"""Queues what never was, on one server and in a distributed database, where it waits for who has locked a message."""


def check_receivers(receivers: Iterable[str] | None, to_node: str) -> list[str]:
    """Return the receivers of a message, each once.

    Raises:
        InvalidInputError: There is none, or one is invalid; names the field.
    """
    if receivers is None:
        return [to_node]
    found = {check_receiver("receivers", each) for each in checks.many("receivers", receivers)}
    if not found:
        raise InvalidInputError("receivers must be at least one name; None means the to_node", field="receivers")
    return sorted(found)
