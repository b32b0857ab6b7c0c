"""SQL statements that delete messages together with their deliveries."""

from __future__ import annotations

from mesh_storage.messaging.sql.claim import HAS_EXPIRED
from mesh_storage.messaging.sql.common import GIVEN_IDS, LANES_ARE_LOCKED, LOCK_IN_ORDER, not_by_index, statement
from mesh_storage.messaging.sql.enqueue import LOCK_LANES
from mesh_storage.models.delivery_tables import STATE_OF_LISTS
from mesh_storage.postgres.statement import Statement, StatementVariants
from mesh_storage.tables.sql import CLOCK_TIMESTAMP

# This upsert is used to lock the matching rows of `mesh_delivery_lanes` until the commit. A row is missing only if
# another transaction has just removed the corresponding delivery. The upsert then inserts the row, which is deleted
# again when empty ordering groups are cleaned up.
_LANES = LOCK_LANES.render_select(
    f"""
    mesh_deliveries WHERE message_id IN {GIVEN_IDS} AND key IS NOT NULL
    GROUP BY receiver, key ORDER BY receiver COLLATE "C", key COLLATE "C"
    """,
    "receiver",
    "key",
)
_DELETE_OUTCOMES = "forgotten AS (DELETE FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM deleted)))"
# Another transaction may queue a message after this statement has taken its snapshot. This statement cannot see the new
# deliveries, so it must not delete that message. PostgreSQL rechecks the `queued` column after it locks the row, and
# then skips the message.
_DELETED = f"""
    queued AS (
        DELETE FROM mesh_messages WHERE id IN (SELECT id FROM old WHERE queued) AND queued RETURNING id
    ),
    others AS (
        DELETE FROM mesh_messages
        WHERE id IN (SELECT id FROM old WHERE NOT queued) AND NOT queued RETURNING id
    ),
    deleted AS (SELECT id FROM queued UNION ALL SELECT id FROM others),
    {_DELETE_OUTCOMES}
"""


_ARE_LOCKED = "(SELECT count(*) FROM locks) >= 0"
"""An always-true condition that forces the server to take the locks in `_build_delete` first."""


def _build_delete(sql: str, condition: str = "true") -> StatementVariants:
    """Build a statement that deletes messages, in a single-server variant and a distributed variant.

    `sql` contains the statement's CTEs and final query. Both variants first lock the ordering groups
    (`mesh_delivery_lanes`) of the given messages. The single-server variant then locks the deliveries that match
    `condition`. The distributed variant does not, because a statement cannot lock rows in several shards.
    """
    deliveries = f"""
        SELECT FROM mesh_deliveries WHERE {LANES_ARE_LOCKED} AND message_id IN {GIVEN_IDS} AND {condition}
        {LOCK_IN_ORDER}
    """
    return StatementVariants(
        single_server=statement(f"WITH lanes AS ({_LANES}), locks AS MATERIALIZED ({deliveries}), {sql}"),
        distributed=statement(f"WITH lanes AS ({_LANES}), {sql.replace(_ARE_LOCKED, LANES_ARE_LOCKED)}"),
    )


_HEADS = "array_agg(receiver), array_agg(key), array_agg(seq) FROM heads"
DELETE = _build_delete(
    f"""
    old AS MATERIALIZED (SELECT id, queued FROM mesh_messages WHERE {_ARE_LOCKED} AND id IN {GIVEN_IDS}),
    {_DELETED},
    cancelled AS (
        DELETE FROM mesh_deliveries
        WHERE {_ARE_LOCKED} AND message_id IN (SELECT id FROM deleted)
        RETURNING receiver, key, seq, state
    ),
    heads AS (
        SELECT receiver, key, seq FROM cancelled WHERE key IS NOT NULL AND state <> 'waiting'
        UNION ALL SELECT receiver, key, 0 FROM lanes WHERE is_new
    )
    SELECT (SELECT count(*) FROM deleted), {_HEADS}
    """,
)
"""Deletes messages and their deliveries. Returns the message count and the deleted deliveries that were first in their
ordering groups."""


_IS_UNLEASED = f"(state <> 'leased' OR available_at <= {CLOCK_TIMESTAMP})"
_CANCELLED_HEADS = "heads AS (SELECT receiver, key, seq FROM cancelled WHERE key IS NOT NULL AND state <> 'waiting')"


