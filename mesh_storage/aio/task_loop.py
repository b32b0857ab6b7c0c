"""The loop that implements `every`: wait until a task is due, and run it under a lease."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Awaitable, Callable

from mesh_storage.aio.callbacks import call_handler, call_work, check_work
from mesh_storage.aio.concurrency import run_gracefully
from mesh_storage.aio.lease import AsyncLease
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.task_transaction import END_PREDECESSORS, AsyncTaskTransaction
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.aio.unit_of_work_context import AsyncLazyUnitOfWorkContext, AsyncUnitOfWorkContext
from mesh_storage.aio.waiter import interruptible_sleep
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError
from mesh_storage.kv.task_schedule import LEASE_PREFIX, MAX_NAME_LENGTH, SCHEDULE_PREFIX, TaskSchedule
from mesh_storage.messaging.consumer_options import (
    Stop,
    check_stop,
    find_raise_location,
    is_from_application,
)
from mesh_storage.postgres.statement import Statement
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.postgres.transaction.outage import TaskOutage
from mesh_storage.tables import validation
from mesh_storage.util.callbacks import check_arguments, check_done
from mesh_storage.util.durations import YEAR_S, Duration, check_seconds

logger = logging.getLogger("mesh_storage")

_LEASE_S = 10.0
_MAX_SLEEP_S = 30.0
"""The schedule is read again after this time, because an operator or a restore may have changed it."""
_BUSY_POLL_S = 1.0
_STOP_CHECK_S = 0.05
_INSUFFICIENT_PRIVILEGE = "42501"
_READING = TransactionOptions(read_only=True, timeout=5.0, overflow=True)
_WRITING = TransactionOptions(timeout=5.0, overflow=True)
_CLOCK = Statement("SELECT CAST(extract(epoch FROM clock_timestamp()) AS float8)")


class _RunContext(AsyncLazyUnitOfWorkContext):
    transaction_class = AsyncTaskTransaction


class AsyncTaskLoop:
    """One process's part in a periodic task."""

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        work: Callable[[AsyncUnitOfWork], Awaitable[object]],
        *,
        name: str,
        interval: Duration,
        stop: Stop | None,
    ) -> None:
        self._storage = storage
        self._pool = pool
        self._name = validation.text("name", name, MAX_NAME_LENGTH)
        self._key = SCHEDULE_PREFIX + self._name
        self._interval = check_seconds("interval", interval, YEAR_S)
        check_work("work", work)
        check_arguments("work", work, "uow")
        self._work = work
        self._stop = check_stop(stop)
        self._has_ended = False
        self._outage = TaskOutage(self._name)

    async def run(self) -> None:
        """Run the task whenever it is due, until the loop is stopped."""
        await run_gracefully(self._repeat, self._end)

    def _end(self) -> None:
        self._has_ended = True

    def _is_stopping(self) -> bool:
        return self._has_ended or (self._stop is not None and self._stop.is_set()) or self._pool.closed

    async def _repeat(self) -> None:
        while not self._is_stopping():
            try:
                pause = await self._run_if_due()
                self._outage.over()
            except ClosedError:
                return
            except MeshStorageError as error:
                pause = self._outage.pause(error)
            await interruptible_sleep(self._is_stopping, min(pause, _MAX_SLEEP_S), _STOP_CHECK_S)

    async def _run_if_due(self) -> float:
        """Return the seconds until the schedule should be read again."""
        schedule, _, now = await self._read_schedule()
        if (remaining := schedule.find_next_run(self._interval) - now) > 0:
            return remaining
        holder = f"{socket.gethostname()}:{os.getpid()}".encode()
        lease = AsyncLease(self._storage, self._pool, LEASE_PREFIX + self._name, holder, ttl=_LEASE_S, wait=0)
        try:
            async with lease:
                await self._end_predecessors()
                schedule, version, now = await self._read_schedule()
                if not version:  # The task must be listed, and become overdue, even if its first run never ends.
                    version = await self._write_schedule(schedule, version)
                if schedule.find_next_run(self._interval) <= now and not self._is_stopping():
                    await self._run_once(lease, schedule, version, now)
        except ConflictError:  # Another process holds the lease, or has changed the schedule.
            return min(self._interval / 2, _BUSY_POLL_S)
        return 0.0

    async def _run_once(self, lease: AsyncLease, schedule: TaskSchedule, version: int, started: float) -> None:
        context = _RunContext(self._storage, self._pool, TransactionOptions(fence=lease.fence(self._storage)))
        context.handler = self._work
        try:
            async with context as uow:
                check_done("work", await call_handler(call_work, self._work, uow))
                following = schedule.note_success(self._interval, started, await _read_clock(context.transaction))
                await uow.state.put(self._key, following.encode())
        except Exception as error:
            if isinstance(error, InvalidInputError) and error.field == "work" and not is_from_application(error):
                raise  # The function is of the wrong kind, so no run could succeed.
            self._log_failure(error, schedule.failures + 1)
            # The error's text may contain a secret, and the shared state is widely readable.
            reason = f"{type(error).__name__} at {find_raise_location(error)}"
            *_, now = await self._read_schedule()
            # If the commit has succeeded despite the error, or another process has run the task, the version differs.
            await self._write_schedule(schedule.note_failure(self._interval, now, reason), version)

    async def _read_schedule(self) -> tuple[TaskSchedule, int, float]:
        """Return the schedule, its row version and the database's time. A new task is due, and has the version 0."""
        context = AsyncUnitOfWorkContext(self._storage, self._pool, _READING)
        async with context as uow:
            entry = await uow.state.find(self._key)
            now = await _read_clock(context.transaction)
        if entry is None:
            return TaskSchedule(self._interval, due=now, next_run=now), 0, now
        return TaskSchedule.decode(self._name, entry.value), entry.version or 0, now

    async def _write_schedule(self, schedule: TaskSchedule, version: int) -> int:
        async with AsyncUnitOfWorkContext(self._storage, self._pool, _WRITING) as uow:
            return (await uow.state.put(self._key, schedule.encode(), if_version=version)).version or 0

    async def _end_predecessors(self) -> None:
        try:
            async with await self._pool.acquire(_READING) as transaction:
                await transaction.execute(END_PREDECESSORS, {"lease": LEASE_PREFIX + self._name})
        except MeshStorageError as error:
            if error.sqlstate != _INSUFFICIENT_PRIVILEGE:
                raise
            logger.warning(
                "could not end the transaction of a stalled run; run the task with the same role in all processes",
                extra={"event": "task", "task": self._name},
            )

    def _log_failure(self, error: Exception, attempts: int) -> None:
        raised_at = find_raise_location(error)
        logger.warning(
            "task %r failed, attempt %d: %s, raised at %s",
            self._name,
            attempts,
            type(error).__name__,
            raised_at,
            extra={
                "event": "task",
                "task": self._name,
                "attempts": attempts,
                "error": type(error).__name__,
                "raised_at": raised_at,
            },
        )
        logger.debug("task failed", exc_info=error)


async def _read_clock(transaction: AsyncTransaction) -> float:
    ((now,),) = await transaction.fetch_all(_CLOCK)
    return float(now)
