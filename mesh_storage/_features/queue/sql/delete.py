"""SQL statements that delete messages and deliveries: on request, when they are undeliverable, or when they are old.

Undeliverable deliveries are removed without waiting for any lock, and old messages in steps of a bounded size.

A delivery is undeliverable if it has expired or is orphaned. A delivery is *orphaned* if another service has deleted
its message. A message that row-level security hides looks the same, so check `MAY_HIDE_MESSAGES` first.

Other transactions lock an ordering group's row in `mesh_delivery_lanes` before they lock its deliveries. A claim
already holds delivery locks when it finds an undeliverable delivery, so waiting for the ordering group's lock could
deadlock. The statements that discard them take every lock with SKIP LOCKED, and leave a blocked delivery to a later
claim or to `maintain`.

Only a single server accepts their variant for many receivers, and it always uses that one, even for one receiver.
"""

from functools import cache

from mesh_storage._features.queue.sql.claim import HAS_EXPIRED, message_exists
from mesh_storage._features.queue.sql.common import (
    LANES_ARE_LOCKED,
    LOCK_IN_ORDER,
    find_messages,
    is_delivery,
    is_lane,
    is_listed,
    lock_lanes,
    statement,
)
from mesh_storage._features.queue.sql.enqueue import LOCK_LANES
from mesh_storage._features.queue.sql.settle import REMOVED, is_of_lease, join_leases, lease_rows
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._mapping.validation import INT64_MAX
from mesh_storage._postgres.query_plans import as_filter
from mesh_storage._postgres.statement import Statement, StatementVariants
from mesh_storage.models.tables import DELIVERIES

# This upsert is used to lock the matching rows of `mesh_delivery_lanes` until the commit. A row is missing only if
# another transaction has just removed the corresponding delivery. The upsert then inserts the row, which is deleted
# again when empty ordering groups are cleaned up.
_LANES = LOCK_LANES.render_select(
    f"""
    mesh_deliveries WHERE message_id = ANY(:id) AND {as_filter("length(key) >= 0")}
    GROUP BY receiver, key ORDER BY receiver COLLATE "C", key COLLATE "C"
    """,
    "receiver",
    "key",
)
# Another transaction may queue a message after this statement has taken its snapshot. This statement cannot see the new
# deliveries, so it must not delete that message. PostgreSQL rechecks the `queued` column after it locks the row, and
# then skips the message.
_DELETED = """
    queued AS (
        DELETE FROM mesh_messages WHERE ctid = ANY(ARRAY(SELECT place FROM old WHERE queued)) AND queued RETURNING id
    ),
    others AS (
        DELETE FROM mesh_messages
        WHERE ctid = ANY(ARRAY(SELECT place FROM old WHERE NOT queued)) AND NOT queued RETURNING id
    ),
    deleted AS (SELECT id FROM queued UNION ALL SELECT id FROM others),
    forgotten AS (DELETE FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM deleted)))
"""

_ARE_LOCKED = "(SELECT count(*) FROM locks) >= 0"
"""An always-true condition that forces the server to take the locks in `_build_delete` first."""

