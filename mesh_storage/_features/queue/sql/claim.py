"""SQL statements that claim deliveries for a receiver, and functions that parse their rows."""

from collections.abc import Iterable
from datetime import datetime
from functools import cache
from typing import NamedTuple

from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage._features.queue.sql.common import find_message, find_messages, is_delivery, statement
from mesh_storage._features.queue.types import Delivery, State
from mesh_storage._mapping.pagination import MAX_ROWS
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP, TableStatements
from mesh_storage._postgres.query_plans import as_filter
from mesh_storage._postgres.statement import Plan, Row, Statement
from mesh_storage.models import Message
from mesh_storage.models.inspection import columns_of
from mesh_storage.models.runtime import CLAIMED_ROW
from mesh_storage.models.tables import STATE_OF_LISTS

HAS_EXPIRED = """(
    expires_at <= statement_timestamp() AND state <> 'dead'
    AND (state <> 'leased' OR available_at <= statement_timestamp())
)"""
"""SQL condition that is true if a delivery has expired and only awaits removal. The expiry comparison is NULL for a
delivery that never expires."""
MESSAGE_COLUMNS = ", ".join(f"m.{column.name}" for column in columns_of(Message))
MESSAGES = TableStatements(Message)
MESSAGES.select = Statement(find_message(MESSAGE_COLUMNS, ":key"), plan=Plan.ONE_ROW, key="text")
MESSAGES.select_many = statement(find_messages(MESSAGE_COLUMNS, ids=":key"))
DELIVERY = ("receiver", "attempts", "token", "available_at", "key", "reason", "dead_at", "state", "message_id", "seq")
_RECEIVER = DELIVERY.index("receiver")
_SEQ = DELIVERY.index("seq")
_MESSAGE_ID = DELIVERY.index("message_id")
_STATE = DELIVERY.index("state")
_BEGIN = len(DELIVERY)
_END = len(DELIVERY) + len(MESSAGES.names)
"""The start and end offsets of the message columns in a delivery row."""
DELIVERY_COLUMNS = ", ".join(f"d.{name}" for name in DELIVERY)
_CLAIMED_MESSAGE = MESSAGE_COLUMNS.replace(
    "m.content", "CASE WHEN d.state = 'leased' AND d.has_expired IS NOT TRUE THEN m.content END"
)
"""The message columns that a claim selects. The content is NULL for deliveries that are not returned to the caller."""


def message_exists(delivery: str, *, is_single_server: bool) -> str:
    """Return the SQL condition that a delivery's message exists. On Citus, it must be addressed to `:receiver`."""
    to_node = None if is_single_server else ":receiver"
    return f"(({find_message('true', f'{delivery}.message_id', to_node)}) IS NOT NULL)"


def first_of_each(condition: str, order: str, *, many_receivers: bool) -> str:
    """Return the SQL that selects each receiver's first deliveries in the given order, up to `:limit` rows in total."""
    first = f"""
        SELECT * FROM mesh_deliveries WHERE receiver = {"name" if many_receivers else ":receiver"} AND {condition}
        ORDER BY {order} LIMIT :limit
    """
    if many_receivers:
        return f"SELECT first.* FROM unnest(:receiver) AS name CROSS JOIN LATERAL ({first}) AS first LIMIT :limit"
    return first


def _is_deliverable(delivery: str = "mesh_deliveries", *, is_single_server: bool) -> str:
    """Return the condition that a delivery has not expired and still has its message."""
    has_message = message_exists(delivery, is_single_server=is_single_server)
    return f"(expires_at <= statement_timestamp()) IS NOT TRUE AND {has_message}"


# A lease token is the current time in microseconds, or the previous token plus 1 if that is larger. A delivery's token
# therefore always increases, even across a restore or a failover. All timestamps come from `due`, because Citus accepts
# only immutable functions inside CASE and greatest() in an UPDATE. An expired delivery keeps its `available_at`, so it
# gets no lease and any transaction can remove it.
def _lease_due(condition: str, returning: str, *, counted: str = "1", is_exhausted: str = "false") -> str:
    """Return the UPDATE of every claim, which leases the deliveries that the CTE `due` has locked.

    It adds `counted` to their attempts, and dead-letters a delivery instead if it `is_exhausted`.
    """
    return f"""
        UPDATE mesh_deliveries AS d SET
            state = CASE WHEN {is_exhausted} THEN 'dead' ELSE 'leased' END,
            attempts = attempts + {counted},
            token = greatest(token + 1, due.number),
            available_at = CASE WHEN expires_at <= due.moment THEN available_at ELSE due.leased_until END,
            reason = CASE WHEN {is_exhausted} THEN {_EXHAUSTED_REASON} END,
            dead_at = CASE WHEN {is_exhausted} THEN due.moment END
        FROM due WHERE {condition}
        RETURNING {DELIVERY_COLUMNS}, {returning}, due.due_at
    """