def _cancel(condition: str, *, held: bool) -> Statement:
    # A locked delivery is being claimed or settled by another transaction, so it is treated as leased.
    free = LOCK_IN_ORDER if held else f"AND {_IS_UNLEASED} FOR UPDATE SKIP LOCKED"
    expired = f"SELECT FROM mesh_deliveries WHERE receiver = :receiver AND {condition} AND {not_by_index(HAS_EXPIRED)}"
    return statement(
        f"""
        WITH lanes AS MATERIALIZED (
            SELECT key FROM mesh_delivery_lanes WHERE receiver = :receiver AND key IN (
                SELECT key FROM mesh_deliveries WHERE receiver = :receiver AND {condition} AND key IS NOT NULL
            )
            ORDER BY key COLLATE "C" FOR UPDATE
        ),
        free AS MATERIALIZED (
            SELECT message_id FROM mesh_deliveries
            WHERE {LANES_ARE_LOCKED} AND receiver = :receiver AND {condition} AND {HAS_EXPIRED} IS NOT TRUE {free}
        ),
        cancelled AS (
            DELETE FROM mesh_deliveries
            WHERE receiver = :receiver AND message_id = ANY(ARRAY(SELECT message_id FROM free))
            RETURNING receiver, key, seq, state
        ),
        {_CANCELLED_HEADS}
        SELECT (SELECT count(*) FROM cancelled), {f"EXISTS ({expired})" if held else "false"}, {_HEADS}
        """
    )


# This condition matches every state. Listing the states lets the planner use the listing index.
_IN_ANY_STATE = f"{STATE_OF_LISTS} IN ('queued', 'leased', 'waiting', 'dead')"
CANCEL = {
    (some, held): _cancel(f"message_id IN {GIVEN_IDS}" if some else _IN_ANY_STATE, held=held)
    for some in (False, True)
    for held in (False, True)
}
"""Deletes a receiver's open deliveries.

The dictionary key is a pair of flags. The first flag restricts the deletion to given messages, and the second flag also
deletes leased deliveries. Each statement returns the number of deleted deliveries, whether expired deliveries remain
to be removed, and the deleted deliveries that were first in their ordering groups.
"""
_IS_WITHDRAWN = f"""message_id = :message_id AND {not_by_index(f"state <> 'dead' AND {_IS_UNLEASED}")}"""
WITHDRAW = statement(
    f"""
    WITH lanes AS MATERIALIZED (
        SELECT FROM (
            SELECT receiver, key FROM mesh_deliveries WHERE message_id = :message_id AND key IS NOT NULL
            ORDER BY receiver COLLATE "C"
        ) AS d CROSS JOIN LATERAL (
            SELECT FROM mesh_delivery_lanes WHERE receiver = d.receiver AND key = d.key FOR UPDATE
        ) AS locked
    ),
    free AS MATERIALIZED (
        SELECT receiver FROM mesh_deliveries
        WHERE {LANES_ARE_LOCKED} AND {_IS_WITHDRAWN} AND {HAS_EXPIRED} IS NOT TRUE FOR UPDATE SKIP LOCKED
    ),
    cancelled AS (
        DELETE FROM mesh_deliveries
        WHERE message_id = :message_id AND {not_by_index("receiver = ANY (SELECT unnest(ARRAY(TABLE free)))")}
        RETURNING receiver, key, seq, state
    ),
    {_CANCELLED_HEADS}
    SELECT (SELECT count(*) FROM cancelled), false, {_HEADS}
    """
)
"""Deletes a message's due, delayed and waiting deliveries, and returns the same columns as `CANCEL`.

The planner expects few elements in an array, so it always looks up the receivers in a hash table. A join could take
quadratic time, because the statistics do not know a new message.
"""
WITHDRAWN_RECEIVERS = statement(f"SELECT receiver FROM mesh_deliveries WHERE {_IS_WITHDRAWN}")
WITHDRAW_FROM_ONE = _cancel(f"""message_id = :message_id AND {not_by_index("state <> 'dead'")}""", held=False)
"""The variant of `WITHDRAW` for a distributed database, where a statement cannot lock rows in several shards."""
_IS_DEAD_OR_EXPIRED = f"state = 'dead' OR {HAS_EXPIRED}"
# The UPDATE changes no values, and only locks the dead-lettered or expired deliveries. It skips any delivery that
# another transaction has redriven since this statement started.
DELETE_UNDELIVERED = _build_delete(
    f"""
    dead AS (
        UPDATE mesh_deliveries SET state = state
        WHERE {_ARE_LOCKED} AND message_id IN {GIVEN_IDS}
        AND {not_by_index(_IS_DEAD_OR_EXPIRED)}
        RETURNING message_id, receiver
    ),
    seen AS MATERIALIZED (
        SELECT message_id, receiver, {not_by_index(_IS_DEAD_OR_EXPIRED)} AS is_over FROM mesh_deliveries
        WHERE message_id IN {GIVEN_IDS}
    ),
    found AS MATERIALIZED (SELECT id, queued FROM mesh_messages WHERE {_ARE_LOCKED} AND id IN {GIVEN_IDS}),
    old AS MATERIALIZED (
        SELECT found.* FROM found LEFT JOIN seen ON seen.message_id = found.id WHERE seen.message_id IS NULL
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
        ARRAY(SELECT message_id FROM settled WHERE NOT is_unchanged ORDER BY message_id), {_HEADS}
    """,
    not_by_index(_IS_DEAD_OR_EXPIRED),
)
"""Deletes the messages that have no deliveries, and returns their count and two arrays of message ids.

The first array lists the messages that have only dead-lettered or expired deliveries, which the statement has locked.
The second array lists messages that must be checked again, because a concurrent transaction removed or redrove one of
their dead-lettered or expired deliveries.
"""


