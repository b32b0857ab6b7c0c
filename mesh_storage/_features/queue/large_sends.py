"""The statements of a `send_many` whose messages are too large for one statement.

Messages are stored in the order of their ids, so that concurrent calls cannot deadlock, but queued in the order given.
Several statements can keep both orders only if the last one queues the messages of all the others.
"""

from mesh_storage._features.queue.sql.common import statement
from mesh_storage._features.queue.sql.enqueue import insert_deliveries
from mesh_storage._features.queue.sql.store import CHECKS, GIVEN_MESSAGES, insert_messages
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP

STORE = statement(insert_messages(queued=True, returning="id, to_node").render_select(GIVEN_MESSAGES, *CHECKS))
QUEUE = statement(
    insert_deliveries(CLOCK_TIMESTAMP).render_select(
        "unnest(:id, :to_node) WITH ORDINALITY AS input (id, to_node, position) ORDER BY position",
        "id",
        receiver="to_node",
        key="NULL",
        is_first="true",
    )
)