def _select_new_lease(clock: str, lease: str) -> str:
    """Return the columns of `due` from which `_lease_due` takes the times and the token."""
    return f"""
        {clock} AS moment, {clock} + {lease} AS leased_until, (extract(epoch FROM {clock}) * 1000000)::bigint AS number
    """


# The message is joined on the receiver so that the statement stays within one shard. If the receiver is not the
# message's `to_node`, the message is fetched separately by `MESSAGES_OF`.
def _claim(due: str, *, many_receivers: bool) -> Statement:
    """Return the statement that claims the deliveries locked by the CTE `due` and selects their messages."""
    message = find_message(MESSAGE_COLUMNS, "d.message_id", "d.receiver" if many_receivers else ":receiver")
    claimed = _lease_due(
        is_delivery("due", many_receivers=many_receivers),
        "d.expires_at <= due.moment AS has_expired, due.has_lapsed",
        counted="CASE WHEN attempts >= :max_attempts THEN 0 WHEN due.has_lapsed THEN :counted_again ELSE :counted END",
        is_exhausted=_IS_EXHAUSTED,
    )
    return statement(
        f"""
        WITH {due}, claimed AS ({claimed})
        SELECT {DELIVERY_COLUMNS}, {_CLAIMED_MESSAGE}, d.has_expired, d.has_lapsed, d.due_at
        FROM claimed AS d LEFT JOIN LATERAL ({message}) AS m ON true
        ORDER BY d.due_at, d.seq
        """,
        planned_by_length=many_receivers,
    )


_IS_EXHAUSTED = "attempts >= :max_attempts AND (expires_at <= due.moment) IS NOT TRUE"
_EXHAUSTED_REASON = "'not acknowledged in ' || CAST(attempts AS text) || ' claims'"
_COLUMNS = "message_id, available_at AS due_at, state = 'leased' AS has_lapsed"
_CLAIMABLE = "state IN ('queued', 'leased')"
_CLAIMABLE_OF_ALL = f"{STATE_OF_LISTS} IN ('queued', 'leased')"
"""The `_CLAIMABLE` condition, written to match the index that covers all receivers."""
_FROM_FLOOR = "(available_at, seq) >= (:floor, :floor_seq)"
"""The start of a scan. It includes `seq`, because all deliveries that one statement writes share their due time."""
_NEW_LEASE = _select_new_lease(CLOCK_TIMESTAMP, ":lease")


# Deliveries are claimed in order of due time. If another transaction has claimed a delivery since the snapshot,
# PostgreSQL rechecks the locked row and finds that it is no longer due. The inner LIMIT is a constant, because a
# parameter would make PostgreSQL replan every claim. Replanning took longer than the claim itself. The outer LIMIT
# stops the scan from locking more rows than requested.
def _claim_of_one(also: str = "") -> Statement:
    return _claim(
        f"""
        due AS MATERIALIZED (
            SELECT *, {_NEW_LEASE} FROM (
                SELECT {_COLUMNS} FROM mesh_deliveries
                WHERE receiver = :receiver AND {_CLAIMABLE}
                AND {_FROM_FLOOR} AND available_at <= {CLOCK_TIMESTAMP} {also}
                ORDER BY available_at, seq LIMIT {MAX_ROWS} FOR UPDATE SKIP LOCKED
            ) AS free LIMIT (SELECT :limit)
        )
        """,
        many_receivers=False,
    )


# For one receiver, `CLAIM_OF_MANY` takes 4 times as long.
CLAIM = _claim_of_one()
"""Leases the deliveries of one receiver that have been due the longest, and selects them with their messages."""
AHEAD = 1000
"""The number of extra due deliveries, beyond `limit`, that a claim for several receivers scans. If that scan finds too
few matches, the claim falls back to one index lookup per receiver."""
_IS_DUE = "available_at <= (SELECT now FROM clock)"
_DUE = f"{_CLAIMABLE} AND {_IS_DUE}"
_DUE_OF_ALL = f"{_CLAIMABLE_OF_ALL} AND {_IS_DUE}"


