"""SQL statements for messages in a distributed database, each of which involves only the shards of its receivers."""

from mesh_storage._features.queue.sql.claim import MESSAGE_COLUMNS
from mesh_storage._features.queue.sql.common import find_messages, statement
from mesh_storage._features.queue.sql.enqueue import insert_deliveries
from mesh_storage._features.queue.sql.outcomes import insert_outcomes
from mesh_storage._features.queue.sql.store import DIGEST_COLUMNS, STORED, insert_messages

_CLOCK = "statement_timestamp()"  # Citus accepts no subquery in a VALUES list.

STORE = insert_messages(queued=False)
STORE_AS_QUEUED = insert_messages(queued=True)
QUEUE = insert_deliveries(_CLOCK, returning="RETURNING d.key")
RECORD = insert_outcomes(_CLOCK)
MARK_QUEUED = statement(
    f"""
    UPDATE mesh_messages SET queued = true WHERE to_node = :to_node AND id = ANY(:id) AND NOT queued RETURNING {STORED}
    """,
    planned_by_length=True,
)
# Citus excludes shards only if the planner sees the array. The result may pair any of the receivers with any id.
_OF_RECEIVERS = "m.to_node = ANY(:to_node)"
SELECT_DIGESTS = statement(find_messages(DIGEST_COLUMNS, _OF_RECEIVERS), planned_by_length=True)
MESSAGES_OF = statement(find_messages(f"true, {MESSAGE_COLUMNS}", _OF_RECEIVERS), planned_by_length=True)
"""The variant of `claim.MESSAGES_OF` for given receivers."""