_OLD = """
    FROM mesh_messages AS m WHERE timestamp < :before AND (timestamp, id) >= (:timestamp, :id)
    AND (:receiver IS NOT NULL OR id <> :id)
"""
_IS_YOUNG = ":result_age IS NOT NULL AND settled_at > (SELECT now() - :result_age)"
# The sender chooses the timestamp, so a device that was offline delivers messages that are already old.
_IS_NEW = "(created_at > (SELECT now() - :message_age)) IS TRUE"
# `steps` has a row for each result, or one for a message without results. A CTE is evaluated on demand, so the limit on
# these rows also ends the scan of `old`. A message is deleted in the step that finds no more of its results.
# The results of a kept message count toward that limit too, because the search for a young one may have read them all.
_PURGE_ON_SERVER = f"""
    WITH old AS MATERIALIZED (
        SELECT ctid AS place, timestamp, id, queued, {_IS_NEW} AS is_new {_OLD} ORDER BY timestamp, id LIMIT :step
    ),
    steps AS MATERIALIZED (
        SELECT free.timestamp, free.id, locked.place, CASE WHEN NOT is_kept THEN o.result_place END AS result_place,
            CASE WHEN NOT is_kept THEN o.receiver END AS receiver
        FROM (
            SELECT *, EXISTS (SELECT FROM mesh_outcomes WHERE message_id = old.id AND {_IS_YOUNG} OFFSET 0) AS is_kept
            FROM old WHERE NOT is_new
            AND (SELECT true FROM mesh_deliveries WHERE message_id = old.id ORDER BY receiver LIMIT 1) IS NULL
            LIMIT :limit
        ) AS free LEFT JOIN LATERAL (
            SELECT ctid AS place, id FROM mesh_messages WHERE ctid = free.place AND queued = free.queued AND NOT is_kept
            FOR UPDATE SKIP LOCKED
        ) AS locked ON true LEFT JOIN LATERAL (
            SELECT ctid AS result_place, receiver FROM mesh_outcomes
            WHERE message_id = CASE WHEN is_kept THEN free.id ELSE locked.id END
            AND receiver > CASE WHEN free.id = :id THEN :receiver ELSE '' END
            ORDER BY receiver LIMIT :step
        ) AS o ON true LIMIT :step
    ),
    cut AS MATERIALIZED (SELECT timestamp, id, receiver FROM steps OFFSET :step - 1),
    finished AS MATERIALIZED (
        SELECT DISTINCT timestamp, id, place FROM steps
        WHERE id IS DISTINCT FROM (SELECT id FROM cut WHERE receiver IS NOT NULL)
    ),
    deleted AS (DELETE FROM mesh_messages WHERE ctid = ANY(ARRAY(SELECT place FROM finished)) RETURNING 1),
    forgotten AS (DELETE FROM mesh_outcomes WHERE ctid = ANY(ARRAY(SELECT result_place FROM steps)))
    SELECT (SELECT count(*) FROM deleted), (SELECT count(*) FROM finished), next.* FROM (SELECT) AS always LEFT JOIN (
        SELECT * FROM cut
        UNION ALL (SELECT timestamp, id, NULL FROM finished ORDER BY timestamp, id OFFSET :limit - 1)
        UNION ALL (SELECT timestamp, id, NULL FROM old OFFSET :step - 1)
        LIMIT 1
    ) AS next ON true
"""
# Here, a message has at most one result. However, thousands of messages may have the same position, so a step that
# reaches its limit is continued at its last message, and not after it.
_PURGE_ON_SHARDS = f"""
    WITH edge AS MATERIALIZED (SELECT timestamp, id {_OLD} ORDER BY timestamp, id OFFSET :step - 1 LIMIT 1),
    old AS MATERIALIZED (
        SELECT id, timestamp, to_node, queued {_OLD} AND NOT ({_IS_NEW})
        AND timestamp <= coalesce((SELECT timestamp FROM edge), {INT64_MAX})
        AND ((timestamp, id) > ((SELECT timestamp FROM edge), (SELECT id FROM edge))) IS NOT TRUE
        AND NOT EXISTS (SELECT FROM mesh_deliveries AS d WHERE d.receiver = m.to_node AND d.message_id = m.id OFFSET 0)
        ORDER BY timestamp, id LIMIT :limit
    ),
    kept AS MATERIALIZED (
        SELECT DISTINCT message_id FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM old)) AND {_IS_YOUNG}
    ),
    deleted AS (
        DELETE FROM mesh_messages WHERE id = ANY(ARRAY(SELECT id FROM old EXCEPT SELECT message_id FROM kept))
        AND {as_filter("(id, to_node, queued) IN (SELECT id, to_node, queued FROM old)")} RETURNING id, to_node
    ),
    forgotten AS (
        DELETE FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM deleted))
        AND {as_filter("(message_id, receiver) IN (SELECT id, to_node FROM deleted)")}
    )
    SELECT (SELECT count(*) FROM deleted), (SELECT count(*) FROM old), next.* FROM (SELECT) AS always LEFT JOIN (
        (SELECT timestamp, id, (SELECT '' FROM deleted LIMIT 1) FROM old ORDER BY timestamp, id OFFSET :limit - 1)
        UNION ALL SELECT timestamp, id, NULL FROM edge LIMIT 1
    ) AS next ON true
"""


def _build_delete(sql: str, condition: str = "true") -> StatementVariants:
    """Build a statement that deletes messages, in a single-server variant and a distributed variant.

    `sql` contains the statement's CTEs and final query. Both variants first lock the ordering groups
    (`mesh_delivery_lanes`) of the given messages. The single-server variant then locks the deliveries that match
    `condition`. The distributed variant does not, because a statement cannot lock rows in several shards. It also
    identifies a message by its id, because a `ctid` is unique only within a shard.
    """
    on_shards = sql.replace(_ARE_LOCKED, LANES_ARE_LOCKED).replace("ctid", "id")
    deliveries = f"""
        SELECT FROM mesh_deliveries WHERE {LANES_ARE_LOCKED} AND message_id = ANY(:id) AND {condition}
        {LOCK_IN_ORDER}
    """
    return StatementVariants(
        single_server=statement(f"WITH lanes AS ({_LANES}), locks AS MATERIALIZED ({deliveries}), {sql}"),
        distributed=statement(f"WITH lanes AS ({_LANES}), {on_shards}"),
    )


