"""SQL statements for messages in a distributed database, each of which involves only the shards of its receivers."""

from mesh_storage.messaging.sql.claim import MESSAGE_COLUMNS
from mesh_storage.messaging.sql.common import statement
from mesh_storage.messaging.sql.enqueue import reuse_orphan
from mesh_storage.messaging.sql.store import NOW, SELECT_DIGEST
from mesh_storage.tables.values_insert import ValuesInsert


def _insert_messages(*, queued: bool) -> ValuesInsert:
    return ValuesInsert(
        "INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)",
        f":id, :from_node, :to_node, :content, coalesce(CAST(:timestamp AS bigint), {NOW}), {queued}",
        "ON CONFLICT DO NOTHING RETURNING id, to_node, timestamp, created_at",
    )


def _insert_deliveries(*, expires: bool) -> ValuesInsert:
    return ValuesInsert(
        "INSERT INTO mesh_deliveries AS d (message_id, receiver, key, state, available_at, expires_at)",
        ":id, :receiver, :key, :state, statement_timestamp() + CAST(:delay AS interval), "
        "statement_timestamp() + CAST(:expires AS interval)",
        f"{reuse_orphan(expires=expires)} RETURNING d.key",
    )


STORE = _insert_messages(queued=False)
STORE_AS_QUEUED = _insert_messages(queued=True)
QUEUE = _insert_deliveries(expires=False)
QUEUE_EXPIRING = _insert_deliveries(expires=True)
MARK_QUEUED = statement(
    """
    UPDATE mesh_messages SET queued = true WHERE to_node = :to_node AND id = ANY(:id) AND NOT queued
    RETURNING id, to_node, timestamp, created_at
    """,
    planned_by_length=True,
)
LOCK_LANE = statement(
    """
    INSERT INTO mesh_delivery_lanes (receiver, key) VALUES (:receiver, :key)
    ON CONFLICT (receiver, key) DO UPDATE SET key = excluded.key RETURNING xmax = 0
    """
)
"""Locks an ordering group until the commit, and returns whether the group is new."""
# Citus excludes shards only if the planner sees the array. The result may pair any of the receivers with any id.
_OF_RECEIVERS = "WHERE m.to_node = ANY(:to_node) AND m.id = ANY(:id)"
SELECT_DIGESTS = statement(f"{SELECT_DIGEST} {_OF_RECEIVERS}", planned_by_length=True)
MESSAGES_OF = statement(
    f"SELECT true, {MESSAGE_COLUMNS} FROM mesh_messages AS m {_OF_RECEIVERS}", planned_by_length=True
)
"""The variant of `claim.MESSAGES_OF` for given receivers."""
