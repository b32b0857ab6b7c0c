"""Run one direct call in a separate transaction, retry it, and report whether a failed call has committed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeVar

from mesh_storage.aio.lease import AsyncLease
from mesh_storage.aio.postgres.lazy_transaction import AsyncLazyTransaction
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.replicas import AsyncReplicaReader, AsyncReplicas
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.aio.unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.errors import Committed, InvalidInputError, MeshStorageError
from mesh_storage.postgres.replication.routing import ReplicaRequirements
from mesh_storage.postgres.transaction.error_mapping import committed_locally
from mesh_storage.postgres.transaction.options import Durability, TransactionOptions
from mesh_storage.postgres.transaction.retry import Retry
from mesh_storage.tables.call_modes import CallMode
from mesh_storage.util.durations import YEAR_S, Duration, check_seconds

T = TypeVar("T")

_ATTEMPTS = 5


class CallOptions(NamedTuple):
    """The arguments of `with_options`."""

    timeout: Duration | None = None
    durability: Durability = "strict"
    replica: bool = False
    max_lag: Duration | None = None
    lease: AsyncLease | None = None


class AsyncCallExecutor:
    """Executes the direct calls of one storage with one set of options."""

    def __init__(self, pool: AsyncPool, replicas: AsyncReplicas, options: CallOptions) -> None:
        """Validate the options.

        Raises:
            InvalidInputError: An option is invalid.
        """
        self.pool, self.replicas, self.options = pool, replicas, options
        seconds = None if options.timeout is None else check_seconds("timeout", options.timeout, YEAR_S)
        base = TransactionOptions(durability=options.durability, timeout=seconds)
        base.check()
        if options.lease is not None and not hasattr(options.lease, "fence"):
            raise InvalidInputError(f"lease must be a lease, not {type(options.lease).__name__}", field="lease")
        self._by_mode = {
            CallMode.READ: base._replace(read_only=True),
            CallMode.AUTOCOMMIT: base._replace(autocommit=options.lease is None),  # A lease is checked by the COMMIT.
            CallMode.TRANSACTION: base,
        }
        ReplicaRequirements(options.replica, None, options.max_lag).check(self._by_mode[CallMode.READ])

    async def run(self, storage: object, mode: CallMode, work: Callable[[AsyncUnitOfWork], Awaitable[T]]) -> T:
        """Call `work` in a new unit of work and commit. Retry after a retryable error that committed nothing."""
        retry: Retry | None = None
        while True:
            try:
                return await _attempt(self._context(storage, mode, retry), work)
            except MeshStorageError as error:
                if not error.retryable or error.committed != "no":
                    raise
                retry = retry or Retry(None, _ATTEMPTS, None, None)
                delay = retry.pause(error)
                if delay is None:
                    raise
                await asyncio.sleep(delay)

    def unconnected(self) -> AsyncUnitOfWork:
        """Return a unit of work without a connection, for reading repository attributes that need no statement."""
        return AsyncUnitOfWork(AsyncLazyTransaction(self.pool, self._by_mode[CallMode.READ]), None)

    def _context(self, storage: object, mode: CallMode, retry: Retry | None) -> AsyncUnitOfWorkContext:
        options, transaction_options = self.options, self._by_mode[mode]
        if mode is not CallMode.READ:
            if options.replica:
                raise InvalidInputError(
                    "a view with replica=True cannot write; call this method on the storage", field="replica"
                )
            if options.lease is not None:
                transaction_options = transaction_options._replace(fence=options.lease.fence(storage))
        context = AsyncUnitOfWorkContext(storage, self.pool, transaction_options)
        context.retry = retry
        if options.replica:
            context.reader = AsyncReplicaReader(self.replicas, ReplicaRequirements(True, None, options.max_lag))
            context.reader.failed_before = retry is not None
        return context


async def _attempt(context: AsyncUnitOfWorkContext, work: Callable[[AsyncUnitOfWork], Awaitable[T]]) -> T:
    """Call `work` and commit. If the call fails after a write in autocommit mode, set the error's `.committed`."""
    async with context as uow:
        try:
            result = await work(uow)
            if context.transaction.autocommitted != "no" and not context.transaction.is_idle():
                await uow.commit()  # `claim` can begin a transaction after it has committed its leases.
        except Exception as error:
            outcome = context.transaction.autocommitted
            if outcome == "no":
                raise
            failure = _with_outcome(error, outcome)
            context.note_commit(failure)
            if failure is error:
                raise
            raise failure from error
        return result


def _with_outcome(error: Exception, outcome: Committed) -> MeshStorageError:
    """Return the error to raise for a call whose write may have committed."""
    if not isinstance(error, MeshStorageError):  # For example, a TypeDecorator failed on a returned value.
        message = f"the call failed with {type(error).__name__} after its write was sent; check whether it was stored"
        return MeshStorageError(message, committed=outcome)
    if outcome == "locally":
        return committed_locally(error)
    if error.committed == "no":
        error.committed = outcome
    return error
