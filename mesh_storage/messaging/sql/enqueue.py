"""SQL statements that queue messages for their receivers."""

from __future__ import annotations

from collections.abc import Iterable

from mesh_storage.errors import InvalidInputError
from mesh_storage.messaging.sql.common import GIVEN_IDS, statement, unindexed
from mesh_storage.messaging.types import distinct_names
from mesh_storage.postgres.statement import Statement, StatementVariants
from mesh_storage.tables.sql import CLOCK_TIMESTAMP

KEY_LENGTH = 255
NO_SUCH_KEY = "42P10"
"""The SQLSTATE for an ON CONFLICT target that does not match a unique constraint of the table."""
_DUE = f"{CLOCK_TIMESTAMP} + :delay"
_TIMESTAMP = "coalesce({}, floor(extract(epoch FROM now()))::bigint)"
_NEW = f"""
    INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
    VALUES (:id, :from_node, :to_node, :content, {_TIMESTAMP.format("CAST(:timestamp AS bigint)")}, true)
    ON CONFLICT DO NOTHING RETURNING id, timestamp, created_at
"""
# A message that is sent to receivers other than its `to_node` needs a globally unique id. A distributed database has no
# unique constraint on `id` alone, so it rejects `ON CONFLICT (id)`. This error is intended, because the message and its
# deliveries could otherwise be stored in different shards.
_NEW_TO_OTHER_RECEIVERS = _NEW.replace("ON CONFLICT", "ON CONFLICT (id)")
# If two transactions queue the same message concurrently, the second waits for the row lock and then finds the message
# already queued.
_STORED = f"""
    UPDATE mesh_messages SET queued = true
    WHERE to_node = {unindexed("CAST(:to_node AS text)")} AND id = :id AND NOT queued
    RETURNING id, timestamp, created_at
"""


def _queue(
    values: str, source: str, *, expires: bool, more: str = "", due: str = _DUE, lifetime: str = ":expires"
) -> str:
    """Return the SQL that inserts deliveries.

    `values` contains the SQL expressions for the message id, the receiver, and any extra columns named in `more`.
    """
    if expires:
        more = f"{more} expires_at,"
        values = f"{values}, {CLOCK_TIMESTAMP} + {lifetime}"
    return f"""
        INSERT INTO mesh_deliveries AS d (message_id, receiver, {more} available_at)
        SELECT {values}, {due} FROM {source} {reuse_orphan(expires=expires)}
    """


def reuse_orphan(*, expires: bool) -> str:
    """Return the ON CONFLICT clause for inserting deliveries.

    Another service may have deleted an earlier message with the same id and left its delivery behind. That delivery is
    then reused for the new message and keeps its position in the queue.
    """
    return f"""
        ON CONFLICT (message_id, receiver) DO UPDATE SET
            state = CASE WHEN d.state = 'waiting' THEN d.state ELSE 'queued' END, attempts = 0,
            available_at = excluded.available_at, {"expires_at = excluded.expires_at," if expires else ""}
            reason = NULL, dead_at = NULL
    """


def _build_queue_statements(stored: str, values: str, source: str, answer: str) -> dict[bool, Statement]:
    """Return the statements that queue the messages returned by the SQL query `stored`.

    The dictionary key is True if the deliveries have an expiry time.
    """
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
    return _build_queue_statements(stored, "stored.id, input.receiver", _TO_RECEIVERS, "timestamp, created_at")


def _send_keyed(stored: str) -> dict[bool, Statement]:
    # `mesh_delivery_lanes` has one row for each receiver and ordering key that has a delivery. The row stays locked
    # until the commit, so the deliveries of a key are numbered in commit order. An existing row is updated even though
    # no value changes. A concurrent acknowledgment with an older snapshot then gets a serialization failure instead of
    # treating the ordering group as empty. Only a newly inserted row has xmax = 0.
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
    (False, True): _send(_NEW_TO_OTHER_RECEIVERS),
    (True, True): _send_keyed(_NEW_TO_OTHER_RECEIVERS),
}
"""Stores and queues a message, and returns no row if the id already exists.

The dictionary key is a pair of flags. The first flag is True if the message has an ordering key. The second flag is
True if the message has receivers other than its `to_node`.
"""
QUEUE = {False: _send(_STORED), True: _send_keyed(_STORED)}
"""Queues a message that is already stored. Returns no row if the message has been queued before."""
_NEW_MANY = f"""
    INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
    SELECT id, from_node, to_node, content, {_TIMESTAMP.format("timestamp")}, true
    FROM unnest(:id, :from_node, :to_node, :content, :timestamp) AS input (id, from_node, to_node, content, timestamp)
    ON CONFLICT DO NOTHING RETURNING id, to_node
"""
SEND_MANY = _build_queue_statements(
    _NEW_MANY,
    values="stored.id, stored.to_node",
    source="stored JOIN unnest(:id, :position) AS input (id, position) ON input.id = stored.id ORDER BY input.position",
    answer="count(*)",
)
# A process that started before `distribute` runs this statement on Citus, which would write the updated rows in binary
# format and read them as text. An `aclitem` has no binary format, so that column makes Citus use text for both.
QUEUE_MANY = _build_queue_statements(
    f"""
    UPDATE mesh_messages AS m SET queued = true FROM unnest(:id, :to_node, :position) AS input (id, to_node, position)
    WHERE m.id IN {GIVEN_IDS} AND m.to_node = {unindexed("input.to_node")} AND m.id = input.id AND NOT m.queued
    RETURNING m.id, m.to_node, input.position, CAST(NULL AS aclitem) AS as_text
    """,
    values="id, to_node",
    source="stored ORDER BY position",
    answer="count(*)",
)


