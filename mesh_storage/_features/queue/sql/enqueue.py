"""SQL statements that queue messages for their receivers. `_build_send` is the template of all of them."""

from collections.abc import Iterable
from functools import cache
from hashlib import sha256

from mesh_storage._features.queue.sql.common import find_message, find_messages, statement
from mesh_storage._features.queue.sql.store import CHECKS, GIVEN_MESSAGES, STORED, insert_messages
from mesh_storage._features.queue.types import distinct_names
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._postgres.query_plans import as_filter, in_shard
from mesh_storage._postgres.statement import InsertTemplate, Statement, StatementVariants
from mesh_storage.errors import InvalidInputError

KEY_LENGTH = 255
NO_SUCH_KEY = "42P10"
"""The SQLSTATE for an ON CONFLICT target that does not match a unique constraint of the table."""

# `mesh_delivery_lanes` has one row for each receiver and ordering key that has a delivery. The row stays locked until
# the commit, so the deliveries of a key are numbered in commit order. An existing row is updated even though no value
# changes. A concurrent acknowledgment with an older snapshot then gets a serialization failure instead of treating the
# ordering group as empty. Only a newly inserted row has xmax = 0.
LOCK_LANES = InsertTemplate(
    "INSERT INTO mesh_delivery_lanes (receiver, key)",
    ":receiver, CAST(:key AS text)",
    "ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key RETURNING receiver, key, xmax = 0 AS is_new",
)


def insert_deliveries(clock: str, *, returning: str = "", is_numbered: bool = False) -> InsertTemplate:
    """Return the INSERT of deliveries. If `is_numbered`, their sequence numbers are given instead of generated.

    Another service may have deleted an earlier message with the same id and left its delivery behind. That delivery is
    then reused for the new message and keeps its position in the queue.
    """
    columns = f"message_id, receiver, key, state, available_at, expires_at{', seq' if is_numbered else ''}"
    return InsertTemplate(
        f"INSERT INTO mesh_deliveries AS d ({columns})",
        f"""
        :id, :receiver, CAST(:key AS text), CASE WHEN :is_first THEN 'queued' ELSE 'waiting' END,
        {clock} + CAST(:delay AS interval), {clock} + CAST(:expires AS interval){", :seq" if is_numbered else ""}
        """,
        f"""
        ON CONFLICT (message_id, receiver) DO UPDATE SET
            state = CASE WHEN d.state = 'waiting' THEN d.state ELSE 'queued' END, attempts = 0,
            available_at = excluded.available_at, expires_at = coalesce(excluded.expires_at, d.expires_at),
            reason = NULL, dead_at = NULL
        {returning}
        """,
    )


def _build_send(ctes: str, source: str, answer: str, *, lanes: str | None = None, **values: str) -> Statement:
    """Return a statement that queues the messages that it has just stored or marked as queued.

    Args:
        ctes: The CTEs that write the messages.
        source: A FROM clause with one row per delivery, in send order. With `lanes`, it joins the CTE of that name.
        answer: The final query.
        lanes: For messages with ordering keys, the form of `LOCK_LANES` that locks their groups.
        **values: The SQL expressions for the parameters of `insert_deliveries`.
    """
    values = {"id": "stored.id", "receiver": "to_node", "key": "NULL", "is_first": "true"} | values
    returning = ""
    if lanes is not None:
        ctes = f"{ctes}, lanes AS ({lanes})"
        values |= {"receiver": "lanes.receiver", "key": "lanes.key", "is_first": "lanes.is_new"}
        returning = "RETURNING d.message_id, d.key, d.seq, d.state"
    insert = insert_deliveries(CLOCK_TIMESTAMP, returning=returning, is_numbered="seq" in values)
    return statement(f"WITH {ctes}, queued AS ({insert.render_select(source, **values)}) {answer}", numbers="bigint[]")


