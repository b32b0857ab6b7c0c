"""SQL statements that list, count and redrive unacknowledged deliveries, and functions that parse their rows."""

from functools import cache
from typing import get_args

from mesh_storage._features.queue.sql.claim import (
    DELIVERY,
    DELIVERY_COLUMNS,
    HAS_EXPIRED,
    MESSAGE_COLUMNS,
    MESSAGES,
    message_exists,
    read_delivery,
)
from mesh_storage._features.queue.sql.common import find_message, is_delivery, is_listed, statement
from mesh_storage._features.queue.types import Backlog, Delivery, State
from mesh_storage._mapping import validation
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._mapping.validation import INT64_MAX, INT64_MIN
from mesh_storage._postgres.statement import Plan, Row, Statement
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.tables import STATE_OF_LISTS

_HAS_MESSAGE = f"AND {message_exists('d', is_single_server=True)}"
"""With `omits_orphans`, a listing leaves out the deliveries of deleted messages. Citus does not support that."""
# A listing for all receivers does not join the messages, because Citus cannot look them up for the rows of a subquery.
_NO_MESSAGE = ", ".join(["NULL"] * len(MESSAGES.names))
_JOINED = f"LEFT JOIN LATERAL ({find_message(MESSAGE_COLUMNS, 'd.message_id', ':receiver')}) AS m ON true"
_IS_DUE = "d.available_at <= statement_timestamp()"
_FEW = ":limit + 20"
"""Sorting about one page of deliveries costs no more than returning it."""
_NEAR = "10 * :limit + 100"
"""A walk in send order is abandoned if fewer than about one delivery in ten matches."""
_STORED: dict[State | None, tuple[tuple[str, ...], str]] = {
    None: (("'queued'", "'leased'", "'waiting'", "'dead'"), "true"),
    "due": (("'queued'", "'leased'"), _IS_DUE),
    "delayed": (("'queued'",), f"NOT {_IS_DUE}"),
    "leased": (("'leased'",), f"NOT {_IS_DUE}"),
    "waiting": (("'waiting'",), "true"),
    "dead": (("'dead'",), "true"),
}
"""Maps each public delivery state to its stored states, and to a condition on the due time."""


def _select_part(state: State | None, stored: str, also: str, *, of_one: bool, newest_first: bool) -> str:
    """Return the query for the next page of the deliveries that have one stored state."""
    _, by_time = _STORED[state]
    comparison, order = ("<", "DESC") if newest_first else (">", "ASC")
    in_state = is_listed(stored) if of_one else f"{STATE_OF_LISTS} = {stored}"
    is_next = f"d.seq {comparison} :seq"
    is_wanted = f"{by_time} AND {HAS_EXPIRED} IS NOT TRUE {also}"
    rows = f"SELECT d.* FROM mesh_deliveries AS d WHERE {in_state} AND {is_next}"
    in_order = f"ORDER BY d.receiver {order}, d.seq {order}" if of_one else f"ORDER BY d.seq {order}"
    if not of_one or stored != "'queued'" or state is None:
        return f"{rows} AND {is_wanted} {in_order} LIMIT :limit"
    # One index has a receiver's due or delayed deliveries, and another has the send order. They are sorted if there
    # are few, or if they turn out to be rare in the send order.
    timed = f"""
        SELECT d.* FROM mesh_deliveries AS d WHERE receiver = :receiver AND state IN ('queued', 'leased') AND {by_time}
        ORDER BY available_at, seq
    """
    return f"""
        WITH timed AS MATERIALIZED (SELECT count(*) < {_FEW} AS are_few FROM ({timed} LIMIT {_FEW}) AS d),
        near AS MATERIALIZED (
            SELECT * FROM ({rows} {in_order} LIMIT {_NEAR}) AS d
            WHERE NOT (SELECT are_few FROM timed) AND {is_wanted} LIMIT :limit
        ), choice AS MATERIALIZED (
            SELECT CASE WHEN are_few THEN true WHEN (SELECT count(*) FROM near) = :limit THEN false
                ELSE (SELECT seq FROM ({rows} {in_order} LIMIT 1 OFFSET {_NEAR}) AS d) IS NOT NULL
            END AS sorts FROM timed
        )
        SELECT * FROM near WHERE NOT (SELECT sorts FROM choice) UNION ALL (
            SELECT * FROM ({timed} OFFSET 0) AS d
            WHERE (SELECT sorts FROM choice) AND state = 'queued' AND {is_next} AND {is_wanted}
            ORDER BY d.seq {order} LIMIT :limit
        )
    """


