"""Open the short units of work of leases and tasks, which share a few extra connections while the pool is full."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._util.clock import now
from mesh_storage.aio._postgres.pool import AsyncPool, WaiterKind
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork


@asynccontextmanager
async def begin_request(
    storage: object, pool: AsyncPool, kind: WaiterKind, options: TransactionOptions
) -> AsyncGenerator[tuple[AsyncUnitOfWork, AsyncTransaction]]:
    """Wait for a turn among the requests of this kind, and begin a unit of work. Its timeout includes that wait."""
    assert options.timeout is not None, "a request must not keep its turn indefinitely"
    started = now()
    async with pool.limit_waiters(kind, options.timeout):
        context = AsyncUnitOfWorkContext(storage, pool, options.after(now() - started)._replace(overflow=True))
        async with context as uow:
            yield uow, context.transaction
