"""Send a batch, and isolate the calls that make it fail.

If the server rejects a batch, each half is sent again. A single call that is still rejected runs separately, so that
its caller gets the exact error, or waits for a row lock without delaying other callers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy

from mesh_storage.aio.direct.call import AsyncCall, Outcome
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories.base import is_single_server
from mesh_storage.batching.operation import Operation
from mesh_storage.errors import LOCK_NOT_AVAILABLE, ClosedError, MeshStorageError, StorageTimeoutError, UnavailableError
from mesh_storage.postgres.transaction.error_mapping import with_outcome
from mesh_storage.postgres.transaction.options import TransactionOptions

_LOCK_TIMEOUT_MS = 100
"""How long a batch waits for each lock. The limit is long enough for another process's batch to commit. The limit is
shorter than the default `deadlock_timeout`, so a batch times out before the server aborts a unit of work."""
PROBE_LOCK_TIMEOUT_MS = 1
"""How long a statement waits for a lock when it only checks whether a row is still locked."""


class AsyncBatchSender:
    """Sends the batches of one operation, and reports the outcome of each call."""

    def __init__(
        self,
        pool: AsyncPool,
        operation: Operation,
        options: TransactionOptions,
        finish: Callable[[list[AsyncCall], Sequence[Outcome]], None],
    ) -> None:
        self._pool, self._operation, self._options, self._finish = pool, operation, options, finish

    async def send(self, take: Callable[[], list[AsyncCall]], lock_timeout_ms: int = _LOCK_TIMEOUT_MS) -> None:
        """Acquire a connection, and then send the calls that `take` returns. Calls may join the batch until then."""
        if not self._pool.listeners.allow_sharing():  # A listener was registered while the calls were queued.
            queued = take()
            self._finish(queued, ["separate" for _ in queued])
            return
        try:
            transaction = await self._pool.acquire(self._options)
        except MeshStorageError as error:
            self._fail(take(), error)
            return
        calls: list[AsyncCall] = []
        outcomes: Sequence[Outcome] | None = None
        try:
            async with transaction:
                calls = take()
                outcomes = await self._execute(transaction, calls, lock_timeout_ms)
                await transaction.commit()
        except Exception as error:  # noqa: BLE001 - reported to the callers
            failure = error
        else:
            self._finish(calls, outcomes)
            if self._pool.observer is not None and (size := sum(isinstance(each, tuple) for each in outcomes)):
                self._pool.observer.count_batch(self._operation.name, size)
            return
        if transaction.autocommitted != "no":
            failure = with_outcome(failure, transaction.autocommitted)
        if isinstance(failure, MeshStorageError) and self._affects_all(failure):
            self._fail(calls, failure, outcomes)
        elif isinstance(failure, MeshStorageError) and failure.sqlstate == LOCK_NOT_AVAILABLE:
            await self._isolate(calls, "locked", PROBE_LOCK_TIMEOUT_MS)
        else:
            await self._isolate(calls, "separate", lock_timeout_ms)

    async def _execute(self, transaction: AsyncTransaction, calls: list[AsyncCall], wait_ms: int) -> Sequence[Outcome]:
        if not calls:
            return []
        if calls[0].deadline is not None:  # Give up on an unresponsive server when the last caller does.
            transaction.connection.deadline = max(call.deadline or 0.0 for call in calls)
        # Citus routes a single-row statement to one shard, but a batch to many shards, which is several times slower.
        if self._operation.is_sharded and not await is_single_server(transaction):
            return ["sharded" for _ in calls]
        batch = self._operation.batch([call.item for call in calls])
        if batch is None or not self._pool.listeners.allow_sharing():
            return ["separate" for _ in calls]
        if batch.needs_transaction:
            transaction.require_transaction()
        if self._operation.writes:
            transaction.limit_lock_waits(wait_ms)
        rows = await transaction.fetch_all(batch.statement, batch.parameters)
        return ["separate" if row is None else row for row in batch.split(rows)]

    def _affects_all(self, error: MeshStorageError) -> bool:
        """Return whether sending fewer calls would be pointless, or would repeat a write that may have committed."""
        if error.committed != "no":
            return True
        if error.sqlstate == LOCK_NOT_AVAILABLE:
            return not self._operation.writes  # A read waits only for a table lock.
        return isinstance(error, (ClosedError, StorageTimeoutError, UnavailableError))

    async def _isolate(self, calls: list[AsyncCall], reason: Outcome, lock_timeout_ms: int) -> None:
        if len(calls) == 1:
            self._finish(calls, [reason])
            return
        abandoned = {call for call in calls if call.is_done}
        self._finish([*abandoned], [reason for _ in abandoned])
        calls = [call for call in calls if call not in abandoned]
        middle = len(calls) // 2
        for half in filter(None, (calls[:middle], calls[middle:])):
            await self.send(half.copy, lock_timeout_ms)

    def _fail(self, calls: list[AsyncCall], error: MeshStorageError, outcomes: Sequence[Outcome] | None = None) -> None:
        """Report an error to the calls that it affects. `outcomes` is given if only the commit has failed."""
        if outcomes is not None:
            failed: list[Outcome] = [copy_error(error) if isinstance(each, tuple) else each for each in outcomes]
            self._finish(calls, failed)
            return
        if error.committed == "locally":  # Without the rows, it is unknown which calls the statement has skipped.
            error = copy_error(error)
            error.committed, error.args = "unknown", ("the batch was interrupted while it waited for the standby",)
        self._finish(calls, [copy_error(error) for _ in calls])


def copy_error(error: MeshStorageError) -> MeshStorageError:
    """Return a copy of an error for one caller, because raising an error changes its traceback."""
    copied = copy(error)
    copied.__cause__ = error.__cause__
    return copied
