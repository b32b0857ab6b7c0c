"""Limit the connections that direct calls use for each Citus worker, so that one that hangs cannot fill the pool."""

from __future__ import annotations

import math
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

from mesh_storage._util.fork_safety import renew_after_fork
from mesh_storage.aio._citus.worker_pools import AsyncWorkerPools
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.semaphore import AsyncFairSemaphore
from mesh_storage.errors import StorageTimeoutError, UnavailableError

NO_FREE_SLOT = "the call was not sent, because its Citus worker is busy or not responding; check health() and pool_size"


def count_slots(pool_size: int) -> int:
    """Return how many batches, and how many other direct calls, may run for one worker at a time."""
    return max(1, pool_size // 3)


class AsyncWorkerRoute(NamedTuple):
    """How batches reach one worker."""

    worker: int
    slots: AsyncFairSemaphore
    """The connections that all batches for this worker may use."""
    direct: AsyncWorkerPools | None
    """The direct connections, or None if the batches always pass through the coordinator."""


class AsyncWorkerSlots:
    """A third of a pool's connections for each worker."""

    def __init__(self, pool: AsyncPool) -> None:
        self._pool = pool
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start with all slots free."""
        self._semaphores: dict[int, AsyncFairSemaphore] = {}

    def get(self, worker: int) -> AsyncFairSemaphore:
        return self._semaphores.setdefault(worker, AsyncFairSemaphore(count_slots(self._pool.size)))

    def hold(self, worker: int, timeout: float | None) -> AbstractAsyncContextManager[None]:
        limit = min(self._pool.timeout, timeout or math.inf)
        error_class = StorageTimeoutError if limit == timeout else UnavailableError
        return self.get(worker).hold(limit, lambda: error_class(NO_FREE_SLOT, retryable=True))