@cache
def list_open(state: State | None, *, of_one: bool, newest_first: bool, omits_orphans: bool) -> Statement:
    """Return the query for a page of the unacknowledged deliveries of one receiver, or of all receivers."""
    stored_states, _ = _STORED[state]
    order = "DESC" if newest_first else "ASC"
    also = _HAS_MESSAGE if omits_orphans else ""
    parts = " UNION ALL ".join(
        f"({_select_part(state, stored, also, of_one=of_one, newest_first=newest_first)})" for stored in stored_states
    )
    return statement(
        f"""
        SELECT {DELIVERY_COLUMNS}, {MESSAGE_COLUMNS if of_one else _NO_MESSAGE}, {_IS_DUE}
        FROM (SELECT * FROM ({parts}) AS d ORDER BY d.seq {order} LIMIT :limit) AS d {_JOINED if of_one else ""}
        ORDER BY d.seq {order}
        """,
        # No index has the due or the delayed deliveries of all receivers in send order. Only statistics can tell
        # whether they are few enough to sort, or common enough to find among the others.
        plan=Plan.FREE if state in ("due", "delayed") and not of_one else Plan.PAGE,
    )


def check_listing(state: State | None, *, newest_first: bool) -> int:
    """Validate the arguments of a listing, and return the sequence number after which it starts."""
    if state is not None and state not in get_args(State):
        raise InvalidInputError(f"state must be None or one of {', '.join(get_args(State))}", field="state")
    return INT64_MAX if validation.flag("newest_first", newest_first) else INT64_MIN


def _redrive(condition: str) -> Statement:
    # If the UPDATE read the clock itself, Citus would split the statement, and then misread the locked rows.
    # A dead letter that was withdrawn or has expired keeps its expiry time. It therefore ends as `expired`, and no
    # longer blocks its ordering key.
    return statement(
        f"""
        WITH dead AS MATERIALIZED (
            SELECT locked.*, {CLOCK_TIMESTAMP} AS moment FROM (
                SELECT * FROM (SELECT message_id FROM mesh_deliveries WHERE receiver = :receiver AND {condition}) AS d
                ORDER BY message_id COLLATE "C"
            ) AS found CROSS JOIN LATERAL (
                SELECT message_id FROM mesh_deliveries AS d
                WHERE {is_delivery("found", "state = 'dead'", many_receivers=False)} FOR UPDATE
            ) AS locked
        ), redriven AS (
            UPDATE mesh_deliveries AS d
            SET state = 'queued', attempts = 0, reason = NULL, dead_at = NULL, available_at = dead.moment
            FROM dead WHERE {is_delivery("dead", many_receivers=False)}
            RETURNING d.expires_at <= d.available_at AS has_expired
        )
        SELECT count(*) FROM redriven WHERE has_expired IS NOT TRUE
        """
    )


REDRIVE_ALL = _redrive("state = 'dead' ORDER BY seq")
REDRIVE = _redrive("message_id = ANY(:id)")


