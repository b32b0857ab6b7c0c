"""The statements that queue messages for their receivers."""

from __future__ import annotations

from collections.abc import Iterable

from mesh_storage.errors import InvalidInputError
from mesh_storage.messaging.sql.claim import DISTRIBUTED
from mesh_storage.messaging.sql.common import GIVEN_IDS, statement, unindexed
from mesh_storage.messaging.types import distinct_names
from mesh_storage.postgres.statement import Statement
from mesh_storage.tables.sql import CLOCK_TIMESTAMP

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
_STORED = f"""
    UPDATE mesh_messages SET queued = true
    WHERE to_node = {unindexed("CAST(:to_node AS text)")} AND id = :id AND NOT queued
    RETURNING id, timestamp, created_at
"""


def _queue(values: str, source: str, *, expires: bool, more: str = "", due: str = f"{CLOCK_TIMESTAMP} + :delay") -> str:
    """Return the SQL that inserts deliveries, whose `values` are the message's id, the receiver, and `more` columns."""
    if expires:
        more, values = f"{more} expires_at,", f"{values}, {CLOCK_TIMESTAMP} + :expires"
    # Another service may have deleted an earlier message with this id, and nobody has noticed yet: then its delivery
    # becomes that of the new one, in its old place.
    return f"""
        INSERT INTO mesh_deliveries AS d (message_id, receiver, {more} available_at)
        SELECT {values}, {due} FROM {source}
        ON CONFLICT (message_id, receiver) DO UPDATE SET
            state = CASE WHEN d.state = 'waiting' THEN d.state ELSE 'queued' END, attempts = 0,
            available_at = excluded.available_at, {"expires_at = excluded.expires_at," if expires else ""}
            reason = NULL, dead_at = NULL
    """


def _queueing(stored: str, values: str, source: str, answer: str) -> dict[bool, Statement]:
    """Return a statement that queues the messages that are `stored`, by whether the deliveries expire."""
    return {
        expires: statement(
            f"""
            WITH stored AS ({stored}), queued AS ({_queue(values, source, expires=expires)}) SELECT {answer} FROM stored
            """
        )
        for expires in (False, True)
    }


_TO_RECEIVERS = "stored CROSS JOIN unnest(:receivers) AS input (receiver)"


def _send(stored: str) -> dict[bool, Statement]:
    return _queueing(stored, "stored.id, input.receiver", _TO_RECEIVERS, "timestamp, created_at")


def _send_keyed(stored: str) -> dict[bool, Statement]:
    # A lane is there for as long as its key has a delivery, and is locked until the commit, so the numbers that the
    # deliveries of a key get are in the order of their commits. One that is there is written all the same: so who
    # acknowledges in a snapshot from before cannot take it for empty, but has a serialization failure. Only the xmax of
    # a row that was just inserted is 0.
    key = "CAST(:key AS text)"
    values = f"stored.id, lanes.receiver, {key}, CASE WHEN lanes.is_new THEN 'queued' ELSE 'waiting' END"
    return {
        expires: statement(
            f"""
            WITH stored AS ({stored}),
            lanes AS (
                INSERT INTO mesh_delivery_lanes (receiver, key)
                SELECT input.receiver, {key} FROM {_TO_RECEIVERS} ORDER BY input.receiver COLLATE "C"
                ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key RETURNING receiver, xmax = 0 AS is_new
            ),
            queued AS ({_queue(values, "stored CROSS JOIN lanes", expires=expires, more="key, state,")} RETURNING d.key)
            SELECT timestamp, created_at, (SELECT bool_or(key IS DISTINCT FROM {key}) FROM queued) FROM stored
            """
        )
        for expires in (False, True)
    }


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
    INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
    SELECT id, from_node, to_node, content, {_TIMESTAMP.format("timestamp")}, true
    FROM unnest(:id, :from_node, :to_node, :content, :timestamp) AS input (id, from_node, to_node, content, timestamp)
    ON CONFLICT DO NOTHING RETURNING id, to_node
    """,
    values="stored.id, stored.to_node",
    source="stored JOIN unnest(:id, :position) AS input (id, position) ON input.id = stored.id ORDER BY input.position",
    answer="count(*)",
)
QUEUE_MANY = _queueing(
    f"""
    UPDATE mesh_messages AS m SET queued = true FROM unnest(:id, :to_node, :position) AS input (id, to_node, position)
    WHERE m.id IN {GIVEN_IDS} AND m.to_node = {unindexed("input.to_node")} AND m.id = input.id AND NOT m.queued
    RETURNING m.id, m.to_node, input.position
    """,
    values="id, to_node",
    source="stored ORDER BY position",
    answer="count(*)",
)
IS_DISTRIBUTED = statement(DISTRIBUTED)
"""Returns whether an id is unique for each receiver only, as in a distributed database.

Citus locks no rows of several receivers, so it takes no SKIP LOCKED there.
"""


def _enqueue(oldest: str, stored: str) -> Statement:
    queued = _queue("id, to_node", "stored ORDER BY timestamp, id", expires=False, due=CLOCK_TIMESTAMP)
    ctes = f"found AS MATERIALIZED ({oldest}), stored AS ({stored}), queued AS ({queued})"
    return statement(f"WITH {ctes} SELECT count(*) FROM stored")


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


def receivers_of(receivers: Iterable[str] | None, to_node: str) -> list[str]:
    names = [to_node] if receivers is None else distinct_names("receivers", receivers)
    if not names:
        raise InvalidInputError("receivers must be at least one name; None means the to_node", field="receivers")
    return names
