"""The statements by which leases of deliveries are acknowledged, extended, given back or set aside.

Those about many have two forms, since a distributed database takes only one receiver, and a single server settles
those of a fleet in one statement. A *lane* is a key of one receiver, its *head* the delivery that does not wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from mesh_storage.messaging.sql.common import LANES_ARE_LOCKED, expecting_one, not_by_index, statement
from mesh_storage.messaging.types import Delivery
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.tables.sql import CLOCK_TIMESTAMP

ByReceivers: TypeAlias = dict[bool, Statement]
"""The two forms of a statement, by whether it is about several receivers."""

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 1, 300
"""Between the first two attempts, and at most."""
_IS_HELD = f"""{not_by_index("d.state = 'leased'")} AND d.available_at > {CLOCK_TIMESTAMP}"""
# What expires is due then at the latest, so that the next of its key follows. Citus wants the time from a SELECT.
_DELAY = f"""
    WITH later AS MATERIALIZED (SELECT {CLOCK_TIMESTAMP} + :delay AS due_at)
    UPDATE mesh_deliveries AS d SET state = 'queued', available_at = least(d.expires_at, later.due_at)
"""
_EXTEND = f"UPDATE mesh_deliveries AS d SET available_at = {CLOCK_TIMESTAMP} + :lease"


def _rows(alias: str, *names: str) -> str:
    """Return the SQL of rows whose columns are given as arrays."""
    return f"unnest({', '.join(f':{name}' for name in names)}) AS {alias} ({', '.join(names)})"


def lease_rows(*more: str, several: bool = False) -> str:
    """Return the SQL of the rows `lease`, which identify claims by array parameters."""
    return _rows("lease", *(["receiver"] if several else []), "message_id", "token", *more)


def is_of_lease(*, several: bool = False) -> str:
    """Return the condition that a delivery `d` is that of a `lease`, whether or not this is over."""
    return f"""
        d.receiver = {"lease.receiver" if several else ":receiver"} AND d.message_id = lease.message_id
        AND d.token = lease.token AND {expecting_one("lease.token", 0)}
    """


def _settle(sql: str, *more: str, returning: str = "d.receiver, d.message_id") -> ByReceivers:
    """Return a statement about `{leases}`, each with what `more` there is of it, that are `{held}`."""

    def form(*, several: bool) -> Statement:
        leases, held = lease_rows(*more, several=several), f"{is_of_lease(several=several)} AND {_IS_HELD}"
        return statement(f"{sql.format(leases=leases, held=held)} RETURNING {returning}")

    return {several: form(several=several) for several in (False, True)}


ACK = _settle("DELETE FROM mesh_deliveries AS d USING {leases} WHERE {held} AND d.key IS NULL")
"""Removes those without a key."""
NACK = _settle(f"{_DELAY} FROM later, {{leases}} WHERE {{held}}")
RETRY = _settle(
    f"""
    WITH lease AS MATERIALIZED (
        SELECT lease.*, {CLOCK_TIMESTAMP} + lease.share * interval '1 second'
            * least({_LONGEST_PAUSE_S}, {_FIRST_PAUSE_S} * power(2.0, least(greatest(d.attempts, 1) - 1, 20))) AS due_at
        FROM mesh_deliveries AS d, {{leases}} WHERE {{held}}
    )
    UPDATE mesh_deliveries AS d SET state = 'queued', available_at = least(d.expires_at, lease.due_at)
    FROM lease WHERE {{held}}
    """,
    "share",
)
"""Gives deliveries back for a share of the pause after as many attempts as they have had."""
PUT_BACK = _settle(f"{_DELAY}, attempts = lease.attempts FROM later, {{leases}} WHERE {{held}}", "attempts")
"""Gives deliveries back with the numbers of attempts that they had before."""
EXTEND = _settle(
    f"{_EXTEND} FROM {{leases}} WHERE {{held}}",
    returning="d.receiver, d.message_id, d.token, d.attempts, d.available_at, d.key",
)
EXTEND_UNLOCKED = _settle(
    f"""
    WITH lease AS MATERIALIZED (
        SELECT lease.* FROM {{leases}}
        CROSS JOIN LATERAL (SELECT d.seq FROM mesh_deliveries AS d WHERE {{held}} FOR UPDATE SKIP LOCKED) AS locked
    )
    {_EXTEND} FROM lease WHERE {{held}}
    """,
)
"""Extends leases but those that are just being settled: nobody else gets what is locked. Citus fails to read the
rows of a join that locks, hence the subquery."""
BURY = _settle(
    f"""
    UPDATE mesh_deliveries AS d SET state = 'dead', reason = :reason, dead_at = {CLOCK_TIMESTAMP}
    FROM {{leases}} WHERE {{held}}
    """
)


# One delivery after the other, by statements without arrays, which cost the client less


def _of_one(which: str = "", *, receiver: str = ":receiver") -> str:
    return f"d.receiver = {receiver} AND d.message_id = :{which}message_id AND d.token = :{which}token AND {_IS_HELD}"


def _ack_and_attempt(*, several: bool, next_first: bool) -> Statement:
    following = _of_one("next_", receiver=":next_receiver" if several else ":receiver")
    counts = ["(SELECT count(*) FROM acknowledged)", "(SELECT count(*) FROM next)"]
    return statement(
        f"""
        WITH next AS ({_ATTEMPT} {following} RETURNING 1), acknowledged AS ({_ACK} {_of_one()} RETURNING 1)
        SELECT {", ".join(reversed(counts) if next_first else counts)}
        """,
    )


_ACK = "DELETE FROM mesh_deliveries AS d WHERE d.key IS NULL AND"
_ATTEMPT = "UPDATE mesh_deliveries AS d SET attempts = :attempts WHERE"
ACK_ONE = statement(f"{_ACK} {_of_one()}")
ATTEMPT = statement(f"{_ATTEMPT} {_of_one()}")
ACK_AND_ATTEMPT = {
    (several, next_first): _ack_and_attempt(several=several, next_first=next_first)
    for several in (False, True)
    for next_first in (False, True)
}
"""Acknowledges a delivery, and counts an attempt at the following one; returns how many were held of each.

