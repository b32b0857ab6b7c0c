"""Open the short units of work of leases and tasks, which share a few extra connections while the pool is full."""

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage.aio._postgres.pool import AsyncPool, WaiterKind, WaitersBusyError
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork

PATIENCE_S = 5.0


@asynccontextmanager
async def begin_request(
    storage: object, pool: AsyncPool, kind: WaiterKind, options: TransactionOptions
) -> AsyncGenerator[tuple[AsyncUnitOfWork, AsyncTransaction]]:
    """Wait for a turn among the requests of this kind, and begin a unit of work."""
    assert options.timeout is not None, "a request must not keep its turn indefinitely"
    turn = take_urgent_turn(pool, options.timeout) if kind == "renewals" else pool.limit_waiters(kind, PATIENCE_S)
    async with turn:
        context = AsyncUnitOfWorkContext(storage, pool, pool.assign_owner(options._replace(overflow=True)))
        async with context as uow:
            yield uow, context.transaction


@asynccontextmanager
async def take_urgent_turn(pool: AsyncPool, timeout: float) -> AsyncGenerator[None]:
    """Wait briefly for a turn among the renewals, and then proceed without one, because a lease could expire."""
    async with AsyncExitStack() as stack:
        with suppress(WaitersBusyError):
            await stack.enter_async_context(pool.limit_waiters("renewals", timeout / 4))
        yield