# A claim for several receivers has two steps. The first step scans the deliveries that have been due the longest,
# regardless of their receiver. The second step runs only if the first step found too few deliveries for the requested
# receivers and more deliveries are due. The second step computes a cutoff time from each receiver's earliest delivery,
# and considers all deliveries that are due by the cutoff. The first step deliberately does not look up receivers in an
# index. The row comparison on `(available_at, seq)` prevents the server from reading all due deliveries.
def _claim_of_many(also: str = "") -> Statement:
    return _claim(
        f"""
        clock AS MATERIALIZED (SELECT clock_timestamp() AS now),
        ahead AS MATERIALIZED (
            SELECT count(*) < :limit + {AHEAD} AS is_all, max(available_at) AS until,
                (array_agg(seq))[count(*)] AS until_seq
            FROM (
                SELECT available_at, seq FROM mesh_deliveries
                WHERE {_DUE_OF_ALL} AND {_FROM_FLOOR}
                ORDER BY available_at, seq LIMIT :limit + {AHEAD}
            ) AS first
        ), near AS MATERIALIZED (
            SELECT receiver, {_COLUMNS} FROM mesh_deliveries
            WHERE {_CLAIMABLE_OF_ALL} AND {_FROM_FLOOR}
            AND (available_at, seq) <= ((SELECT until FROM ahead), (SELECT until_seq FROM ahead))
            AND {as_filter("receiver = ANY (SELECT unnest(:receiver))")} {also}
            ORDER BY available_at, seq LIMIT :limit FOR UPDATE SKIP LOCKED
        ), heads AS MATERIALIZED (
            SELECT name, head.available_at FROM unnest(:receiver) AS name CROSS JOIN LATERAL (
                SELECT available_at FROM mesh_deliveries
                WHERE receiver = name AND {_DUE} AND {_FROM_FLOOR} {also}
                ORDER BY available_at, seq LIMIT 1
            ) AS head
            WHERE NOT (SELECT is_all FROM ahead) AND (SELECT count(*) FROM near) < :limit
            ORDER BY head.available_at LIMIT :limit + {AHEAD}
        ), candidates AS MATERIALIZED (
            SELECT each.* FROM heads CROSS JOIN LATERAL (
                SELECT receiver, message_id, available_at, seq FROM mesh_deliveries
                WHERE receiver = heads.name AND {_DUE} {also} AND {_FROM_FLOOR} AND available_at <= (
                    SELECT CASE WHEN count(*) < :limit + {AHEAD} THEN 'infinity' ELSE max(available_at) END FROM heads
                )
                ORDER BY available_at, seq LIMIT :limit + {AHEAD}
            ) AS each ORDER BY available_at, seq
        ), far AS MATERIALIZED (
            SELECT locked.* FROM candidates CROSS JOIN LATERAL (
                SELECT receiver, {_COLUMNS} FROM mesh_deliveries AS d
                WHERE {is_delivery("candidates", _DUE, many_receivers=True)} FOR UPDATE SKIP LOCKED
            ) AS locked LIMIT :limit
        ), due AS MATERIALIZED (
            SELECT *, {_NEW_LEASE} FROM (
                SELECT * FROM near WHERE NOT EXISTS (SELECT FROM heads) UNION ALL SELECT * FROM far
            ) AS either
        )
        """,
        many_receivers=True,
    )


CLAIM_OF_MANY = _claim_of_many()
"""The variant of `CLAIM` for several receivers, which a distributed database rejects. `near` takes their deliveries
from the oldest due ones of all receivers, whose range `ahead` measures. If there are too few, `heads` finds the first
delivery of each receiver, and `far` locks the oldest of their `candidates`."""


@cache
def claim_deliverable(*, many_receivers: bool, is_single_server: bool) -> Statement:
    """Return the claim for one receiver or many that skips expired and orphaned deliveries."""
    also = f"AND {_is_deliverable(is_single_server=is_single_server)}"
    return _claim_of_many(also) if many_receivers else _claim_of_one(also)