# For one message, `send_each` takes 1.3 times as long as this form.
def _send_one(stored: str, *, keyed: bool) -> Statement:
    ctes = f"stored AS ({stored})"
    source = "stored CROSS JOIN unnest(:receivers) AS input (receiver)"
    if not keyed:
        return _build_send(ctes, source, "SELECT timestamp, created_at FROM stored", receiver="receiver")
    has_other_key = "SELECT bool_or(key IS DISTINCT FROM CAST(:key AS text)) FROM queued"
    return _build_send(
        ctes,
        "stored CROSS JOIN lanes",
        f"SELECT timestamp, created_at, ({has_other_key}) FROM stored",
        lanes=LOCK_LANES.render_select(f'{source} ORDER BY receiver COLLATE "C"', "receiver"),
    )


@cache
def send(*, keyed: bool, to_others: bool) -> Statement:
    """Return the statement that stores and queues a message. It returns no row if the id already exists.

    With `keyed`, the message has an ordering key. With `to_others`, it has receivers other than its `to_node`.
    """
    insert = insert_messages(queued=True, to_others=to_others)
    return _send_one(insert.render_one(), keyed=keyed)


# If two transactions queue the same message concurrently, the second waits for the row lock and then finds the message
# already queued.
_MARK_QUEUED = f"""
    UPDATE mesh_messages SET queued = true
    WHERE ctid = ({find_message("ctid", ":id", ":to_node")}) AND {in_shard("to_node", ":to_node")} AND NOT queued
    RETURNING {STORED}
"""


@cache
def send_stored(*, keyed: bool) -> Statement:
    """Return the statement that queues a stored message. It returns no row if the message has been queued before."""
    return _send_one(_MARK_QUEUED, keyed=keyed)


MAY_RECORD_RECEIVERS = statement("SELECT has_column_privilege('mesh_messages', 'mesh_receivers_digest', 'UPDATE')")
"""Revision 0041 grants this privilege, but `mesh-storage roles` of the previous release revokes it again."""
RECORD_RECEIVERS = statement(
    f"""
    UPDATE mesh_messages SET mesh_receivers_digest = :receivers_digest WHERE ctid = ({find_message("ctid", ":id")})
    """
)
"""Follows `send_stored` for receivers other than the message's `to_node`."""
KNOWN_RECEIVERS = statement(
    """
    SELECT message_id, receiver FROM mesh_deliveries WHERE message_id = ANY(:id)
    UNION ALL SELECT message_id, receiver FROM mesh_outcomes WHERE message_id = ANY(:id)
    """
)
"""Selects the receivers that still have a delivery or a result. A send without a digest has no other record."""


_STORE_MANY = f"stored AS ({insert_messages(queued=True).render_select(GIVEN_MESSAGES, *CHECKS)})"
_COUNT = "SELECT count(*) FROM stored"
# `send_each` returns a row per message, which costs the client 1.5 times the CPU for 1,000 messages.
SEND_MANY = _build_send(
    _STORE_MANY,
    "stored JOIN unnest(:id, :position) AS input (id, position) ON input.id = stored.id ORDER BY position",
    _COUNT,
)
"""Stores and queues messages that have the same delay and expiry time, and counts the new ones."""
# The positions are added by grouping, because the planner could join two lists of unknown lengths in quadratic time.
QUEUE_MANY = _build_send(
    f"""
    found AS MATERIALIZED ({find_messages("ctid AS place")}), marked AS (
        UPDATE mesh_messages SET queued = true WHERE ctid = ANY(ARRAY(SELECT place FROM found)) AND NOT queued
        AND {as_filter("(id, to_node) IN (SELECT * FROM unnest(:id, :to_node))")}
        RETURNING id, to_node
    ), stored AS (
        SELECT id, min(to_node) AS to_node, min(position) AS position FROM (
            SELECT id, to_node, CAST(NULL AS bigint) AS position FROM marked
            UNION ALL SELECT id, NULL, position FROM unnest(:id, :position) AS input (id, position)
        ) AS either GROUP BY id HAVING count(to_node) > 0
    )
    """,
    "stored ORDER BY position",
    _COUNT,
)


