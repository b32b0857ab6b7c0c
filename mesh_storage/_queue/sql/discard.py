"""SQL statements that remove undeliverable deliveries without waiting for any lock.

A delivery is undeliverable if it has expired or is orphaned. A delivery is *orphaned* if another service has deleted
its message. A message that row-level security hides looks the same, so check `MAY_HIDE_MESSAGES` first.

Other transactions lock an ordering group's row in `mesh_delivery_lanes` before they lock its deliveries. A claim
already holds delivery locks when it finds an undeliverable delivery, so waiting for the ordering group's lock could
deadlock. The statements that discard them take every lock with SKIP LOCKED, and leave a blocked delivery to a later
claim or to `maintain`.

Only a single server accepts their variant for many receivers, and it always uses that one, even for one receiver.
"""

from __future__ import annotations

from functools import cache

from mesh_storage._postgres.index_access import as_filter
from mesh_storage._postgres.statement import Statement, StatementVariants
from mesh_storage._queue.sql.claim import HAS_EXPIRED, message_exists
from mesh_storage._queue.sql.common import is_delivery, is_lane, is_listed, statement
from mesh_storage._queue.sql.settle import REMOVED, is_of_lease, join_leases, lease_rows


def _discard(condition: str, *, many_receivers: bool) -> Statement:
    """Return the statement that deletes those given deliveries that match `condition` and can be locked at once.

    The statement locks the ordering group, the delivery, and the next delivery with the same ordering key.
    `settle.advance` unblocks that next delivery afterwards. Comparing `available_at` detects a delivery that was
    extended or sent again after the snapshot.
    """
    lane = f"SELECT true FROM mesh_delivery_lanes AS lane WHERE {is_lane('found', many_receivers=many_receivers)}"
    is_unchanged = "d.token = permitted.token AND d.available_at = permitted.available_at"
    # Citus 14.0.1 corrupts a row comparison with NOT IN, so the statement compares arrays.
    sql = f"""
        WITH found AS MATERIALIZED (
            SELECT d.message_id, d.receiver, d.token, d.key, d.seq, d.available_at
            FROM mesh_deliveries AS d, {join_leases(many_receivers=many_receivers)} AND {as_filter(condition)}
        ), permitted AS MATERIALIZED (
            SELECT * FROM found WHERE key IS NULL OR EXISTS ({lane} FOR UPDATE SKIP LOCKED) OR ({lane}) IS NULL
        ), free AS MATERIALIZED (
            SELECT permitted.* FROM permitted CROSS JOIN LATERAL (
                SELECT d.seq FROM mesh_deliveries AS d
                WHERE {is_delivery("permitted", is_unchanged, many_receivers=many_receivers)} FOR UPDATE SKIP LOCKED
            ) AS locked
        ), blocked AS MATERIALIZED (
            SELECT free.receiver, free.key FROM free CROSS JOIN LATERAL (
                SELECT d.message_id, d.receiver FROM mesh_deliveries AS d
                WHERE d.receiver = {"free.receiver" if many_receivers else ":receiver"} AND d.key = free.key
                AND d.seq > free.seq ORDER BY d.seq LIMIT 1
            ) AS successor
            WHERE NOT EXISTS (
                SELECT FROM mesh_deliveries AS d
                WHERE {is_delivery("successor", many_receivers=many_receivers)} FOR UPDATE SKIP LOCKED
            )
        )
        DELETE FROM mesh_deliveries AS d USING free AS lease WHERE {is_delivery("lease", many_receivers=many_receivers)}
        AND (lease.key IS NULL OR ARRAY[lease.key, lease.receiver] NOT IN (SELECT ARRAY[key, receiver] FROM blocked))
        RETURNING {REMOVED}
    """
    return statement(sql)


@cache
def discard_expired(*, many_receivers: bool) -> Statement:
    return _discard(HAS_EXPIRED, many_receivers=many_receivers)


@cache
def discard_orphaned(*, many_receivers: bool) -> Statement:
    return _discard(f"NOT {message_exists('d', is_single_server=many_receivers)}", many_receivers=many_receivers)


@cache
def release_orphaned(*, many_receivers: bool) -> Statement:
    """Return the statement that undoes the claim of deliveries that have no visible message and were not deleted.

    `:state` is their previous state, and `:counted` is the number that the claim added to their attempts.
    """
    sql = f"""
        WITH lease AS MATERIALIZED (
            SELECT lease.* FROM {lease_rows("at", many_receivers=many_receivers)} CROSS JOIN LATERAL (
                SELECT d.seq FROM mesh_deliveries AS d
                WHERE {is_of_lease(many_receivers=many_receivers)} AND {as_filter("d.state IN ('leased', 'dead')")}
                FOR UPDATE SKIP LOCKED
            ) AS locked
        )
        UPDATE mesh_deliveries AS d SET state = :state, available_at = lease.at, reason = NULL, dead_at = NULL,
            attempts = d.attempts - CASE WHEN d.state = 'dead' THEN 0 ELSE :counted END
        FROM lease WHERE {is_of_lease(many_receivers=many_receivers)} RETURNING d.message_id
    """
    return statement(sql)


@cache
def find_orphaned(*, many_receivers: bool) -> Statement:
    """Return the query for the orphans among the first `:limit` due or waiting deliveries of the receivers."""
    states = "(VALUES ('leased'), ('queued'), ('waiting')) AS wanted (stored)"
    receivers = "unnest(:receiver) AS name, " if many_receivers else ""
    is_unclaimed = (
        f"{is_listed('stored', 'name' if many_receivers else ':receiver')} AND available_at <= statement_timestamp()"
    )
    sql = f"""
        SELECT d.receiver, d.message_id, d.token FROM (
            SELECT first.* FROM {receivers}{states}, LATERAL (
                SELECT receiver, message_id, token FROM mesh_deliveries WHERE {is_unclaimed}
                ORDER BY receiver, seq LIMIT :limit
            ) AS first LIMIT :limit
        ) AS d WHERE NOT {message_exists("d", is_single_server=many_receivers)}
    """
    return statement(sql)


MAY_HIDE_MESSAGES = statement("SELECT row_security_active(CAST('mesh_messages' AS regclass))")
"""Selects whether policies apply to the current role. As a separate statement, it runs on the Citus coordinator."""


def _find_abandoned(has_message: str) -> Statement:
    return statement(
        f"""
        SELECT d.receiver, d.message_id, d.token, d.seq, d.key IS NOT NULL AND NOT {has_message}
        FROM mesh_deliveries AS d WHERE d.state = 'dead' AND (d.receiver, d.seq) > (:receiver, :seq)
        ORDER BY d.receiver, d.seq LIMIT :limit
        """,
    )


FIND_ABANDONED = StatementVariants(
    single_server=_find_abandoned(message_exists("d", is_single_server=True)),
    distributed=_find_abandoned(
        "EXISTS (SELECT FROM mesh_messages AS m WHERE m.to_node = d.receiver AND m.id = d.message_id)"
    ),
)
"""Selects the next dead-lettered deliveries, and whether each is an orphan that blocks its ordering key."""
