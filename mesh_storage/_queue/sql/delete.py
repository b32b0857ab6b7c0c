"""SQL statements that delete messages together with their deliveries."""

from __future__ import annotations

from functools import cache

from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._postgres.index_access import as_filter
from mesh_storage._postgres.statement import Statement, StatementVariants
from mesh_storage._queue.sql.claim import HAS_EXPIRED
from mesh_storage._queue.sql.common import (
    LANES_ARE_LOCKED,
    LOCK_IN_ORDER,
    find_messages,
    is_delivery,
    is_listed,
    lock_lanes,
    statement,
)
from mesh_storage._queue.sql.enqueue import LOCK_LANES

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


def _cancel(found: str, condition: str = "true", *, held: bool, many_receivers: bool = False) -> Statement:
    """Return the statement that deletes the deliveries that the query `found` selects, if they meet `condition`.

    Without `held`, a leased delivery expires instead, so that only its holder can still settle it. The statement waits
    for a delivery that is being claimed or requeued, which would otherwise escape both.
    """
    is_open = f"{condition} AND {HAS_EXPIRED} IS NOT TRUE"
    is_held = "false" if held else f"state = 'leased' AND available_at > {CLOCK_TIMESTAMP}"
    expired = f"""
        expired AS (
            UPDATE mesh_deliveries AS d SET expires_at = least(d.expires_at, taken.moment)
            FROM taken WHERE {is_delivery("taken", "taken.is_held", many_receivers=many_receivers)}
        ),
    """
    has_expired = f"EXISTS (SELECT FROM found WHERE {HAS_EXPIRED})" if held else "false"
    return statement(
        f"""
        WITH found AS MATERIALIZED (
            SELECT message_id, receiver, key, state, available_at, expires_at FROM ({found}) AS d
            ORDER BY receiver COLLATE "C", message_id COLLATE "C"
        ),
        lanes AS MATERIALIZED ({lock_lanes(f"found AS d WHERE {condition}", many_receivers=many_receivers)}),
        taken AS MATERIALIZED (
            SELECT locked.*, {CLOCK_TIMESTAMP} AS moment FROM found CROSS JOIN LATERAL (
                SELECT message_id, receiver, {is_held} AS is_held FROM mesh_deliveries AS d
                WHERE {is_delivery("found", is_open, many_receivers=many_receivers)} FOR UPDATE
            ) AS locked WHERE {LANES_ARE_LOCKED} AND {condition}
        ),
        {"" if held else expired}
        cancelled AS (
            DELETE FROM mesh_deliveries AS d USING taken
            WHERE {is_delivery("taken", "NOT taken.is_held", many_receivers=many_receivers)}
            RETURNING d.receiver, d.key, d.seq, d.state
        ),
        heads AS (SELECT receiver, key, seq FROM cancelled WHERE key IS NOT NULL AND state <> 'waiting')
        SELECT (SELECT count(*) FROM cancelled), {has_expired}, {_HEADS}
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

    With `held`, it also deletes leased deliveries. It returns the number of deleted deliveries, whether expired
    deliveries remain to be removed, and the deleted deliveries that were first in their ordering groups.
    """
    return _cancel(_WITH_IDS if by_id else _OF_RECEIVER, held=held)


@cache
def cancel_all(*, many_receivers: bool) -> Statement:
    """Return the statement that deletes all deliveries of the receivers, like `cancel`."""
    return _cancel(_OF_RECEIVERS if many_receivers else _OF_RECEIVER, held=True, many_receivers=many_receivers)


_OF_MESSAGE = "FROM mesh_deliveries WHERE message_id = :message_id"
WITHDRAW = _cancel(f"SELECT * {_OF_MESSAGE}", "state <> 'dead'", held=False, many_receivers=True)
"""Deletes a message's due, delayed and waiting deliveries and expires its leased ones, like `cancel`."""
WITHDRAWN_RECEIVERS = statement(f"SELECT receiver {_OF_MESSAGE} AND state <> 'dead'")
WITHDRAW_FROM_ONE = _cancel(f"SELECT * {_OF_MESSAGE} AND receiver = :receiver", "state <> 'dead'", held=False)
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
