"""SQL statements that change leased deliveries: extend, requeue, dead-letter, count attempts, and unblock groups.

Each bulk statement has two variants, because a distributed database accepts only one receiver per statement, while a
single server can settle the deliveries of many receivers together. A *lane* is an ordering group: the deliveries that
share a receiver and an ordering key. The *head* of a lane is its first delivery. All other deliveries in the lane are
in the state `waiting`.
"""

from collections.abc import Sequence
from functools import cache

from mesh_storage._features.queue.sql.common import ByReceivers, is_delivery, is_lane, statement
from mesh_storage._features.queue.types import Delivery, get_message_id
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._postgres.query_plans import as_filter
from mesh_storage._postgres.statement import Row, Statement

_MIN_BACKOFF_S = 1
_MAX_BACKOFF_S = 300
"""The initial and the maximum retry backoff, in seconds."""
IS_HELD = as_filter(f"d.state = 'leased' AND d.available_at > {CLOCK_TIMESTAMP}")
_IS_LEASED = as_filter("d.state = 'leased'")
# A delay never extends past the delivery's expiry time. Otherwise, an expired delivery would keep blocking the next
# delivery with the same key. The new due time is computed in a SELECT, as Citus requires.
_DELAY = f"""
    WITH later AS MATERIALIZED (SELECT {CLOCK_TIMESTAMP} + :delay AS due_at)
    UPDATE mesh_deliveries AS d SET state = 'queued', available_at = least(d.expires_at, later.due_at)
"""
_EXTEND = f"UPDATE mesh_deliveries AS d SET available_at = {CLOCK_TIMESTAMP} + :lease"

LOCK_BATCH_LANES = statement(
    f"""
    SELECT locked.key FROM unnest(:key) AS keyed (key) CROSS JOIN LATERAL (
        SELECT key FROM mesh_delivery_lanes AS lane WHERE {is_lane("keyed", many_receivers=False)} FOR UPDATE
    ) AS locked
    """
)
LOCK_LOCATED_BATCH = statement(
    f"""
    SELECT seq FROM mesh_deliveries
    WHERE ctid = ANY(CAST(:tid AS tid[])) AND {as_filter("token = ANY(:token)")} FOR UPDATE
    """,
    tid="text[]",
)
"""Like `LOCK_BATCH`, but without an index. At 'serializable', reading an index page conflicts with each later insertion
into
that page, so a slow handler would fail for as long as other handlers keep unblocking ordering groups."""


def ignore_expiry(settling: Statement) -> Statement:
    """Return the variant of a statement that accepts an expired lease, unless another claim has replaced its token."""
    return _replace_is_held(settling) if IS_HELD.encode() in settling.sql else settling


@cache
def _replace_is_held(settling: Statement) -> Statement:
    return settling.replace(IS_HELD, _IS_LEASED)


def unnest_rows(alias: str, *names: str) -> str:
    """Return an `unnest` expression that builds rows from one array parameter per column."""
    return f"unnest({', '.join(f':{name}' for name in names)}) AS {alias} ({', '.join(names)})"


def lease_rows(*more: str, many_receivers: bool = False) -> str:
    """Return the FROM item `lease`, which builds one row per claim from array parameters."""
    return unnest_rows("lease", *(["receiver"] if many_receivers else []), "message_id", "token", *more)


def is_of_lease(*, many_receivers: bool = False) -> str:
    """Return the condition that the delivery `d` matches the row `lease`, whether or not the lease has expired."""
    return is_delivery("lease", "d.token = lease.token", many_receivers=many_receivers)


def join_leases(*more: str, many_receivers: bool) -> str:
    """Return the FROM item `lease` and the WHERE clause that matches it to the delivery `d`."""
    return f"{lease_rows(*more, many_receivers=many_receivers)} WHERE {is_of_lease(many_receivers=many_receivers)}"


