"""SQL statements that remove undeliverable deliveries without waiting for any lock.

A delivery is undeliverable if it has expired or is orphaned. A delivery is *orphaned* if another service has deleted
its message. A message that row-level security hides looks the same, so check `MAY_HIDE_MESSAGES` first.

Other transactions lock an ordering group's row in `mesh_delivery_lanes` before they lock its deliveries. A claim
already holds delivery locks when it finds an undeliverable delivery, so waiting for the ordering group's lock could
deadlock. These statements therefore take every lock with SKIP LOCKED, and leave a blocked delivery to a later claim or
to `maintain`.

Each dictionary holds two variants of a statement. The True variant is for a single server and takes an array of
receivers. The False variant is for a distributed database and takes one receiver.
"""

from __future__ import annotations

from collections.abc import Callable

from mesh_storage.messaging.sql.claim import HAS_EXPIRED, first_of_each, message_exists
from mesh_storage.messaging.sql.common import not_by_index, statement, unindexed
from mesh_storage.messaging.sql.settle import REMOVED, is_of_lease, lease_rows
from mesh_storage.models.delivery_tables import STATE_OF_LISTS
from mesh_storage.postgres.statement import Statement, StatementVariants


def _both_forms(build: Callable[..., str]) -> dict[bool, Statement]:
    return {several: statement(build(several=several)) for several in (False, True)}


def _discard(condition: str, *, several: bool) -> str:
    """Return the SQL that deletes the given deliveries if they match `condition` and can be locked without waiting.

    The statement locks the ordering group, the delivery, and the next delivery with the same ordering key.
    `settle.ADVANCE` unblocks that next delivery afterwards. Comparing `available_at` detects a delivery that was
    extended or sent again after the snapshot.

    After a vacuum of an empty queue, the planner expects one row however large the table grows. All indexes and join
    orders then seem equally cheap, and a join on the primary key may take quadratic time. Each delivery is therefore
    found by a row comparison, which only the primary key supports, and from then on by its `ctid`.
    """

    def receiver(alias: str) -> str:
        return f"{alias}.receiver" if several else ":receiver"

    in_shard = "" if several else f"AND d.receiver = {unindexed('CAST(:receiver AS text)')}"
    lane = f"SELECT FROM mesh_delivery_lanes WHERE receiver = {receiver('found')} AND key = found.key"
    return f"""
        WITH found AS MATERIALIZED (
            SELECT d.place, d.receiver, d.token, d.key, d.seq, d.available_at
            FROM {lease_rows(several=several)} CROSS JOIN LATERAL (
                SELECT d.ctid AS place, message_id, receiver, token, key, seq, state, available_at, expires_at
                FROM mesh_deliveries AS d
                WHERE (d.message_id, d.receiver) >= (lease.message_id, {receiver("lease")})
                AND d.message_id <= lease.message_id {in_shard} ORDER BY d.message_id, d.receiver LIMIT 1
            ) AS d
            WHERE {is_of_lease(several=several)} AND {not_by_index(condition)}
        ), permitted AS MATERIALIZED (
            SELECT * FROM found
            WHERE key IS NULL OR EXISTS ({lane} FOR UPDATE SKIP LOCKED) OR NOT EXISTS ({lane} OFFSET 0)
        ), free AS MATERIALIZED (
            SELECT permitted.* FROM permitted CROSS JOIN LATERAL (
                SELECT d.seq FROM mesh_deliveries AS d WHERE d.ctid = permitted.place {in_shard}
                AND {not_by_index("d.token = permitted.token AND d.available_at = permitted.available_at")}
                FOR UPDATE SKIP LOCKED
            ) AS locked
        ), blocked AS MATERIALIZED (
            SELECT free.receiver, free.key FROM free CROSS JOIN LATERAL (
                SELECT d.ctid AS place FROM mesh_deliveries AS d
                WHERE d.receiver = {receiver("free")} AND d.key = free.key AND d.seq > free.seq ORDER BY d.seq LIMIT 1
            ) AS successor
            WHERE NOT EXISTS (
                SELECT FROM mesh_deliveries AS d WHERE d.ctid = successor.place {in_shard} FOR UPDATE SKIP LOCKED
            )
        )
        DELETE FROM mesh_deliveries AS d USING free AS lease
        WHERE d.ctid = lease.place {in_shard} AND {not_by_index("d.seq = lease.seq")}
        AND (lease.key IS NULL OR (lease.receiver, lease.key) NOT IN (SELECT receiver, key FROM blocked))
        RETURNING {REMOVED}
    """


def _discard_expired(*, several: bool) -> str:
    return _discard(HAS_EXPIRED, several=several)


def _discard_orphaned(*, several: bool) -> str:
    return _discard(f"NOT {message_exists('d', several=several)}", several=several)


def _release(*, several: bool) -> str:
    return f"""
        WITH lease AS MATERIALIZED (
            SELECT lease.* FROM {lease_rows("at", several=several)} CROSS JOIN LATERAL (
                SELECT d.seq FROM mesh_deliveries AS d
                WHERE {is_of_lease(several=several)} AND {not_by_index("d.state IN ('leased', 'dead')")}
                FOR UPDATE SKIP LOCKED
            ) AS locked
        )
        UPDATE mesh_deliveries AS d SET state = :state, available_at = lease.at, reason = NULL, dead_at = NULL,
            attempts = d.attempts - CASE WHEN d.state = 'dead' THEN 0 ELSE :counted END
        FROM lease WHERE {is_of_lease(several=several)} RETURNING d.message_id
    """


def _find_orphaned(*, several: bool) -> str:
    is_unclaimed = f"{STATE_OF_LISTS} IN ('queued', 'leased', 'waiting') AND available_at <= statement_timestamp()"
    return f"""
        SELECT d.receiver, d.message_id, d.token
        FROM ({first_of_each(is_unclaimed, f"{STATE_OF_LISTS}, seq", several=several)}) AS d
        WHERE NOT {message_exists("d", several=several)}
    """


DISCARD_EXPIRED = _both_forms(_discard_expired)
DISCARD_ORPHANED = _both_forms(_discard_orphaned)
RELEASE = _both_forms(_release)
"""Undoes the claim of deliveries that have no visible message and were not deleted. `state` is their previous state,
and `counted` is the number that the claim added to their attempts."""
MAY_HIDE_MESSAGES = statement("SELECT row_security_active(CAST('mesh_messages' AS regclass))")
"""Selects whether policies apply to the current role. As a separate statement, it runs on the Citus coordinator."""
FIND_ORPHANED = _both_forms(_find_orphaned)
"""Finds orphaned deliveries of the given receivers. Only the first `limit` deliveries in the state `due` or `waiting`
are examined."""


def _find_abandoned(condition: str) -> Statement:
    return statement(
        f"""
        SELECT d.receiver, d.message_id, d.token FROM mesh_deliveries AS d
        WHERE d.state = 'dead' AND d.key IS NOT NULL AND NOT EXISTS (SELECT FROM mesh_messages AS m WHERE {condition})
        LIMIT :limit
        """,
    )


FIND_ABANDONED = StatementVariants(
    # OFFSET 0 stops the planner from turning the subquery into a join, which could scan all messages.
    single_server=_find_abandoned("m.id = d.message_id OFFSET 0"),
    distributed=_find_abandoned("m.to_node = d.receiver AND m.id = d.message_id"),
)
"""Selects orphaned, dead-lettered deliveries that block their ordering key."""
