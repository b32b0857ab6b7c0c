"""Send several writes of a transaction in few round trips.

Only `fetch_in_parts` flushes and refreshes the transaction's session.
"""

from collections import deque
from collections.abc import Sequence

import psycopg

from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.statement import Parameters, Row, Statement, Step
from mesh_storage.aio._postgres.transaction import AsyncTransaction


async def fetch_in_parts(transaction: AsyncTransaction, statement: Statement, parts: list[Parameters]) -> list[Row]:
    """Execute a write for each result of `split_arrays` atomically, and return all rows."""
    if len(parts) > 1:
        transaction.require_transaction()
    rows: list[Row] = []
    for parameters in parts:
        rows += await transaction.fetch_all(statement, parameters)
    return rows


async def fetch_each(
    transaction: AsyncTransaction, statement: Statement, parameter_sets: list[Parameters]
) -> list[list[Row]]:
    """Execute a write once per set of parameters, in a transaction without a session, and return each result."""
    first = await transaction.fetch_all(statement, parameter_sets[0])  # This also begins the transaction.
    others = Batch(statement, [statement.numbered.values(parameters) for parameters in parameter_sets[1:]])

    async def send(_statement: Statement) -> None:
        while not others.is_complete:
            await transaction.connection.run_batches([others], ())

    await transaction.perform(send, statement)  # The error of a timeout names the tables of this argument.
    return [first, *others.results]


async def fetch_together(transaction: AsyncTransaction, steps: list[Step]) -> list[list[Row]]:
    """Execute distinct writes atomically, usually in one round trip. The transaction must have no session."""
    connection = transaction.connection
    batches = [Batch(statement, [statement.numbered.values(parameters)]) for statement, parameters in steps]

    async def send(before: tuple[bytes, ...]) -> list[list[Row]]:
        await connection.run_batches(batches, before, is_limited=False)
        return [batch.results[0] for batch in batches]

    if transaction.checkout.needs_begin:
        begin = await transaction.perform(transaction.begin_commands)
        return await transaction.perform(send, begin)
    return await transaction.autocommit(send, transaction.autocommit_prefix)


async def send_batches(transaction: AsyncTransaction, batches: Sequence[Batch]) -> Exception | None:
    """Execute batches inside the transaction, and return the error that has stopped them, if any.

    The caller decides whether that error fails the transaction, because a Session's savepoint may absorb it.
    """
    transaction.require_transaction()
    for batch in batches:
        if batch.statement.writes:
            transaction.notifications.add_write(batch.statement)
    return await transaction.perform(_send_batches, transaction, batches)


async def _send_batches(transaction: AsyncTransaction, batches: Sequence[Batch]) -> Exception | None:
    connection = transaction.connection
    pending = deque(batches)
    try:
        while pending:
            if pending[0].is_complete:
                pending.popleft()
            else:
                await connection.run_batches(pending, await transaction.begin_commands())
    except psycopg.Error as error:
        return error
    except Exception as error:
        if not connection.has_statement_listeners():
            raise
        return error  # A listener has raised it, or has replaced the server's error with it.
    finally:
        for batch in batches:
            if batch.row_count and batch.statement.changes_rows:
                connection.count_session_write()
    return None