def _build_update(sql: str, *more: str, returning: str = "d.receiver, d.message_id") -> ByReceivers:
    """Build both variants of a statement from a SQL template.

    `{leases}` expands to the lease rows, including the `more` columns. `{held}` expands to the condition that the lease
    is still valid.
    """

    @cache
    def build(*, many_receivers: bool) -> Statement:
        leases = lease_rows(*more, many_receivers=many_receivers)
        held = f"{is_of_lease(many_receivers=many_receivers)} AND {IS_HELD}"
        return statement(f"{sql.format(leases=leases, held=held)} RETURNING {returning}")

    return build


nack = _build_update(f"{_DELAY} FROM later, {{leases}} WHERE {{held}}")
NACK_EACH = _build_update(
    f"""
    UPDATE mesh_deliveries AS d
    SET state = 'queued', available_at = least(d.expires_at, {CLOCK_TIMESTAMP} + lease.delay)
    FROM {{leases}} WHERE {{held}}
    """,
    "delay",
)(many_receivers=True)
"""Requeues the deliveries of batched calls, each with its own delay. A Citus coordinator cannot route it."""
retry = _build_update(
    f"""
    WITH lease AS MATERIALIZED (
        SELECT lease.*, {CLOCK_TIMESTAMP} + lease.share * interval '1 second'
            * least({_MAX_BACKOFF_S}, {_MIN_BACKOFF_S} * power(2.0, least(greatest(d.attempts, 1) - 1, 20))) AS due_at
        FROM mesh_deliveries AS d, {{leases}} WHERE {{held}}
    )
    UPDATE mesh_deliveries AS d SET state = 'queued', available_at = least(d.expires_at, lease.due_at)
    FROM lease WHERE {{held}}
    """,
    "share",
)
"""Requeues deliveries with an exponential backoff based on their attempt count. The backoff is multiplied by the jitter
factor `share`."""
put_back = _build_update(f"{_DELAY}, attempts = lease.attempts FROM later, {{leases}} WHERE {{held}}", "attempts")
"""Requeues deliveries and restores their previous attempt counts."""
extend = _build_update(
    f"{_EXTEND} FROM {{leases}} WHERE {{held}}",
    returning="d.receiver, d.message_id, d.token, d.attempts, d.available_at, d.key",
)
extend_unlocked = _build_update(
    f"""
    WITH lease AS MATERIALIZED (
        SELECT lease.* FROM {{leases}}
        CROSS JOIN LATERAL (SELECT d.seq FROM mesh_deliveries AS d WHERE {{held}} FOR UPDATE SKIP LOCKED) AS locked
    )
    {_EXTEND} FROM lease WHERE {{held}}
    """,
)
"""Extends leases, skipping deliveries that are locked because they are being settled. No other consumer can claim a
locked delivery. The lock is taken in a subquery because Citus fails to read the rows of a join with FOR UPDATE."""
bury = _build_update(
    f"""
    UPDATE mesh_deliveries AS d SET state = 'dead', reason = :reason, dead_at = {CLOCK_TIMESTAMP}
    FROM {{leases}} WHERE {{held}}
    """
)


# The following statements handle one delivery at a time. They avoid array parameters, which cost more on the client.


def match_one(which: str = "", *, receiver: str = ":receiver") -> str:
    """Return the condition that `d` is held under one lease, whose parameters have the prefix `which`."""
    return f"d.receiver = {receiver} AND d.message_id = :{which}message_id AND d.token = :{which}token AND {IS_HELD}"


SET_ATTEMPTS = "UPDATE mesh_deliveries AS d SET attempts = :attempts"
ATTEMPT = statement(f"{SET_ATTEMPTS} WHERE {match_one()}")
IS_OPEN = statement("SELECT state FROM mesh_deliveries WHERE receiver = :receiver AND message_id = :message_id")


# When a delivery with an ordering key is removed, the next delivery with that key is unblocked. Ordering keys are
# always read from the stored rows, never taken from the caller.

REMOVED = "d.receiver, d.message_id, CASE WHEN d.state <> 'waiting' THEN d.key END, d.seq, d.token, d.expires_at"


