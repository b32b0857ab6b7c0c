"""SQL statements that list, count and redrive unacknowledged deliveries, and functions that parse their rows."""

from __future__ import annotations

from typing import TypeAlias, get_args

from mesh_storage.errors import InvalidInputError
from mesh_storage.messaging.sql.claim import (
    DELIVERY,
    DELIVERY_COLUMNS,
    HAS_EXPIRED,
    MESSAGE_COLUMNS,
    MESSAGES,
    message_exists,
    read_delivery,
)
from mesh_storage.messaging.sql.common import GIVEN_IDS, LOCK_IN_ORDER, not_by_index, statement, unindexed
from mesh_storage.messaging.types import Backlog, Delivery, State
from mesh_storage.models.delivery_tables import STATE_OF_LISTS
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.tables import validation
from mesh_storage.tables.sql import CLOCK_TIMESTAMP
from mesh_storage.tables.validation import INT64_MAX, INT64_MIN

Listed: TypeAlias = dict[bool, Statement]
"""A dict with two versions of a SQL statement that lists deliveries.

The statement under the key True omits deliveries whose message was deleted. A distributed database supports only the
statement under the key False.
"""

_WITH_MESSAGE = {False: "", True: f"AND {message_exists('d', several=True)}"}
_JOIN = "LEFT JOIN mesh_messages AS m ON m.to_node = {} AND m.id = d.message_id"
_JOINED = _JOIN.format(unindexed("d.receiver"))
# Citus sends a statement to one shard only if each table is filtered by the parameter itself.
_JOINED_OF_ONE = _JOIN.format(unindexed("CAST(:receiver AS text)"))
_IS_DUE = "d.available_at <= statement_timestamp()"
_QUEUED, _LEASED, _WAITING, _DEAD = (
    f"{STATE_OF_LISTS} = '{state}'" for state in ("queued", "leased", "waiting", "dead")
)
_STORED: dict[State | None, tuple[str, ...]] = {
    None: (_QUEUED, _LEASED, _WAITING, _DEAD),
    "due": (f"{_QUEUED} AND {_IS_DUE}", f"{_LEASED} AND {_IS_DUE}"),
    "delayed": (f"{_QUEUED} AND NOT {_IS_DUE}",),
    "leased": (f"{_LEASED} AND NOT {_IS_DUE}",),
    "waiting": (_WAITING,),
    "dead": (_DEAD,),
}
"""Maps each public delivery state to the SQL conditions that select deliveries in that state."""


# Each branch of the UNION either reads rows in index order or is expected to return few rows. The conditions use
# statement_timestamp(), because the planner cannot estimate row counts from its statistics with clock_timestamp(). A
# listing for all receivers does not join the messages, because Citus cannot join a distributed table to a subquery with
# a LIMIT.
def _open(stored: tuple[str, ...], also: str, *, of_one: bool, newest_first: bool) -> Statement:
    receiver = "d.receiver = :receiver AND " if of_one else ""
    comparison, order = _ORDER[newest_first]
    parts = " UNION ALL ".join(
        f"""(
            SELECT d.* FROM mesh_deliveries AS d WHERE {receiver}d.{condition} AND d.seq {comparison} :seq
            AND {HAS_EXPIRED} IS NOT TRUE {also}
            ORDER BY d.seq {order} LIMIT :limit
        )"""
        for condition in stored
    )
    messages = f"{MESSAGE_COLUMNS}, {_IS_DUE} FROM ({parts}) AS d {_JOINED_OF_ONE}"
    without_messages = f"{', '.join(['NULL'] * len(MESSAGES.names))}, {_IS_DUE} FROM ({parts}) AS d"
    return statement(
        f"SELECT {DELIVERY_COLUMNS}, {messages if of_one else without_messages} ORDER BY d.seq {order} LIMIT :limit"
    )


_ORDER = {False: (">", "ASC"), True: ("<", "DESC")}
_OPEN = {
    (state, of_one, newest_first): {
        skips: _open(stored, also, of_one=of_one, newest_first=newest_first) for skips, also in _WITH_MESSAGE.items()
    }
    for state, stored in _STORED.items()
    for of_one in (False, True)
    for newest_first in (False, True)
}


def listing(state: State | None, *, of_one: bool, newest_first: bool) -> tuple[int, Listed]:
    """Return the initial sequence number and the statements for a listing of unacknowledged deliveries."""
    if state is not None and state not in get_args(State):
        raise InvalidInputError(f"state must be None or one of {', '.join(get_args(State))}", field="state")
    newest_first = validation.flag("newest_first", newest_first)
    return INT64_MAX if newest_first else INT64_MIN, _OPEN[state, of_one, newest_first]