_FOUND = find_messages("ctid AS place, id, queued", _ARE_LOCKED)
_HEADS = "array_agg(receiver), array_agg(key), array_agg(seq) FROM heads"
DELETE = _build_delete(
    f"""
    old AS MATERIALIZED ({_FOUND}),
    {_DELETED},
    cancelled AS (
        DELETE FROM mesh_deliveries
        WHERE {_ARE_LOCKED} AND message_id = ANY(ARRAY(SELECT id FROM deleted))
        RETURNING receiver, key, seq, state
    ),
    heads AS (
        SELECT receiver, key, seq FROM cancelled WHERE key IS NOT NULL AND state <> 'waiting'
        UNION ALL SELECT receiver, key, 0 FROM lanes WHERE is_new
    )
    SELECT ARRAY(SELECT CAST(id AS text) FROM deleted), {_HEADS}
    """,
)
"""Deletes messages and their deliveries. Returns the message ids and the deleted deliveries that were first in their
ordering groups."""
DELETE_OUTCOMES = statement("DELETE FROM mesh_outcomes WHERE message_id = ANY(:id)")
"""Follows `DELETE`, whose snapshot lacks the results of the acknowledgments that it waited for. It cannot replace
`forgotten`, because a policy may show a result only while its message exists."""


_APP_COLUMNS = f"to_jsonb(cancelled.*) - CAST('{{{','.join(DELIVERIES.columns.keys())}}}' AS text[])"
_CANCELLED = f"""
    SELECT array_agg(CAST(receiver AS text)) AS receivers, array_agg(message_id) AS ids, array_agg(token) AS tokens,
        array_agg(CAST({_APP_COLUMNS} AS text)) AS app_columns
    FROM cancelled
"""


def _cancel(found: str, *, held: bool, keeps_dead: bool = False, many_receivers: bool = False) -> Statement:
    """Return the statement that deletes the deliveries that the query `found` selects.

    Without `held`, a leased delivery gets an expiry time instead, so that only its holder can still settle it. With
    `keeps_dead`, so does a dead letter, which then expires when it is redriven. The statement waits for a delivery that
    is being claimed, requeued or buried, which would otherwise escape both.
    """
    is_open = f"{HAS_EXPIRED} IS NOT TRUE"
    is_kept = "false" if held else f"state = 'leased' AND available_at > {CLOCK_TIMESTAMP}"
    if keeps_dead:
        is_kept += " OR state = 'dead'"
    expired = f"""
        expired AS (
            UPDATE mesh_deliveries AS d SET expires_at = least(d.expires_at, taken.moment)
            FROM taken WHERE {is_delivery("taken", "taken.is_kept", many_receivers=many_receivers)}
        ),
    """
    has_expired = f"EXISTS (SELECT FROM found WHERE {HAS_EXPIRED})" if held else "false"
    return statement(
        f"""
        WITH found AS MATERIALIZED (
            SELECT message_id, receiver, key, state, available_at, expires_at FROM ({found}) AS d
            ORDER BY receiver COLLATE "C", message_id COLLATE "C"
        ),
        lanes AS MATERIALIZED ({lock_lanes("found AS d WHERE true", many_receivers=many_receivers)}),
        taken AS MATERIALIZED (
            SELECT locked.*, {CLOCK_TIMESTAMP} AS moment FROM found CROSS JOIN LATERAL (
                SELECT message_id, receiver, {is_kept} AS is_kept FROM mesh_deliveries AS d
                WHERE {is_delivery("found", is_open, many_receivers=many_receivers)} FOR UPDATE
            ) AS locked WHERE {LANES_ARE_LOCKED}
        ),
        {"" if held else expired}
        cancelled AS (
            DELETE FROM mesh_deliveries AS d USING taken
            WHERE {is_delivery("taken", "NOT taken.is_kept", many_receivers=many_receivers)}
            RETURNING d.*
        ),
        heads AS (SELECT receiver, key, seq FROM cancelled WHERE key IS NOT NULL AND state <> 'waiting')
        SELECT * FROM ({_CANCELLED}) AS removed, (SELECT {has_expired}, {_HEADS}) AS unblocking
        """
    )


_OF_RECEIVER = " UNION ALL ".join(
    f"(SELECT * FROM mesh_deliveries WHERE {is_listed(state)} ORDER BY receiver, seq)"
    for state in ("'queued'", "'leased'", "'waiting'", "'dead'")
)
_WITH_IDS = "SELECT * FROM mesh_deliveries WHERE message_id = ANY(:id) AND receiver = :receiver"
_OF_RECEIVERS = (
    f"SELECT d.* FROM unnest(:receiver) AS given, LATERAL ({_OF_RECEIVER.replace(':receiver', 'given')}) AS d"
)