# The index scan starts after the removed delivery, to skip the index entries of deliveries that were deleted earlier.
# The next delivery of the ordering group is always updated, even if it is not in the state `waiting`. If a concurrent
# transaction with an older snapshot removes that delivery, the update makes that transaction fail with a serialization
# error. Without the error, that transaction could leave an empty ordering group behind.
@cache
def advance(*, many_receivers: bool) -> Statement:
    """Return the statement that unblocks the next delivery of each ordering group, or removes an empty group."""
    names = ["receiver", "key", "seq"] if many_receivers else ["key", "seq"]
    receiver = "lane.receiver" if many_receivers else ":receiver"
    is_next = is_delivery("following", "following.message_id IS NOT NULL", many_receivers=many_receivers)
    # The CTE `following` has a row for every ordering group, with a NULL `message_id` if the group is empty. The empty
    # groups could also be found by joining two CTEs. However, the planner expects only a few rows in each CTE, and
    # would choose a join that takes quadratic time.
    return statement(
        f"""
        WITH following AS MATERIALIZED (
            SELECT lane.*, head.message_id, {CLOCK_TIMESTAMP} AS moment
            FROM {unnest_rows("lane", *names)} LEFT JOIN LATERAL (
                SELECT d.message_id FROM mesh_deliveries AS d
                WHERE d.receiver = {receiver} AND d.key = lane.key AND d.seq > lane.seq ORDER BY d.seq LIMIT 1
            ) AS head ON true
        ), promoted AS (
            UPDATE mesh_deliveries AS d SET
                state = CASE WHEN d.state = 'waiting' THEN 'queued' ELSE d.state END,
                available_at = CASE WHEN d.state = 'waiting' THEN greatest(d.available_at, following.moment)
                    ELSE d.available_at END
            FROM following WHERE {is_next}
        )
        DELETE FROM mesh_delivery_lanes AS lane USING following
        WHERE {is_lane("following", many_receivers=many_receivers)} AND following.message_id IS NULL
        """,
    )


def has_many_receivers(deliveries: Sequence[Delivery]) -> bool:
    """Return whether the deliveries, which must be sorted by receiver, belong to more than one receiver."""
    return deliveries[0].receiver != deliveries[-1].receiver


def leases(deliveries: Sequence[Delivery]) -> dict[str, object]:
    """Return the parameters that identify the leases of the deliveries, which must be sorted by receiver."""
    return {
        "receiver": [delivery.receiver for delivery in deliveries]
        if has_many_receivers(deliveries)
        else deliveries[0].receiver,
        "message_id": [get_message_id(delivery) for delivery in deliveries],
        "token": [delivery.token for delivery in deliveries],
    }


def lease(delivery: Delivery) -> dict[str, object]:
    return {"receiver": delivery.receiver, "message_id": get_message_id(delivery), "token": delivery.token}


def claim_arrays(claims: Sequence[Row]) -> dict[str, object]:
    """Convert rows of (receiver, message id, token, optional timestamp) to array parameters."""
    return dict(zip(("receiver", "message_id", "token", "at"), map(list, zip(*claims, strict=True)), strict=False))


def heads(removed: Sequence[Row]) -> list[tuple[str, str, int]]:
    """Return (receiver, key, sequence number) for each removed delivery that was first in its ordering group."""
    return [(receiver, key, seq) for receiver, _, key, seq, *_ in removed if key is not None]


count_attempts = _build_update(
    "UPDATE mesh_deliveries AS d SET attempts = lease.attempts FROM {leases} WHERE {held}",
    "attempts",
    returning="d.message_id",
)
"""Stores the attempt counts of deliveries that were claimed without counting the attempt."""
LOCK_BATCH = statement(
    f"""
    SELECT locked.seq FROM {lease_rows()} CROSS JOIN LATERAL (
        SELECT d.seq FROM mesh_deliveries AS d WHERE {is_of_lease()} AND {_IS_LEASED} FOR UPDATE
    ) AS locked
    """
)
LOCATE_BATCH = statement(f"SELECT CAST(d.ctid AS text) FROM mesh_deliveries AS d, {join_leases(many_receivers=False)}")


@cache
def select_held(*, many_receivers: bool) -> Statement:
    """Return the query for those of the given leases that are still held."""
    return statement(
        f"""
        SELECT d.receiver, d.message_id, d.token
        FROM mesh_deliveries AS d, {join_leases(many_receivers=many_receivers)} AND {IS_HELD}
        """
    )