The server locks the two rows in the order of the returned counts. With `next_first`, the following delivery is first.
"""
IS_OPEN = statement("SELECT state FROM mesh_deliveries WHERE receiver = :receiver AND message_id = :message_id")


# Keys, whose next delivery follows the one that is removed. They are read from the rows, never taken from the caller.

REMOVED = "d.receiver, d.message_id, CASE WHEN d.state <> 'waiting' THEN d.key END, d.seq, d.token, d.expires_at"


def _ack_any(*, several: bool) -> Statement:
    """Return the statement that removes leased deliveries, with or without an ordering key."""
    # The lanes are locked before: whoever was sending to one has committed by the time of the next statement.
    leases, condition = lease_rows(several=several), f"{is_of_lease(several=several)} AND {_IS_HELD}"
    lanes = f"""
        SELECT key FROM mesh_delivery_lanes WHERE receiver = :receiver
        AND key = ANY(ARRAY(SELECT d.key FROM mesh_deliveries AS d, {leases} WHERE {condition}))
        ORDER BY key COLLATE "C" FOR UPDATE
    """
    if several:
        lanes = f"""
            SELECT locked.key FROM (
                SELECT d.receiver, d.key FROM mesh_deliveries AS d, {leases} WHERE {condition} AND d.key IS NOT NULL
                GROUP BY d.receiver, d.key ORDER BY d.receiver COLLATE "C", d.key COLLATE "C"
            ) AS held CROSS JOIN LATERAL (
                SELECT key FROM mesh_delivery_lanes AS lane
                WHERE lane.receiver = held.receiver AND lane.key = held.key FOR UPDATE
            ) AS locked
        """
    return statement(
        f"""
        WITH lanes AS MATERIALIZED ({lanes})
        DELETE FROM mesh_deliveries AS d USING {leases} WHERE {LANES_ARE_LOCKED} AND {condition}
        RETURNING {REMOVED}
        """,
    )


ACK_ANY = {several: _ack_any(several=several) for several in (False, True)}
"""Removes those with a key as well."""


# Starts behind the removed first delivery of a key, since dead index entries lie before it. The next one is updated
# even if it does not wait, so that a transaction with an older snapshot gets a serialization failure, and does not keep
# the lane of an empty key.
def _advance(*, several: bool) -> Statement:
    names = ["receiver", "key", "seq"] if several else ["key", "seq"]
    lane, following = ("lane.receiver", "following.receiver") if several else (":receiver", ":receiver")
    # `following` has a row for every lane, with a NULL `message_id` if the lane is empty. Joining two CTEs to find the
    # empty lanes would take quadratic time, because the planner expects only a few rows in each.
    return statement(
        f"""
        WITH following AS MATERIALIZED (
            SELECT lane.*, head.message_id, {CLOCK_TIMESTAMP} AS moment FROM {_rows("lane", *names)} LEFT JOIN LATERAL (
                SELECT d.message_id FROM mesh_deliveries AS d
                WHERE d.receiver = {lane} AND d.key = lane.key AND d.seq > lane.seq ORDER BY d.seq LIMIT 1
            ) AS head ON true WHERE {expecting_one("lane.seq", 0)}
        ), promoted AS (
            UPDATE mesh_deliveries AS d SET
                state = CASE WHEN d.state = 'waiting' THEN 'queued' ELSE d.state END,
                available_at = CASE WHEN d.state = 'waiting' THEN greatest(d.available_at, following.moment)
                    ELSE d.available_at END
            FROM following WHERE d.receiver = {following} AND d.message_id = following.message_id
        )
        DELETE FROM mesh_delivery_lanes AS emptied USING following
        WHERE emptied.receiver = {following} AND emptied.key = following.key AND following.message_id IS NULL
        """,
    )


ADVANCE = {several: _advance(several=several) for several in (False, True)}


def of_several(deliveries: Sequence[Delivery]) -> bool:
    """Return whether deliveries, which are in the order of receivers, are for several."""
    return deliveries[0].receiver != deliveries[-1].receiver


def leases(deliveries: Sequence[Delivery]) -> dict[str, object]:
    """Return the parameters that identify leases, which are in the order of receivers."""
    return {
        "receiver": [each.receiver for each in deliveries] if of_several(deliveries) else deliveries[0].receiver,
        "message_id": [each.message.id for each in deliveries],
        "token": [each.token for each in deliveries],
    }


def lease(delivery: Delivery) -> dict[str, object]:
    return {"receiver": delivery.receiver, "message_id": delivery.message.id, "token": delivery.token}


def claim_arrays(claims: Sequence[Row]) -> dict[str, object]:
    """Return the array parameters for rows of a receiver, a message id, a token and, optionally, a time."""
    return dict(zip(("receiver", "message_id", "token", "at"), map(list, zip(*claims, strict=True)), strict=False))


def heads(removed: Sequence[Row]) -> list[tuple[str, str, int]]:
    """Return the receivers, keys and numbers of those removed deliveries that were the heads of their lanes."""
    return [(receiver, key, seq) for receiver, _, key, seq, *_ in removed if key is not None]
