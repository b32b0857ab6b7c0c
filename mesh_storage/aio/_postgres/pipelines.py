"""Send several writes of a transaction that has no session in one round trip."""

from __future__ import annotations

from mesh_storage._postgres.statement import Parameters, Plan, Row, Statement, Step
from mesh_storage._postgres.transaction.states import WITH_EVENTS
from mesh_storage.aio._postgres.transaction import AsyncTransaction


async def fetch_each(
    transaction: AsyncTransaction, statement: Statement, parameter_sets: list[Parameters]
) -> list[list[Row]]:
    """Execute a write once per set of parameters, in a transaction without a session, and return each result."""
    # `run_each` does not apply the planner settings.
    if len(parameter_sets) == 1 or statement.plan is not Plan.FREE:
        return [await transaction.fetch_all(statement, parameters) for parameters in parameter_sets]
    first = await transaction.fetch_all(statement, parameter_sets[0])  # This also begins the transaction.
    return [first, *await transaction.perform(transaction.connection.run_each, statement, parameter_sets[1:])]


async def fetch_together(transaction: AsyncTransaction, steps: list[Step]) -> list[list[Row]]:
    """Execute distinct writes atomically, usually in one round trip. The transaction must have no session."""
    # Only the connections to Citus workers get here, and they have the planner settings from the start.
    bound = None if transaction.checkout.begin_mode >= WITH_EVENTS else transaction.connection.bind_prepared(steps)
    if bound is None:
        transaction.require_transaction()
        return [await transaction.fetch_all(*step) for step in steps]
    if transaction.checkout.needs_begin:
        return await transaction.perform(
            transaction.connection.run_together, bound, await transaction.perform(transaction.begin_commands)
        )
    return await transaction.autocommit(transaction.connection.run_together, bound, transaction.autocommit_prefix)
