"""The grace period of a periodic task: measure for how long its processes have been able to reach the database."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Self
from weakref import WeakMethod

from mesh_storage._kv.task_schedule import UPTIME_PREFIX
from mesh_storage._postgres.statement import Statement
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.errors import ConflictError, MeshStorageError

logger = logging.getLogger("mesh_storage")

_MIN_TTL_S = 1.0
_MAX_TTL_S = 10.0
_OPTIONS = TransactionOptions(timeout=5.0, autocommit=True, overflow=True)
_SERVER_TIME = Statement("SELECT clock_timestamp()")
_REACH_WORKERS = Statement("SELECT 1 FROM mesh_node_state LIMIT 1")
"""Fails while a Citus worker is down, as the heartbeats of that worker's nodes do."""


class AsyncGracePeriod:
    """Renews a task's uptime entry for the duration of a `with` block, also during a long run.

    All processes renew one expiring state entry. It expires only if none of them reaches the database, and the next
    renewal then creates it again. Its age is therefore the time since the last outage, whichever processes have
    restarted.
    """

    def __init__(self, storage: object, pool: AsyncPool, task: str, seconds: float) -> None:
        self._storage = storage
        self._pool = pool
        self._key = UPTIME_PREFIX + task
        self._seconds = seconds
        self._ttl = min(max(seconds / 4, _MIN_TTL_S), _MAX_TTL_S)
        self._pause = self._ttl / 4
        self._renewal: AsyncPeriodicTask | None = None

    async def __aenter__(self) -> Self:
        if self._seconds:
            self._renewal = AsyncPeriodicTask(WeakMethod(self._renew_in_background), self._pause)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._renewal is not None:
            await self._renewal.stop()

    async def read_remaining(self) -> float:
        """Return the seconds until the grace period ends, or 0 if it has ended."""
        return max(0.0, self._seconds - await self._renew()) if self._seconds else 0.0

    async def _renew_in_background(self) -> float:
        try:
            await self._renew()
        except MeshStorageError as error:  # The task's loop reports the error when the task is due.
            logger.debug("renewal failed", exc_info=error)
        return self._pause

    async def _renew(self) -> float:
        """Renew the entry unless another process has just done so, and return its age in seconds."""
        context = AsyncUnitOfWorkContext(self._storage, self._pool, _OPTIONS)
        async with context as uow:
            if self._pool.is_distributed:
                await context.transaction.fetch_all(_REACH_WORKERS)
            entry = await uow.state.find(self._key)
            ((now,),) = await context.transaction.fetch_all(_SERVER_TIME)
            if entry is not None and entry.updated_at > now:
                # The clock was set back, so the entry would have survived an outage.
                with suppress(ConflictError):
                    await uow.state.delete(self._key, if_version=entry.version)
                entry = None
            if entry is None or (now - entry.updated_at).total_seconds() >= self._pause / 2:
                entry = await uow.state.put(self._key, b"", ttl=self._ttl)
            return float((now - entry.created_at).total_seconds())