# For 16 callers, separate statements take 3 times as long.
@cache
def claim_each(*, on_shard: bool) -> Statement:
    """Return the statement that leases the first `count` due deliveries of each of several distinct receivers.

    If one of these deliveries is expired, orphaned, out of attempts or too large, nothing is leased for its receiver,
    whose rows then contain only its name. On a shard, a message id is unique only together with its receiver.
    """
    claimed = _lease_due(
        is_delivery("due", "due.is_plain", many_receivers=True),
        ", ".join(f"due.{column.name}" for column in MESSAGES.stored),
    )
    return statement(
        f"""
        WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now), due AS MATERIALIZED (
            SELECT wanted.receiver, first.message_id, first.available_at AS due_at, first.seq, {MESSAGE_COLUMNS},
                {_select_new_lease("(SELECT now FROM clock)", "wanted.lease")},
                bool_and((
                    first.attempts < wanted.attempts AND octet_length(m.content) <= :largest
                    AND (first.expires_at <= (SELECT now FROM clock)) IS NOT TRUE
                ) IS TRUE) OVER (PARTITION BY wanted.number) AS is_plain
            FROM unnest(:receiver, :count, :lease, :attempts) WITH ORDINALITY
                AS wanted (receiver, count, lease, attempts, number)
            CROSS JOIN LATERAL (
                SELECT message_id, available_at, seq, attempts, expires_at FROM mesh_deliveries
                WHERE receiver = wanted.receiver AND {_DUE}
                ORDER BY available_at, seq LIMIT wanted.count FOR UPDATE SKIP LOCKED
            ) AS first
            LEFT JOIN LATERAL (
                {find_message(MESSAGE_COLUMNS, "first.message_id", "wanted.receiver" if on_shard else None)}
            ) AS m ON true
        ), claimed AS ({claimed})
        SELECT * FROM claimed UNION ALL SELECT receiver{", NULL" * _END} FROM due WHERE NOT is_plain
        ORDER BY due_at, seq
        """
    )


@cache
def bury_exhausted(*, many_receivers: bool) -> Statement:
    """Return the statement that dead-letters the due deliveries that have no attempts left.

    A delivery is affected only if fewer than `wanted` claimable deliveries are queued ahead of it.
    """
    is_due = f"{_CLAIMABLE} AND available_at <= statement_timestamp()"
    is_spent = f"{is_due} AND attempts >= :max_attempts AND {_is_deliverable('d', is_single_server=many_receivers)}"
    return statement(
        f"""
        WITH ranked AS MATERIALIZED (
            SELECT receiver, message_id, attempts,
                count(*) FILTER (WHERE attempts < :max_attempts) OVER (ORDER BY available_at, seq) AS claimable_before
            FROM ({first_of_each(is_due, "available_at, seq", many_receivers=many_receivers)}) AS due
        ), spent AS MATERIALIZED (
            SELECT locked.*, {CLOCK_TIMESTAMP} AS moment FROM ranked CROSS JOIN LATERAL (
                SELECT receiver, message_id FROM mesh_deliveries AS d
                WHERE {is_delivery("ranked", is_spent, many_receivers=many_receivers)} FOR UPDATE SKIP LOCKED
            ) AS locked WHERE ranked.attempts >= :max_attempts AND ranked.claimable_before < :wanted
        )
        UPDATE mesh_deliveries AS d SET state = 'dead', reason = {_EXHAUSTED_REASON}, dead_at = spent.moment
        FROM spent WHERE {is_delivery("spent", many_receivers=many_receivers)}
        """,
    )


_FROM_ANY_FLOOR = "(available_at, seq) >= ((SELECT :floor), (SELECT :floor_seq))"
"""`_FROM_FLOOR` with values that the planner does not see."""
NEXT_DUE = statement(
    f"""
    WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS now),
    first AS MATERIALIZED (
        SELECT available_at FROM mesh_deliveries WHERE {_CLAIMABLE_OF_ALL} AND {_FROM_ANY_FLOOR}
        ORDER BY available_at, seq LIMIT 1
    )
    SELECT now, CASE WHEN first.available_at <= now THEN (
        SELECT min(one.available_at) FROM unnest(:receiver) AS name CROSS JOIN LATERAL (
            SELECT available_at FROM mesh_deliveries
            WHERE receiver = name AND {_CLAIMABLE} AND {_FROM_ANY_FLOOR}
            ORDER BY available_at, seq LIMIT 1
        ) AS one
    ) ELSE first.available_at END
    FROM clock LEFT JOIN first ON true
    """,
)
"""Returns the current time and a lower bound for the given receivers' next due time (NULL if nothing is queued)."""
DUE_BY_RECEIVER = statement(
    f"""
    SELECT receiver, count(*) FROM (
        SELECT receiver, available_at, seq FROM mesh_deliveries
        WHERE receiver = ANY(:receiver) AND {_CLAIMABLE} AND {_CLAIMABLE_OF_ALL}
        AND available_at <= statement_timestamp()
        ORDER BY available_at, seq LIMIT :limit
    ) AS due GROUP BY receiver ORDER BY min(available_at), min(seq)
    """,
    planned_by_length=True,  # Citus queries only the workers that store these receivers.
    plan=Plan.FREE,  # Either index can be the better one, depending on the backlog of other receivers.
)
"""Selects the deliveries that have been due the longest and counts them per receiver, without locking any rows."""
BEFORE = statement("SELECT clock_timestamp() - make_interval(secs => :seconds)")
"""Returns the server time minus `seconds`. A claim that found no deliveries uses this query to compute when it started.
"""
DISTRIBUTED = "SELECT indnkeyatts > 1 FROM pg_index WHERE indrelid = 'mesh_messages'::regclass AND indisprimary"
"""Selects whether message ids are unique only per receiver, which is the case in a distributed database."""
MESSAGES_OF = statement(
    f"""
    WITH key (by_receiver) AS MATERIALIZED ({DISTRIBUTED})
    SELECT key.by_receiver, m.* FROM ({find_messages(MESSAGE_COLUMNS)}) AS m CROSS JOIN key
    """,
)
"""Selects messages by id, for deliveries whose message was not found by a join. The join misses a message if the
receiver is not the message's `to_node`, or if the message was stored again after the snapshot. The first result column
is true if message ids are unique only per `to_node`."""