def _redrive(condition: str) -> Statement:
    # If the UPDATE read the clock itself, Citus would split the statement, and then misread the locked rows.
    return statement(
        f"""
        WITH dead AS MATERIALIZED (
            SELECT message_id, {CLOCK_TIMESTAMP} AS moment FROM mesh_deliveries
            WHERE receiver = :receiver AND {condition} {LOCK_IN_ORDER}
        ), redriven AS (
            UPDATE mesh_deliveries
            SET state = 'queued', attempts = 0, reason = NULL, dead_at = NULL,
                available_at = (SELECT moment FROM dead LIMIT 1)
            WHERE receiver = :receiver AND message_id = ANY(ARRAY(SELECT message_id FROM dead)) RETURNING 1
        )
        SELECT count(*) FROM redriven
        """
    )


REDRIVE_ALL = _redrive("state = 'dead'")
REDRIVE = _redrive(f"""{not_by_index("state = 'dead'")} AND message_id IN {GIVEN_IDS}""")


def _dead(join: str, rest: str) -> Listed:
    select = f"SELECT {DELIVERY_COLUMNS}, {MESSAGE_COLUMNS} FROM mesh_deliveries AS d {join} WHERE d.state = 'dead'"
    return {skips: statement(f"{select} {also} AND {rest} LIMIT :limit") for skips, also in _WITH_MESSAGE.items()}


DEAD = _dead(_JOINED_OF_ONE, "d.receiver = :receiver AND d.seq > :seq ORDER BY d.seq")
DEAD_OF_ALL = _dead(_JOINED, "(d.receiver, d.seq) > (:receiver, :seq) ORDER BY d.receiver, d.seq")


def _backlog(whose: str) -> Statement:
    condition = f"{whose} AND {HAS_EXPIRED} IS NOT TRUE"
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
            FROM mesh_deliveries, clock WHERE {condition} AND state IN ('queued', 'leased')
        ),
        waiting AS MATERIALIZED (
            SELECT count(*) AS number FROM mesh_deliveries WHERE {condition} AND key IS NOT NULL AND state = 'waiting'
        ),
        freed AS MATERIALIZED (
            SELECT count(*) AS number, min(greatest(head.expires_at, next.due_at)) AS oldest
            FROM mesh_deliveries AS head CROSS JOIN LATERAL (
                SELECT available_at AS due_at FROM mesh_deliveries
                WHERE {condition} AND receiver = head.receiver AND key = head.key AND seq > head.seq
                ORDER BY seq LIMIT 1
            ) AS next
            WHERE {whose} AND {HAS_EXPIRED} AND {not_by_index("state <> 'waiting' AND key IS NOT NULL")}
            AND next.due_at <= statement_timestamp()
        ),
        dead AS MATERIALIZED (SELECT count(*) AS number FROM mesh_deliveries WHERE {whose} AND state = 'dead'),
        held AS MATERIALIZED (
            SELECT seq, key FROM mesh_deliveries, clock WHERE {condition} AND key IS NOT NULL
            AND (state = 'dead' OR state = 'queued' AND attempts > 0 AND available_at > moment)
            ORDER BY seq LIMIT 1000
        )
        SELECT active.due + freed.number, active.leased, active.delayed,
            clock.moment - least(active.oldest, freed.oldest), waiting.number - freed.number, dead.number,
            ARRAY(SELECT key FROM held ORDER BY seq)
        FROM active, waiting, freed, dead, clock
        """,
    )


BACKLOG = _backlog("receiver = :receiver")
BACKLOG_OF_ALL = _backlog("true")


def read_open(row: Row) -> Delivery:
    state = row[DELIVERY.index("state")]
    is_due = row[-1]
    if state == "queued":
        state = "due" if is_due else "delayed"
    elif state == "leased" and is_due:
        state = "due"
    return read_delivery(row, state)


def place(row: Row) -> tuple[str, int]:
    """Return a row's receiver and sequence number, which form the sort key for dead-lettered deliveries."""
    return row[0], row[len(DELIVERY) - 1]


def read_backlog(row: Row) -> Backlog:
    due, leased, delayed, oldest, waiting, dead, held = row
    return Backlog(due, leased, delayed, waiting, dead, oldest, tuple(held))
