"""Run the statements of one transaction as different tenants: for a batch, a shared poll, or the owner of a lease."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager

from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage._postgres.tenancy import missing_tenant
from mesh_storage._postgres.tenant_policies import LACKING_TENANT
from mesh_storage._postgres.transaction.tenants import Tenant
from mesh_storage.aio._postgres.deadline_connection import IDLE
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import MeshStorageError

type TenantStep = tuple[Tenant, Statement, Parameters]

_SELECT_TENANT = Statement("SELECT set_config('app.tenant', :tenant, true)")
_RUN_TRIGGERS_NOW = b"SET CONSTRAINTS ALL IMMEDIATE"
"""Fires the deferred triggers, and all later ones at once. At the commit, they would run as the last tenant."""


async def switch_tenant(transaction: AsyncTransaction, tenant: Tenant) -> None:
    """Select the tenant of all further statements."""
    transaction.select_tenant(tenant)
    if transaction.connection.pgconn.transaction_status != IDLE:
        await transaction.perform(transaction.connection.command, tenant.in_block)


@asynccontextmanager
async def acting_as(transaction: AsyncTransaction, owner: Tenant | None) -> AsyncGenerator[None]:
    """Run the last statements of a transaction as the owner of its lease."""
    own = transaction.options.tenant
    if owner is None or own is None or owner == own:
        yield
        return
    await transaction.perform(transaction.begin)
    await transaction.perform(transaction.connection.command, _RUN_TRIGGERS_NOW)
    try:
        await switch_tenant(transaction, owner)
        yield
        await switch_tenant(transaction, own)
    except BaseException:  # The server may still have the owner's setting, so only a rollback may follow.
        transaction.select_tenant(own)
        transaction.fail(transaction.failure or MeshStorageError("a statement for the owner of the lease failed"))
        raise


async def fetch_as_tenants(transaction: AsyncTransaction, steps: Sequence[TenantStep]) -> list[list[Row]]:
    """Execute each statement as its tenant, in one round trip. The transaction must have no session."""
    before: tuple[bytes, ...] = ()
    if not transaction.options.read_only:
        transaction.require_transaction()
        before = (*transaction.lock_limit, _RUN_TRIGGERS_NOW)
    if transaction.checkout.needs_begin:
        before = await transaction.perform(transaction.begin_commands) + before
    batches: list[Batch] = []
    for tenant, statement, parameters in steps:
        batches.append(Batch(_SELECT_TENANT, [(tenant.name,)], is_announced=False))
        batches.append(Batch(statement, [statement.numbered.values(parameters)]))
        if statement.writes:
            transaction.notifications.add_write(statement)
    await transaction.perform(lambda: transaction.connection.run_batches(batches, before, is_limited=False))
    return [batch.results[0] for batch in batches[1::2]]


async def refuse_hidden_tables(transaction: AsyncTransaction, *tables: str) -> None:
    """Raise `ConfigurationError` if a policy hides a whole table for lack of a tenant, however tenants are selected."""
    if rows := await transaction.fetch_all(LACKING_TENANT, {"tables": [*tables]}):
        raise missing_tenant(name for (name,) in rows)
