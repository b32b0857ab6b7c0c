"""The statements by which leases of deliveries are acknowledged, extended, given back or set aside.

Those about many are there twice, by whether they have several receivers: a distributed database takes only one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import ARRAY, BigInteger, Float, Interval

from mesh_storage.postgres.statement import Statement
from mesh_storage.statements.claiming import HAS_EXPIRED, MOMENT, NUMBERS, TEXTS, statement
from mesh_storage.statements.deliveries import FIRST_PAUSE_S, LONGEST_PAUSE_S, Delivery

_TYPES: dict[str, Any] = {"message_id": TEXTS, "token": NUMBERS}
# Since it is told that no token is negative, the planner expects one lease of any number: then it looks each up by the
# primary key, rather than compare them all with each row of a table that was small a moment ago.
_SAME = f"""
    d.receiver = {{receiver}} AND d.message_id = lease.message_id AND d.token = lease.token
    AND lease.token BETWEEN 0 AND {2**63 - 1}
"""
# So written, no index of what can be claimed fits, which would be read as a whole for each message.
_IS_HELD = f"(d.state = 'leased') IS TRUE AND d.available_at > {MOMENT}"
_HELD = f"{_SAME} AND {_IS_HELD}"
# What expires is due then at the latest, so that the next of its key follows. Citus wants the time from a SELECT.
_LATER = f"WITH later AS MATERIALIZED (SELECT {MOMENT} + :delay AS due_at)"
_DELAYED = "state = 'queued', available_at = least(d.expires_at, later.due_at)"
_LEASED = "unnest(:message_id, :token) AS lease (message_id, token)"


def _settle(sql: str, *more: str, returning: str = "d.receiver, d.message_id", **types: Any) -> dict[bool, Statement]:
    """Return a statement about `{leases}`, each with what `more` there is of it, that are `{held}`."""
    made: dict[bool, Statement] = {}
    for several in (False, True):
        names = (*(("receiver",) if several else ()), "message_id", "token", *more)
        leases = f"unnest({', '.join(f':{name}' for name in names)}) AS lease ({', '.join(names)})"
        held = _HELD.format(receiver="lease.receiver" if several else ":receiver")
        given: dict[str, Any] = {**_TYPES, **types, **({"receiver": TEXTS} if several else {})}
        made[several] = statement(f"{sql.format(leases=leases, held=held)} RETURNING {returning}", **given)
    return made


ACK = _settle("DELETE FROM mesh_deliveries AS d USING {leases} WHERE {held} AND d.key IS NULL")
"""Removes those without a key."""
NACK = _settle(
    f"""
    {_LATER} UPDATE mesh_deliveries AS d SET {_DELAYED} FROM later, {{leases}} WHERE {{held}}
    """,
    delay=Interval,
)
RETRY = _settle(
    f"""
    WITH lease AS MATERIALIZED (
        SELECT lease.*, {MOMENT} + lease.share * interval '1 second'
            * least({LONGEST_PAUSE_S}, {FIRST_PAUSE_S} * power(2.0, least(greatest(d.attempts, 1) - 1, 20))) AS due_at
        FROM mesh_deliveries AS d, {{leases}} WHERE {{held}}
    )
    UPDATE mesh_deliveries AS d SET state = 'queued', available_at = least(d.expires_at, lease.due_at)
    FROM lease WHERE {{held}}
    """,
    "share",
    share=ARRAY(Float),
)
"""Gives deliveries back for a share of the pause after as many attempts as they have had."""
PUT_BACK = _settle(
    f"""
    {_LATER} UPDATE mesh_deliveries AS d SET {_DELAYED}, attempts = lease.attempts
    FROM later, {{leases}} WHERE {{held}}
    """,
    "attempts",
    attempts=NUMBERS,
    delay=Interval,
)
"""Gives deliveries back with the numbers of attempts that they had before."""
EXTEND = _settle(
    f"""
    UPDATE mesh_deliveries AS d SET available_at = {MOMENT} + :lease FROM {{leases}} WHERE {{held}}
    """,
    returning="d.receiver, d.message_id, d.token, d.attempts, d.available_at, d.key",
    lease=Interval,
)
EXTEND_UNLOCKED = _settle(
    f"""
    WITH lease AS MATERIALIZED (
        SELECT lease.* FROM {{leases}}
        CROSS JOIN LATERAL (SELECT d.seq FROM mesh_deliveries AS d WHERE {{held}} FOR UPDATE SKIP LOCKED) AS locked
    )
    UPDATE mesh_deliveries AS d SET available_at = {MOMENT} + :lease FROM lease WHERE {{held}}
    """,
    lease=Interval,
)
"""Extends leases but those that are just being settled: nobody else gets what is locked. Citus fails to read the
rows of a join that locks, hence the subquery."""
BURY = _settle(
    f"""
    UPDATE mesh_deliveries AS d SET state = 'dead', reason = :reason, dead_at = {MOMENT}
    FROM {{leases}} WHERE {{held}}
    """
)


# One delivery after the other, by statements without arrays, which cost the client less


def _of_one(which: str = "", *, receiver: str = ":receiver") -> str:
    return f"d.receiver = {receiver} AND d.message_id = :{which}message_id AND d.token = :{which}token AND {_IS_HELD}"


def _ack_and_attempt(next_receiver: str) -> Statement:
    following = _of_one("next_", receiver=next_receiver)
    return statement(
        f"""
        WITH next AS ({_ATTEMPT} {following} RETURNING 1), acknowledged AS ({_ACK} {_of_one()} RETURNING 1)
        SELECT (SELECT count(*) FROM acknowledged), (SELECT count(*) FROM next)
        """,
        token=BigInteger,
        next_token=BigInteger,
    )


_ACK = "DELETE FROM mesh_deliveries AS d WHERE d.key IS NULL AND"
_ATTEMPT = "UPDATE mesh_deliveries AS d SET attempts = :attempts WHERE"
ACK_ONE = statement(f"{_ACK} {_of_one()}", token=BigInteger)
ATTEMPT = statement(f"{_ATTEMPT} {_of_one()}", token=BigInteger)
ACK_AND_ATTEMPT = {False: _ack_and_attempt(":receiver"), True: _ack_and_attempt(":next_receiver")}
"""Acknowledges a delivery, and counts an attempt at the following one; returns how many were held of each."""
IS_OPEN = statement(
    "SELECT state FROM mesh_deliveries WHERE receiver = :receiver AND message_id = :message_id", writes=False
)


# Keys, whose next delivery follows the one that is removed. They are read from the rows, never taken from the caller.

_REMOVED = "d.receiver, d.message_id, CASE WHEN d.state <> 'waiting' THEN d.key END, d.seq, d.token, d.expires_at"


def _remove(condition: str, leases: str = _LEASED, *, several: bool = False, **types: Any) -> Statement:
    # The lanes are locked before: whoever was sending to one has committed by the time of the next statement.
    keys = f"SELECT d.key FROM mesh_deliveries AS d, {leases} WHERE {condition}"
    lanes = f"""
        SELECT key FROM mesh_delivery_lanes WHERE receiver = :receiver AND key = ANY(ARRAY({keys}))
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
        DELETE FROM mesh_deliveries AS d USING {leases} WHERE (SELECT count(*) FROM lanes) >= 0 AND {condition}
        RETURNING {_REMOVED}
        """,
        **_TYPES,
        **types,
    )


_SAME_OF_ONE = _SAME.format(receiver=":receiver")
DROP = _remove(_SAME_OF_ONE)
"""Removes what was just claimed although its message is gone or it has expired, also if that was once too often."""
EXPIRE = statement(
    f"""
    WITH lanes AS MATERIALIZED (
        SELECT key FROM mesh_delivery_lanes WHERE receiver = :receiver
        AND key = ANY(ARRAY(SELECT d.key FROM mesh_deliveries AS d, {_LEASED} WHERE {_SAME_OF_ONE}))
        FOR UPDATE SKIP LOCKED
    ), free AS MATERIALIZED (
        SELECT lease.* FROM mesh_deliveries AS d, {_LEASED}
        WHERE {_SAME_OF_ONE} AND {HAS_EXPIRED} IS TRUE AND (d.key IS NULL OR d.key IN (SELECT key FROM lanes))
        FOR UPDATE OF d SKIP LOCKED
    )
    DELETE FROM mesh_deliveries AS d USING free AS lease WHERE {_SAME_OF_ONE} RETURNING {_REMOVED}
    """,
    **_TYPES,
)
"""Waits for nobody: a claim locks a delivery before its lane, so the two would wait for each other."""
DROP_DEAD = _remove(f"{_SAME_OF_ONE} AND d.state = 'dead'")
ACK_ANY = {
    False: _remove(_HELD.format(receiver=":receiver")),
    True: _remove(
        _HELD.format(receiver="lease.receiver"),
        "unnest(:receiver, :message_id, :token) AS lease (receiver, message_id, token)",
        several=True,
        receiver=TEXTS,
    ),
}
"""Removes those with a key as well."""


def _abandoned(condition: str) -> Statement:
    return statement(
        f"""
        SELECT d.receiver, d.message_id, d.token FROM mesh_deliveries AS d
        WHERE d.state = 'dead' AND d.key IS NOT NULL AND NOT EXISTS (SELECT FROM mesh_messages AS m WHERE {condition})
        LIMIT :limit
        """,
        writes=False,
    )


ABANDONED = {
    False: _abandoned("m.id = d.message_id OFFSET 0"),  # or all messages might be read to find those of a few
    True: _abandoned("m.to_node = d.receiver AND m.id = d.message_id"),
}
"""Selects dead deliveries that hold their key although their message is gone, on one server and in a distributed
database."""


# Starts behind the removed first delivery of a key, since dead index entries lie before it. The next one is updated
# even if it does not wait, so that a transaction with an older snapshot gets a serialization failure, and does not keep
# the lane of an empty key.
def _advance(lanes: str, *, lane: str, following: str, **types: Any) -> Statement:
    return statement(
        f"""
        WITH lane AS MATERIALIZED (SELECT * FROM {lanes}),
        following AS MATERIALIZED (
            SELECT head.receiver, head.key, head.message_id, {MOMENT} AS moment FROM lane CROSS JOIN LATERAL (
                SELECT d.receiver, d.key, d.message_id FROM mesh_deliveries AS d
                WHERE d.receiver = {lane} AND d.key = lane.key AND d.seq > lane.seq ORDER BY d.seq LIMIT 1
            ) AS head
        ), promoted AS (
            UPDATE mesh_deliveries AS d SET
                state = CASE WHEN d.state = 'waiting' THEN 'queued' ELSE d.state END,
                available_at = CASE WHEN d.state = 'waiting' THEN greatest(d.available_at, following.moment)
                    ELSE d.available_at END
            FROM following WHERE d.receiver = {following} AND d.message_id = following.message_id
        )
        DELETE FROM mesh_delivery_lanes AS emptied USING lane
        WHERE emptied.receiver = {lane} AND emptied.key = lane.key AND NOT EXISTS (
            SELECT FROM following WHERE following.receiver = emptied.receiver AND following.key = emptied.key
        )
        """,
        key=TEXTS,
        seq=NUMBERS,
        **types,
    )


ADVANCE = {
    False: _advance("unnest(:key, :seq) AS input (key, seq)", lane=":receiver", following=":receiver"),
    True: _advance(
        "unnest(:receiver, :key, :seq) AS input (receiver, key, seq)",
        lane="lane.receiver",
        following="following.receiver",
        receiver=TEXTS,
    ),
}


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
    """Return the parameters that identify one lease."""
    return {"receiver": delivery.receiver, "message_id": delivery.message.id, "token": delivery.token}
