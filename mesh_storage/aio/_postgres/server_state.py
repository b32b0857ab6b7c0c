"""Query the state of a server outside a transaction, whose snapshot could predate that state."""

from mesh_storage._postgres.replication import SERVER_STATE, ServerState, server_state
from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._postgres.transaction.states import WITH_CHECKOUT
from mesh_storage._util.clock import now
from mesh_storage.aio._postgres.deadline_connection import IDLE
from mesh_storage.aio._postgres.transaction import AsyncTransaction


async def fetch_outside(transaction: AsyncTransaction, query: Statement, until: float | None = None) -> Row:
    """Run a query outside a transaction and return its row. If `until` is given, time out at that time."""
    connection = transaction.connection
    deadline = connection.deadline
    connection.deadline = min(filter(None, (deadline, until)), default=None)
    try:
        if transaction.checkout.begin_mode is WITH_CHECKOUT and connection.pgconn.transaction_status != IDLE:
            # The listener's transaction may have a snapshot, which would be older than the state that is queried.
            await transaction.rollback()
        return (await transaction.perform(connection.run_outside, query))[0]
    finally:
        connection.deadline = deadline


async def query_server_state(transaction: AsyncTransaction, until: float | None = None) -> ServerState:
    """Query the server's WAL position and role, outside a transaction."""
    queried_at = now()
    return server_state(await fetch_outside(transaction, SERVER_STATE, until), queried_at)