def purge(condition: str) -> StatementVariants:
    """Return the single-server and distributed statements for deleting old messages without deliveries.

    Each statement starts its scan after a given `(timestamp, id)`. The result has the number of messages deleted, the
    number of messages found, and the `(timestamp, id)` of the last message found. A message that was queued after the
    snapshot is not deleted, because PostgreSQL rechecks `queued` after it locks the row.
    """
    after_position = "(timestamp, id) > (:timestamp, :id)"
    counts = """
        SELECT (SELECT count(*) FROM deleted), (SELECT count(*) FROM old), last.timestamp, last.id
        FROM (SELECT) AS always LEFT JOIN (
            SELECT timestamp, id FROM old ORDER BY timestamp DESC, id DESC LIMIT 1
        ) AS last ON true
    """
    # OFFSET 0 stops the planner from turning the subquery into a join. The server then looks up the deliveries of each
    # message instead of scanning all deliveries.
    one_server = f"""
        WITH old AS MATERIALIZED (
            SELECT id, timestamp, queued FROM mesh_messages AS m WHERE {condition} AND {after_position}
            AND NOT EXISTS (SELECT FROM mesh_deliveries AS d WHERE d.message_id = m.id OFFSET 0)
            ORDER BY timestamp, id LIMIT :limit
        ),
        free AS MATERIALIZED (
            SELECT locked.id FROM old CROSS JOIN LATERAL (
                SELECT m.id FROM mesh_messages AS m WHERE m.id = old.id AND m.queued = old.queued
                FOR UPDATE SKIP LOCKED
            ) AS locked
        ),
        deleted AS (DELETE FROM mesh_messages WHERE id = ANY(ARRAY(SELECT id FROM free)) RETURNING id),
        {_DELETE_OUTCOMES}
        {counts}
    """
    distributed = f"""
        WITH old AS MATERIALIZED (
            SELECT id, timestamp, to_node, queued FROM mesh_messages AS m WHERE {condition} AND {after_position}
            AND NOT EXISTS (
                SELECT FROM mesh_deliveries AS d WHERE d.receiver = m.to_node AND d.message_id = m.id OFFSET 0
            )
            ORDER BY timestamp, id LIMIT :limit
        ),
        deleted AS (
            DELETE FROM mesh_messages AS m USING old
            WHERE m.id = ANY(ARRAY(SELECT id FROM old))
            AND m.to_node = old.to_node AND m.id = old.id AND m.queued = old.queued RETURNING m.id, m.to_node
        ),
        forgotten AS (
            DELETE FROM mesh_outcomes WHERE message_id = ANY(ARRAY(SELECT id FROM deleted))
            AND {not_by_index("(message_id, receiver) IN (SELECT id, to_node FROM deleted)")}
        )
        {counts}
    """
    return StatementVariants(
        single_server=Statement(one_server, timestamp="bigint", id="text"),
        distributed=Statement(distributed, timestamp="bigint", id="text"),
    )


PURGE = purge("timestamp < :before")