@cache
def send_each(*, keyed: bool, is_numbered: bool = False) -> Statement:
    """Return the statement that sends messages with separate options, and returns a row for each new message.

    With `keyed`, each ordering group may occur only once. A row then ends with the stored delivery's key and, if that
    delivery has to wait, its sequence number. With `is_numbered`, `:numbers` has a sequence number for each position.
    """
    # `sent` is a FULL JOIN, which PostgreSQL cannot execute as a nested loop. The planner does not know the lengths of
    # the arrays, and a nested loop would take quadratic time.
    ctes = f"""
        {_STORE_MANY}, sent AS MATERIALIZED (
            SELECT stored.id, to_node, delay, expires, key, position FROM stored
            FULL JOIN unnest(:id, :delay, :expires, :key, :position) AS input (id, delay, expires, key, position)
            ON input.id = stored.id
        )
    """
    values = {"id": "id", "delay": "coalesce(delay, '0')", "expires": "expires"}
    if is_numbered:
        values["seq"] = "(:numbers)[position + 1]"
    new = "sent WHERE id IS NOT NULL"
    if not keyed:
        return _build_send(ctes, f"{new} ORDER BY position", "SELECT id, timestamp, created_at FROM stored", **values)
    return _build_send(
        ctes,
        "sent JOIN lanes ON lanes.receiver = to_node AND lanes.key = sent.key ORDER BY position",
        """
        SELECT id, timestamp, created_at, key, CASE WHEN state = 'waiting' THEN seq END
        FROM stored FULL JOIN queued ON queued.message_id = stored.id
        """,
        lanes=LOCK_LANES.render_select(
            f'{new} ORDER BY to_node COLLATE "C", key COLLATE "C"', "key", receiver="to_node"
        ),
        **values,
    )


OVERTAKEN = statement(
    """
    SELECT sent.seq FROM unnest(:receiver, :key, :seq) AS sent (receiver, key, seq) CROSS JOIN LATERAL (
        SELECT FROM mesh_deliveries WHERE receiver = sent.receiver AND key = sent.key AND seq > sent.seq
        ORDER BY seq LIMIT 1
    ) AS earlier
    """
)
"""Selects the given sequence numbers that are not the highest in their ordering groups.

It is a separate statement, because it needs a snapshot from after the groups were locked.
"""


def _enqueue(oldest: str, stored: str) -> Statement:
    ctes = f"found AS MATERIALIZED ({oldest}), stored AS ({stored})"
    return _build_send(ctes, "stored ORDER BY timestamp, id", _COUNT, delay="'0'", expires="NULL")


_UNQUEUED = "FROM mesh_messages WHERE timestamp >= :since AND NOT queued ORDER BY timestamp, id LIMIT :limit"
ENQUEUE = StatementVariants(
    single_server=_enqueue(
        f"SELECT ctid AS place {_UNQUEUED} FOR UPDATE SKIP LOCKED",
        """
        UPDATE mesh_messages SET queued = true WHERE ctid = ANY(ARRAY(SELECT place FROM found))
        RETURNING id, to_node, timestamp
        """,
    ),
    distributed=_enqueue(
        f"SELECT id, to_node {_UNQUEUED}",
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


def digest_receivers(receivers: list[str], to_node: str) -> bytes:
    """Return the value of `mesh_receivers_digest` for the result of `receivers_of`. A name cannot contain NUL."""
    return b"" if receivers == [to_node] else sha256("\0".join(receivers).encode()).digest()


def receivers_of(receivers: Iterable[str] | None, to_node: str) -> list[str]:
    names = [to_node] if receivers is None else distinct_names("receivers", receivers)
    if not names:
        raise InvalidInputError(
            "receivers must contain at least one name, or be None to use the message's to_node", field="receivers"
        )
    return names