def _send_each(*, keyed: bool) -> Statement:
    # `sent` is a FULL JOIN, which PostgreSQL cannot execute as a nested loop. The planner does not know the lengths of
    # the arrays, and a nested loop would take quadratic time.
    ctes = f"""
        stored AS ({_NEW_MANY}, timestamp, created_at),
        sent AS MATERIALIZED (
            SELECT stored.id, to_node, delay, expires, key, position FROM stored
            FULL JOIN unnest(:id, :delay, :expires, :key, :position) AS input (id, delay, expires, key, position)
            ON input.id = stored.id
        )
    """
    due = f"{CLOCK_TIMESTAMP} + coalesce(delay, '0')"
    new = "sent WHERE id IS NOT NULL"
    if not keyed:
        queued = _queue("id, to_node", f"{new} ORDER BY position", expires=True, due=due, lifetime="expires")
        return statement(f"WITH {ctes}, queued AS ({queued}) SELECT id, timestamp, created_at FROM stored")
    queued = _queue(
        "id, to_node, sent.key, CASE WHEN lanes.is_new THEN 'queued' ELSE 'waiting' END",
        "sent JOIN lanes ON lanes.receiver = to_node AND lanes.key = sent.key ORDER BY position",
        expires=True,
        more="key, state,",
        due=due,
        lifetime="expires",
    )
    return statement(
        f"""
        WITH {ctes}, lanes AS (
            INSERT INTO mesh_delivery_lanes (receiver, key)
            SELECT to_node, key FROM {new} ORDER BY to_node COLLATE "C", key COLLATE "C"
            ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key RETURNING receiver, key, xmax = 0 AS is_new
        ),
        queued AS ({queued} RETURNING d.message_id, d.key)
        SELECT id, timestamp, created_at, queued.key FROM stored FULL JOIN queued ON queued.message_id = stored.id
        """
    )


SEND_EACH = _send_each(keyed=False)
"""Stores and queues messages, each with a separate delay and expiry time, and returns a row for each new message."""
SEND_EACH_KEYED = _send_each(keyed=True)
"""Like `SEND_EACH`, for messages with ordering keys.

Each ordering group may occur only once, and each row ends with the ordering key of the stored delivery.
"""


def _enqueue(oldest: str, stored: str) -> Statement:
    queued = _queue("id, to_node", "stored ORDER BY timestamp, id", expires=False, due=CLOCK_TIMESTAMP)
    ctes = f"found AS MATERIALIZED ({oldest}), stored AS ({stored}), queued AS ({queued})"
    return statement(f"WITH {ctes} SELECT count(*) FROM stored")


_UNQUEUED = """
    SELECT id, to_node FROM mesh_messages WHERE timestamp >= :since AND NOT queued ORDER BY timestamp, id LIMIT :limit
"""
ENQUEUE = StatementVariants(
    single_server=_enqueue(
        f"{_UNQUEUED} FOR UPDATE SKIP LOCKED",
        """
        UPDATE mesh_messages SET queued = true WHERE id = ANY(ARRAY(SELECT id FROM found))
        RETURNING id, to_node, timestamp
        """,
    ),
    distributed=_enqueue(
        _UNQUEUED,
        """
        UPDATE mesh_messages AS m SET queued = true FROM found
        WHERE m.id = ANY(ARRAY(SELECT id FROM found))
        AND m.to_node = found.to_node AND m.id = found.id AND NOT m.queued
        RETURNING m.id, m.to_node, m.timestamp
        """,
    ),
)
"""Queues stored messages that have never been queued. The distributed variant waits for locked messages instead
of skipping them."""


def receivers_of(receivers: Iterable[str] | None, to_node: str) -> list[str]:
    names = [to_node] if receivers is None else distinct_names("receivers", receivers)
    if not names:
        raise InvalidInputError(
            "receivers must contain at least one name, or be None to use the message's to_node", field="receivers"
        )
    return names