class Counted(NamedTuple):
    """The number that a claim adds to a delivery's attempts."""

    queued: int
    lapsed: int
    """The number for a delivery whose earlier lease has expired."""


class Claimed(NamedTuple):
    """A parsed result row of `CLAIM`."""

    delivery: Delivery
    due_at: datetime
    outcome: str
    """One of `leased`, `dead`, `expired` or `gone`. `gone` means that the message was deleted outside this library."""
    has_lapsed: bool
    """Whether an earlier lease on the delivery expired without being settled."""
    seq: int


def read_claimed(row: Row) -> Claimed:
    _, has_lapsed, due_at = row[_END:]
    outcome = "expired" if has_expired(row) else "gone" if row[_BEGIN] is None else row[_STATE]
    return Claimed(read_delivery(row), due_at, outcome, has_lapsed, row[_SEQ])


def has_expired(row: Row) -> bool:
    """Return whether a row of `CLAIM` is an expired delivery."""
    return bool(row[_END])


def read_delivery(row: Row, state: State | None = None) -> Delivery:
    """Build a `Delivery` from a row of delivery and message columns. `state` overrides the stored state."""
    receiver, attempts, token, available_at, key, reason, dead_at, stored, message_id, _ = row[:_BEGIN]
    values = (message_id, *row[_BEGIN + 1 : _END])
    message = MESSAGES.load.of_values(values)
    setattr(message, CLAIMED_ROW, values)
    shown: State = state or stored
    leased_until = available_at if shown == "leased" else None
    return Delivery(message, receiver, attempts, token, leased_until, key, reason, dead_at, shown)


def is_from_delivery(message: Message, stored: Message) -> bool:
    """Return whether a claim or a listing of deliveries has read `message` from the row that `stored` shows."""
    claimed = dict(zip(MESSAGES.names, getattr(message, CLAIMED_ROW, ()), strict=False))
    return all(claimed.get(name) == getattr(stored, name) for name in ("id", "to_node", "created_at"))


def restore_messages(deliveries: Iterable[Delivery]) -> None:
    """Undo a handler's edits in place, so that its next call gets equal deliveries with the stored messages."""
    for delivery in deliveries:
        for name, value in zip(MESSAGES.names, getattr(delivery.message, CLAIMED_ROW), strict=True):
            if vars(delivery.message).get(name) is not value:
                set_committed_value(delivery.message, name, value)


def missing_message_ids(rows: Iterable[Row]) -> list[str]:
    return sorted({row[_MESSAGE_ID] for row in rows if row[_BEGIN] is None})


def with_messages(rows: Iterable[Row], messages: Iterable[Row]) -> list[Row]:
    """Fill in the missing message columns of delivery rows from the result of `MESSAGES_OF`."""
    by_key: dict[tuple[str, str | None], Row] = {}
    for by_receiver, *message in messages:
        message_id, _, to_node, *_ = message
        by_key[message_id, to_node if by_receiver else None] = tuple(message)

    def complete(row: Row) -> Row:
        if has_message(row):
            return row
        message = by_key.get((row[_MESSAGE_ID], row[_RECEIVER])) or by_key.get((row[_MESSAGE_ID], None))
        return row if message is None else (*row[:_BEGIN], *message, *row[_END:])

    return [complete(row) for row in rows]


def read_position(row: Row) -> tuple[str, int]:
    """Return the receiver and the sequence number of a delivery row, by which listings are sorted."""
    return row[_RECEIVER], row[_SEQ]


def has_message(row: Row) -> bool:
    return row[_BEGIN] is not None
