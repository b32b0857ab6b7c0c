"""One run of `MeshStorage.maintain`: a single pass over each kind of row, with a short transaction for each step."""

from collections.abc import Callable
from datetime import timedelta
from functools import partial

from mesh_storage._features import maintenance as maintenance_sql
from mesh_storage._features.maintenance import Maintained
from mesh_storage._features.queue.scan_hints import FIRST, MessagePosition
from mesh_storage._postgres.statement import Row
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.tenants import NO_TENANT, SERVICE
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.tenants import refuse_hidden_tables
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.errors import ConfigurationError

type Begin = Callable[[], AsyncUnitOfWorkContext]


async def run_maintenance(
    storage: object,
    pool: AsyncPool,
    changes_age: timedelta,
    messages_age: timedelta | None,
    results_age: timedelta | None,
) -> Maintained:
    """Delete all outdated rows. A pass ends at its first partial step, so steady traffic cannot starve the next one."""
    tenancy = pool.tenancy
    tenant = None if tenancy is None else tenancy.read()
    if tenant is NO_TENANT:
        raise ConfigurationError(
            "no tenant is selected, but maintain deletes only one tenant's rows; call it for each tenant, for example "
            "with every(..., tenants=) (see docs/tenants.md)"
        )
    begin = partial(AsyncUnitOfWorkContext, storage, pool, TransactionOptions(autocommit=True, tenant=tenant))
    if tenancy is None:
        context = begin()
        async with context:
            await refuse_hidden_tables(context.transaction, "mesh_messages", "mesh_deliveries", "mesh_state")
    total = await _remove_outdated(begin, changes_age)
    if total.expired:  # These deletions are changes too.
        total += await _remove_outdated(begin, changes_age)
    if tenancy is not None and tenancy.begin_service_cleanup():
        as_service = TransactionOptions(autocommit=True, tenant=SERVICE)
        await _remove_outdated(partial(AsyncUnitOfWorkContext, storage, pool, as_service), changes_age)
    has_more = True
    while has_more:
        async with begin() as uow:
            has_more = await uow.maintenance.remove_compacted()
            has_more |= await uow.maintenance.remove_orphaned_results()
    total += await _remove_deliveries(begin)  # This comes first, because a delivery keeps its message.
    return total if messages_age is None else total + await _remove_messages(begin, messages_age, results_age)


async def _remove_outdated(begin: Begin, changes_age: timedelta) -> Maintained:
    total = Maintained()
    while True:
        async with begin() as uow:
            removed = await uow.maintenance.remove_outdated(changes_age)
        total += removed
        if max(removed.expired, removed.changes) < maintenance_sql.STEP:
            return total


async def _remove_deliveries(begin: Begin) -> Maintained:
    after: Row | None = ("", 0)
    while after is not None:
        async with begin() as uow:
            after = await uow.maintenance.remove_abandoned(after)
    total = 0
    has_more = True
    while has_more:
        async with begin() as uow:
            expired, has_more = await uow.maintenance.remove_expired()
        total += expired
    return Maintained(expired=total)


async def _remove_messages(begin: Begin, older_than: timedelta, results_age: timedelta | None) -> Maintained:
    async with begin() as uow:
        before = await uow.maintenance.fetch_cutoff(older_than)
    total = 0
    after: MessagePosition | None = FIRST
    while after is not None:
        async with begin() as uow:
            deleted, _, after = await uow.maintenance.remove_messages(
                before, after, maintenance_sql.STEP, message_age=older_than, result_age=results_age
            )
        total += deleted
    return Maintained(messages=total)
