"""Decide how each batchable direct call runs: after earlier calls for its key, and then in a batch or separately."""

from __future__ import annotations

import math
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from mesh_storage.aio.direct.batch_queue import AsyncBatchQueue
from mesh_storage.aio.direct.call import AsyncCall
from mesh_storage.aio.direct.in_flight import AsyncInFlight
from mesh_storage.aio.direct.key_order import AsyncKeyOrder
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.semaphore import AsyncFairSemaphore
from mesh_storage.batching.methods import BatchedMethods
from mesh_storage.batching.operation import Operation
from mesh_storage.errors import LOCK_NOT_AVAILABLE, Committed, MeshStorageError, StorageTimeoutError
from mesh_storage.postgres.statement import Row
from mesh_storage.postgres.transaction.error_mapping import with_outcome
from mesh_storage.postgres.transaction.options import Durability, TransactionOptions
from mesh_storage.util.clock import now
from mesh_storage.util.durations import YEAR_S
from mesh_storage.util.fork_safety import renew_after_fork

Separately = Callable[[AsyncCall], Awaitable[Any]]


class AsyncBatcher:
    """Combines the concurrent direct calls of one storage and of its views."""

    def __init__(self, pool: AsyncPool, in_flight: AsyncInFlight, lock_timeout: float) -> None:
        self.methods = BatchedMethods(pool.sessions)
        self._pool, self._in_flight, self._lock_timeout = pool, in_flight, lock_timeout or YEAR_S
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start without queued calls. The calls that a forked child inherits are sent by the parent."""
        self._lock, self._keys = threading.Lock(), AsyncKeyOrder()
        self._queues: dict[tuple[Operation, Durability, bool], AsyncBatchQueue] = {}
        self._lock_waiters = AsyncFairSemaphore(max(1, self._pool.size // 2))
        """Limits the calls that wait for locked rows, so that connections remain available for batches."""

    async def attempt(self, call: AsyncCall, options: TransactionOptions, separately: Separately) -> Any:
        """Make one attempt at a call, and return its result. The caller must call `leave` after the last attempt.

        `separately` runs the repository method itself.
        """
        self._pool.check_caller()
        call.deadline = None if options.timeout is None else now() + options.timeout
        if call.key is not None and not call.has_key:
            with self._lock:
                has_key = self._keys.enter(call)
            if not has_key:
                await self._wait_for_key(call)
        if call.item is None:
            return await separately(call)
        queue = self._queues.get((call.operation, options.durability, call.deadline is None)) or self._new_queue(
            call, options
        )
        try:
            if queue.is_bypassed or not queue.submit(call):
                return await separately(call)
            if not await call.turn.wait(None if call.deadline is None else max(0.0, call.deadline - now())):
                _raise_unless_finished(call, is_withdrawn=queue.withdraw(call))
        finally:
            if call.outcome is None:
                queue.withdraw(call)
        outcome, call.outcome = call.outcome, None
        if isinstance(outcome, tuple):
            return _result(call, outcome)
        if isinstance(outcome, MeshStorageError):
            raise outcome
        queue.is_bypassed |= outcome == "sharded"
        return await (self._wait_for_row(call, separately) if outcome == "locked" else separately(call))

    def leave(self, call: AsyncCall, *, has_failed: bool) -> None:
        """Let the next call for the same key start. If the call was abandoned in a batch, the batch does that."""
        if call.key is not None and not call.is_abandoned:
            with self._lock:
                self._keys.leave(call, has_failed=has_failed)

    async def _wait_for_key(self, call: AsyncCall) -> None:
        started = now()
        if not await call.turn.wait(None if call.deadline is None else max(0.0, call.deadline - started)):
            raise StorageTimeoutError(
                "the call exceeded its timeout while it waited for earlier calls for the same key"
            )
        # Without this check, the calls for a locked row would time out one after another instead of concurrently.
        if call.follows_failure and now() - started >= self._lock_timeout:
            raise self._timed_out("earlier calls for the same key")

    async def _wait_for_row(self, call: AsyncCall, separately: Separately) -> Any:
        waiters, limit = self._lock_waiters, min(self._lock_timeout, (call.deadline or math.inf) - now())
        if not waiters.try_acquire() and not await waiters.acquire(max(0.0, limit)):
            raise self._timed_out("a locked row")
        try:
            return await separately(call)
        finally:
            waiters.release()

    @staticmethod
    def _timed_out(cause: str) -> StorageTimeoutError:
        return StorageTimeoutError(
            f"timed out waiting for {cause}; end the transaction that holds the lock, or raise lock_timeout",
            sqlstate=LOCK_NOT_AVAILABLE,
        )

    def _new_queue(self, call: AsyncCall, options: TransactionOptions) -> AsyncBatchQueue:
        """Create a queue. Calls with a timeout have a separate queue, whose batches end with their last deadline."""
        writes = call.operation.writes
        shared = TransactionOptions(read_only=not writes, durability=options.durability, autocommit=writes)
        queue = AsyncBatchQueue(self._pool, call.operation, shared, self._lock, self._keys, self._in_flight)
        return self._queues.setdefault((call.operation, options.durability, call.deadline is None), queue)


def _result(call: AsyncCall, row: Row) -> Any:
    try:
        return call.operation.result(call.item, row)
    except Exception as error:
        if not call.operation.writes or (failure := with_outcome(error, "unknown")) is error:
            raise
        raise failure from error


def _raise_unless_finished(call: AsyncCall, *, is_withdrawn: bool) -> None:
    """Raise the error for a call whose timeout has expired, unless its batch finished at the last moment."""
    if call.outcome is None or call.is_abandoned:
        committed: Committed = "unknown" if call.operation.writes and not is_withdrawn else "no"
        raise StorageTimeoutError("the call exceeded its timeout while it waited for its batch", committed=committed)