@cache
def list_dead(*, of_one: bool, omits_orphans: bool) -> Statement:
    """Return the query for a page of the dead-lettered deliveries of one receiver, or of all receivers."""
    if of_one:
        source = f"{MESSAGE_COLUMNS} FROM mesh_deliveries AS d {_JOINED}"
        page = "d.receiver = :receiver AND d.seq > :seq ORDER BY d.seq"
    else:
        source = f"{_NO_MESSAGE} FROM mesh_deliveries AS d"
        page = "(d.receiver, d.seq) > (:receiver, :seq) ORDER BY d.receiver, d.seq"
    also = _HAS_MESSAGE if omits_orphans else ""
    return statement(
        f"SELECT {DELIVERY_COLUMNS}, {source} WHERE d.state = 'dead' {also} AND {page} LIMIT :limit", plan=Plan.PAGE
    )


def _backlog(*, of_one: bool) -> Statement:
    whose = "receiver = :receiver" if of_one else "true"
    is_live = f"{HAS_EXPIRED} IS NOT TRUE"

    def scan(predicate: str, order: str) -> str:
        in_order = f"ORDER BY {order}" if of_one else ""
        return f"(SELECT * FROM mesh_deliveries WHERE {whose} AND {predicate} {in_order}) AS d"

    keyed = scan("key IS NOT NULL", "key, seq")
    # The query has one CTE for each index that it reads. The current time comes from a CTE instead of a subquery,
    # because Citus does not push a subquery down to the workers if the query has aggregates. The CTE `freed` counts the
    # deliveries that are blocked only by an expired delivery. Those deliveries count as due, because the next claim
    # removes the expired delivery and can then return them.
    return statement(
        f"""
        WITH clock AS MATERIALIZED (SELECT clock_timestamp() AS moment),
        active AS MATERIALIZED (
            SELECT count(*) FILTER (WHERE available_at <= moment) AS due,
                count(*) FILTER (WHERE state = 'leased' AND available_at > moment) AS leased,
                count(*) FILTER (WHERE state = 'queued' AND available_at > moment) AS delayed,
                min(available_at) FILTER (WHERE available_at <= moment) AS oldest
            FROM {scan("state IN ('queued', 'leased')", "available_at")}, clock WHERE {is_live}
        ),
        waiting AS MATERIALIZED (
            SELECT count(*) AS number FROM {keyed} WHERE {is_live} AND state = 'waiting'
        ),
        freed AS MATERIALIZED (
            SELECT count(*) AS number, min(greatest(d.expires_at, next.due_at)) AS oldest
            FROM {keyed} CROSS JOIN LATERAL (
                SELECT available_at AS due_at FROM mesh_deliveries
                WHERE {whose} AND {is_live} AND receiver = d.receiver AND key = d.key AND seq > d.seq
                ORDER BY seq LIMIT 1
            ) AS next
            WHERE {HAS_EXPIRED} AND state <> 'waiting' AND next.due_at <= statement_timestamp()
        ),
        dead AS MATERIALIZED (SELECT count(*) AS number FROM {scan("state = 'dead'", "seq")}),
        held AS MATERIALIZED (
            SELECT seq, key FROM {keyed}, clock WHERE {is_live}
            AND (state = 'dead' OR state = 'queued' AND attempts > 0 AND available_at > moment)
            ORDER BY seq LIMIT 1000
        )
        SELECT active.due + freed.number, active.leased, active.delayed,
            clock.moment - least(active.oldest, freed.oldest), waiting.number - freed.number, dead.number,
            ARRAY(SELECT key FROM held ORDER BY seq)
        FROM active, waiting, freed, dead, clock
        """,
        plan=Plan.LISTING,
    )


BACKLOG = _backlog(of_one=True)
BACKLOG_OF_ALL = _backlog(of_one=False)


def read_open(row: Row) -> Delivery:
    state = row[DELIVERY.index("state")]
    *_, is_due = row
    if state == "queued":
        state = "due" if is_due else "delayed"
    elif state == "leased" and is_due:
        state = "due"
    return read_delivery(row, state)


def read_backlog(row: Row) -> Backlog:
    due, leased, delayed, oldest, waiting, dead, held = row
    return Backlog(due, leased, delayed, waiting, dead, oldest, tuple(held))
