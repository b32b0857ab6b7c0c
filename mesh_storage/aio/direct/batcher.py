"""Decide how each batchable direct call runs: after earlier calls for its key, and then in a batch or separately."""

from __future__ import annotations

import math
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from mesh_storage.aio.direct.batch_queue import AsyncBatchQueue
from mesh_storage.aio.direct.batch_sender import PROBE_LOCK_TIMEOUT_MS, copy_error
from mesh_storage.aio.direct.call import AsyncCall
from mesh_storage.aio.direct.in_flight import AsyncInFlight
from mesh_storage.aio.direct.key_order import AsyncKeyOrder
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.semaphore import AsyncFairSemaphore
from mesh_storage.batching.methods import BatchedMethods
from mesh_storage.batching.operation import Operation
from mesh_storage.errors import LOCK_NOT_AVAILABLE, Committed, MeshStorageError, StorageTimeoutError, UnavailableError
from mesh_storage.postgres.statement import Row
from mesh_storage.postgres.transaction.error_mapping import with_outcome
from mesh_storage.postgres.transaction.options import Durability, TransactionOptions
from mesh_storage.util.clock import now
from mesh_storage.util.durations import YEAR_S
from mesh_storage.util.fork_safety import renew_after_fork

Separately = Callable[[AsyncCall, int | None], Awaitable[Any]]
"""Runs the repository method of a call, optionally with a lock timeout in milliseconds."""

_PROBE_INTERVAL_S = 0.25
"""How often a call checks a locked row while it may not occupy a connection."""
_KEY_CHECK_INTERVAL_S = 1.0
"""How often a waiting call checks whether KeyboardInterrupt has prevented the previous call from passing on the key."""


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
        # Both kinds of calls below can wait for a row lock. Together they must leave connections for the batches.
        self._bypassing: set[AsyncCall] = set()
        """The calls that have bypassed an idle queue. A single-row statement in the caller's own thread or task is
        faster than a batch of one."""
        self._max_bypassing = max_bypassing(self._pool.size)
        self._lock_waiters = AsyncFairSemaphore(self._pool.size // 4)
        """Limits the calls that wait in the server after their batch has found their rows locked."""

    async def attempt(self, call: AsyncCall, options: TransactionOptions, separately: Separately) -> Any:
        """Make one attempt at a call, and return its result. The caller must call `leave` after the last attempt."""
        self._pool.check_caller()
        call.deadline = None if options.timeout is None else now() + options.timeout
        if call.key is not None and not call.has_key:
            with self._lock:
                has_key = self._keys.enter(call)
            if not has_key:
                await self._wait_for_key(call)
        if not self._pool.listeners.allow_sharing():
            return await separately(call, None)
        kind = (call.operation, options.durability, call.deadline is None)
        queue = self._queues.get(kind) or self._queues.setdefault(kind, self._new_queue(call, options.durability))
        if call.item is None or queue.is_bypassed or (not queue.senders and self._may_bypass(call)):
            return await separately(call, None)
        queue.submit(call)
        if not await call.turn.wait(None if call.deadline is None else max(0.0, call.deadline - now())):
            _raise_unless_finished(call, is_withdrawn=queue.withdraw(call))
        if isinstance(call.outcome, tuple):
            return _result(call, call.outcome)
        try:
            if isinstance(call.outcome, MeshStorageError):
                raise call.outcome
            queue.is_bypassed |= call.outcome == "sharded"
            return await (self._wait_for_row(call, separately) if call.outcome == "locked" else separately(call, None))
        finally:
            call.outcome = None

    def leave(self, call: AsyncCall, failure: MeshStorageError | None) -> None:
        """Let the next call for the same key start, after `call.is_done` was set. `failure` is the call's error."""
        self._bypassing.discard(call)
        if call.key is not None:
            with self._lock:
                self._keys.advance(call.key, failure)

    def _may_bypass(self, call: AsyncCall) -> bool:
        with self._lock:
            if len(self._bypassing) >= self._max_bypassing:
                self._bypassing.difference_update([each for each in [*self._bypassing] if each.is_done or each is call])
                if len(self._bypassing) >= self._max_bypassing:
                    return False
            self._bypassing.add(call)
            return True

    async def _wait_for_key(self, call: AsyncCall) -> None:
        started, end = now(), call.deadline or math.inf
        while not call.has_key and not await call.turn.wait(max(0.0, min(_KEY_CHECK_INTERVAL_S, end - now()))):
            if now() >= end:
                raise StorageTimeoutError(
                    f"{call.operation.name} exceeded its timeout while it waited for earlier writes to the same key"
                )
            with self._lock:
                self._keys.advance(call.key)
        with self._lock:  # Wait until `advance` has given the turn, because `submit` replaces the turn.
            failure = call.previous_failure
        # Without this check, the calls for a locked row would time out one after another instead of concurrently.
        if failure is not None and now() - started >= self._lock_timeout:
            raise copy_error(failure)
        call.previous_failure = None

    async def _wait_for_row(self, call: AsyncCall, separately: Separately) -> Any:
        """Run a call whose row is locked. While the call may not wait in the server, check the row periodically."""
        waiters, end = self._lock_waiters, min(now() + self._lock_timeout, call.deadline or math.inf)
        while not waiters.try_acquire() and not await waiters.acquire(max(0.0, min(_PROBE_INTERVAL_S, end - now()))):
            if call.deadline is not None and now() >= call.deadline:
                raise StorageTimeoutError("the call exceeded its timeout while it waited for a locked row")
            try:
                return await separately(call, PROBE_LOCK_TIMEOUT_MS)
            except StorageTimeoutError as error:
                if error.sqlstate != LOCK_NOT_AVAILABLE or now() >= end:
                    raise
        try:
            return await separately(call, None)
        finally:
            waiters.release()

    def _new_queue(self, call: AsyncCall, durability: Durability) -> AsyncBatchQueue:
        """Create a queue. Calls with a timeout have a separate queue, whose batches end with their last deadline."""
        writes = call.operation.writes
        options = TransactionOptions(read_only=not writes, durability=durability, autocommit=writes)
        return AsyncBatchQueue(self._pool, call.operation, options, self._lock, self._keys, self._in_flight)


def max_bypassing(pool_size: int) -> int:
    """Return the number of concurrent calls from which batching pays off, limited to half of the pool."""
    return max(1, min(pool_size // 2, 5))


def failure_to_pass_on(error: MeshStorageError) -> MeshStorageError | None:
    """Return the error for later calls with the same key, if those calls would fail for the same reason."""
    if error.sqlstate != LOCK_NOT_AVAILABLE and not isinstance(error, UnavailableError):
        return None
    return type(error)(*error.args, sqlstate=error.sqlstate, retryable=error.retryable)


def _result(call: AsyncCall, row: Row) -> Any:
    try:
        return call.operation.result(call.item, row)
    except Exception as error:
        call.outcome = None
        if not call.operation.writes or (failure := with_outcome(error, "unknown")) is error:
            raise
        raise failure from error


def _raise_unless_finished(call: AsyncCall, *, is_withdrawn: bool) -> None:
    """Raise the error for a call whose timeout has expired, unless its batch finished at the last moment."""
    if is_withdrawn:  # This is the equivalent of a timeout while a separate call waits for a connection.
        raise StorageTimeoutError("the call exceeded its timeout before its batch was sent", retryable=True)
    if call.outcome is None:
        committed: Committed = "unknown" if call.operation.writes else "no"
        raise StorageTimeoutError("the call exceeded its timeout while its batch was running", committed=committed)