@cache
def cancel(*, by_id: bool, held: bool) -> Statement:
    """Return the statement that deletes a receiver's open deliveries, or only those of the given messages.

    With `held`, it also deletes leased deliveries. It returns arrays with the receiver, the message id, the token and
    the JSON of the application's columns for each deleted delivery. They are followed by whether expired deliveries
    remain to be removed, and by the deleted deliveries that were first in their ordering groups.
    """
    return _cancel(_WITH_IDS if by_id else _OF_RECEIVER, held=held)


@cache
def cancel_all(*, many_receivers: bool) -> Statement:
    """Return the statement that deletes all deliveries of the receivers, like `cancel`."""
    return _cancel(_OF_RECEIVERS if many_receivers else _OF_RECEIVER, held=True, many_receivers=many_receivers)


_OF_MESSAGE = "FROM mesh_deliveries WHERE message_id = :message_id"
WITHDRAW = _cancel(f"SELECT * {_OF_MESSAGE}", held=False, keeps_dead=True, many_receivers=True)
"""Deletes a message's due, delayed and waiting deliveries and expires its leased and dead ones, like `cancel`."""
WITHDRAWN_RECEIVERS = statement(f"SELECT receiver {_OF_MESSAGE}")
WITHDRAW_FROM_ONE = _cancel(f"SELECT * {_OF_MESSAGE} AND receiver = :receiver", held=False, keeps_dead=True)
"""The variant of `WITHDRAW` for a distributed database, where a statement cannot lock rows in several shards."""
_IS_DEAD_OR_EXPIRED = f"state = 'dead' OR {HAS_EXPIRED}"
# The UPDATE changes no values, and only locks the dead-lettered or expired deliveries. It skips any delivery that
# another transaction has redriven since this statement started.
DELETE_UNDELIVERED = _build_delete(
    f"""
    dead AS (
        UPDATE mesh_deliveries SET state = state
        WHERE {_ARE_LOCKED} AND message_id = ANY(:id)
        AND {as_filter(_IS_DEAD_OR_EXPIRED)}
        RETURNING message_id, receiver
    ),
    seen AS MATERIALIZED (
        SELECT message_id, receiver, {as_filter(_IS_DEAD_OR_EXPIRED)} AS is_over FROM mesh_deliveries
        WHERE message_id = ANY(:id)
    ),
    found AS MATERIALIZED ({_FOUND}),
    old AS MATERIALIZED (
        SELECT * FROM found WHERE id NOT IN (SELECT unnest(ARRAY(SELECT DISTINCT message_id FROM seen)))
    ),
    {_DELETED},
    settled AS (
        SELECT message_id, count(*) FILTER (WHERE is_locked) * 2 = count(*) AS is_unchanged FROM (
            SELECT message_id, is_over, false AS is_locked FROM seen UNION ALL SELECT message_id, true, true FROM dead
        ) AS either GROUP BY message_id HAVING bool_and(is_over)
    ),
    heads AS (SELECT receiver, key, 0 AS seq FROM lanes WHERE is_new)
    SELECT (SELECT count(*) FROM deleted),
        ARRAY(SELECT message_id FROM settled WHERE is_unchanged ORDER BY message_id),
        ARRAY(SELECT message_id FROM settled WHERE NOT is_unchanged ORDER BY message_id),
        ARRAY(SELECT CAST(id AS text) FROM old EXCEPT SELECT id FROM deleted), {_HEADS}
    """,
    as_filter(_IS_DEAD_OR_EXPIRED),
)
"""Deletes the messages that have no deliveries, and returns their count and three arrays of message ids.

The first array lists the messages that have only dead-lettered or expired deliveries, which the statement has locked.
The second array lists messages that must be checked again, because a concurrent transaction removed or redrove one of
their dead-lettered or expired deliveries. The third lists those that were skipped, for example because a concurrent
update changed their `ctid`.
"""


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


def _build_purge(sql: str) -> Statement:
    return Statement(
        sql,
        before="bigint",
        timestamp="bigint",
        id="text",
        receiver="text",
        step="int",
        limit="int",
        message_age="interval",
        result_age="interval",
    )


PURGE = StatementVariants(single_server=_build_purge(_PURGE_ON_SERVER), distributed=_build_purge(_PURGE_ON_SHARDS))
"""SQL statements that delete old messages and their results, in steps of a bounded size.

A step examines at most `:step` messages after a `MessagePosition`. It deletes the first `:limit` of those that have no
delivery, and at most `:step` results. It returns the number of messages that it deleted, the number that it tried to
delete, and the next position, whose columns are NULL at the end.

A message is kept if it has a result younger than `:result_age`, which may be NULL.

A message that was queued after the snapshot is not deleted, because PostgreSQL rechecks `queued` once it has the lock.
"""
