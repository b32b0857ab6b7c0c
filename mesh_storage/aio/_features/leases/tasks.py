"""The loop that implements `every`: wait until a task is due and its grace period is over, and run it under a lease."""

import logging
import os
import socket
from collections.abc import Awaitable, Callable, Iterable
from contextlib import nullcontext, suppress
from contextvars import copy_context
from dataclasses import replace
from typing import Any, Self
from weakref import WeakMethod

from mesh_storage._features.kv.timing import LEASE_PREFIX, MAX_NAME_LENGTH, SCHEDULE_PREFIX, UPTIME_PREFIX, TaskSchedule
from mesh_storage._features.queue.handlers import Stop, choose_stop
from mesh_storage._mapping import validation
from mesh_storage._postgres.connect.client_timeouts import check_open
from mesh_storage._postgres.statement import Statement
from mesh_storage._postgres.tenancy import Tenancy
from mesh_storage._postgres.transaction.error_mapping import has_met_hidden_row
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import LogThrottle, track_task
from mesh_storage._postgres.transaction.tenants import TenantName, to_tenant_name
from mesh_storage._util.arguments import YEAR_S, Duration, check_arguments, check_done, check_seconds
from mesh_storage._util.tracebacks import find_own_message, find_raise_location, is_from_application
from mesh_storage.aio._concurrency.callbacks import call_for_result, call_handler, call_work, check_work
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask, run_gracefully, run_in_context
from mesh_storage.aio._features.changes.waiter import STOP_CHECK_S, interruptible_sleep
from mesh_storage.aio._features.leases.lease import AsyncLease
from mesh_storage.aio._features.leases.locking_transactions import END_PREDECESSORS, AsyncTaskTransaction
from mesh_storage.aio._features.leases.requests import begin_request
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.tenants import acting_as
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._unit_of_work_context import AsyncLazyUnitOfWorkContext, finish_handler
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError

logger = logging.getLogger("mesh_storage")

_LEASE_S = 10.0
_MAX_SLEEP_S = 30.0
"""The schedule is read again after this time, because an operator or a restore may have changed it."""
_BUSY_POLL_S = 1.0
_SLOW_INTERVALS = 3
_MIN_SLOW_S = 0.5
_INSUFFICIENT_PRIVILEGE = "42501"
_READING = TransactionOptions(read_only=True, timeout=5.0)
_WRITING = TransactionOptions(timeout=5.0)
_AUTOCOMMITTING = TransactionOptions(timeout=5.0, autocommit=True)
_CLOCK = Statement("SELECT CAST(extract(epoch FROM clock_timestamp()) AS float8)")

_MIN_TTL_S = 1.0
_MAX_TTL_S = 10.0
_SERVER_TIME = Statement("SELECT clock_timestamp()")
_REACH_WORKERS = Statement("SELECT 1 FROM mesh_node_state LIMIT 1")
"""Fails while a Citus worker is down, as the heartbeats of that worker's nodes do."""


class _RunContext(AsyncLazyUnitOfWorkContext):
    transaction_class = AsyncTaskTransaction
    calls_handler = True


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
        grace: Duration | None,
        tenants: Callable[[], Awaitable[Iterable[TenantName]]] | None,
        stop: Stop | None,
    ) -> None:
        self._storage = storage
        self._pool = pool
        self._name = validation.text("name", name, MAX_NAME_LENGTH)
        self._key = SCHEDULE_PREFIX + self._name
        self._interval = check_seconds("interval", interval, YEAR_S)
        grace_s = 0.0 if grace is None else check_seconds("grace", grace, YEAR_S, shortest=0)
        self._grace = AsyncGracePeriod(storage, pool, self._name, grace_s)
        self._slow_s = max(self._interval * _SLOW_INTERVALS, _MIN_SLOW_S)
        self._slow_runs = LogThrottle()
        check_work("work", work)
        check_arguments("work", work, "uow")
        self._work = work
        if tenants is not None:
            check_work("tenants", tenants)
            check_arguments("tenants", tenants)
            if pool.tenancy is None:
                raise InvalidInputError("tenants needs a storage that was opened with tenant=", field="tenants")
        self._tenants = tenants
        self._stop = choose_stop(stop)
        self._has_ended = False
        self._outage = track_task(self._name)

    async def run(self) -> None:
        """Run the task whenever it is due, until the loop is stopped."""
        async with self._grace:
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
            await interruptible_sleep(self._is_stopping, min(pause, _MAX_SLEEP_S), STOP_CHECK_S)

    async def _run_if_due(self) -> float:
        """Return the seconds until the schedule should be read again."""
        schedule, version, now = await self._read_schedule()
        if not version:  # The task must be listed, and become overdue, even if its first run never starts or ends.
            await self._create_schedule(schedule)
        next_run = schedule.find_next_run(self._interval)
        if next_run > now + self._interval:
            with suppress(ConflictError):
                await self._write_schedule(schedule.note_clock_reset(self._interval, now), version)
            return 0.0
        if next_run > now:
            return next_run - now
        if remaining := await self._grace.read_remaining():
            return remaining
        holder = f"{socket.gethostname()}:{os.getpid()}".encode()
        lease = AsyncLease(self._storage, self._pool, LEASE_PREFIX + self._name, holder, ttl=_LEASE_S, wait=0)
        try:
            async with lease:
                await self._end_predecessors()
                schedule, version, now = await self._read_schedule()
                is_due = version and schedule.find_next_run(self._interval) <= now
                # The statements since the last check may have waited through an outage.
                if is_due and not await self._grace.read_remaining() and not self._is_stopping():
                    await self._run_once(lease, schedule, version, now)
        except ConflictError:  # Another process holds the lease, or has changed the schedule.
            await self._limit_lease()
            return min(self._interval / 2, _BUSY_POLL_S)
        return 0.0

    async def _run_once(self, lease: AsyncLease, schedule: TaskSchedule, version: int, started: float) -> None:
        options = TransactionOptions(fence=lease.fence(self._storage))
        tenant_failure: str | None = None

        async def record_success(uow: AsyncUnitOfWork, transaction: AsyncTransaction) -> None:
            ended = await _read_clock(transaction)
            following = schedule.note_success(self._interval, started, ended)
            if tenant_failure is not None:
                following = replace(following, last_failure=ended, last_error=tenant_failure)
            async with acting_as(transaction, self._pool.assign_owner(options).tenant):
                await uow.state.put(self._key, following.encode())

        async def run() -> None:
            context = self._create_context(options)
            async with context as uow:
                variables = copy_context()  # The schedule belongs to the task's tenant, whichever one the work selects.
                if self._tenants is None:
                    await self._call_work(uow, context.transaction)
                await run_in_context(variables, record_success, uow, context.transaction)

        # A timer also reports a run that never ends.
        timer = AsyncPeriodicTask(WeakMethod(self._log_slow_run), self._slow_s)
        try:
            if self._tenants is not None and self._pool.tenancy is not None:
                tenant_failure = await self._run_for_tenants(lease, options, self._pool.tenancy, self._tenants)
            await run_in_context(copy_context(), run)
        except Exception as error:
            if _is_of_wrong_kind(error):
                raise
            self._log_failure(error, schedule.failures + 1)
            *_, now = await self._read_schedule()
            # If the commit has succeeded despite the error, or another process has run the task, the version differs.
            await self._write_schedule(schedule.note_failure(self._interval, now, _describe(error)), version)
        finally:
            await timer.stop()

    def _create_context(self, options: TransactionOptions) -> _RunContext:
        context = _RunContext(self._storage, self._pool, options)
        context.handler = self._work
        return context

    async def _call_work(self, uow: AsyncUnitOfWork, transaction: AsyncTransaction) -> None:
        transaction.commits.restrict("not by the session")
        check_done("work", await call_handler(call_work, self._work, uow))
        await finish_handler(transaction)

    async def _run_for_tenants(
        self, lease: AsyncLease, options: TransactionOptions, tenancy: Tenancy, list_tenants: Callable[[], Any]
    ) -> str | None:
        """Call the work as each tenant, and describe the failures, if any. A retry would affect the other tenants."""

        async def run_as(tenant: object) -> None:
            if not to_tenant_name(tenant):
                raise InvalidInputError("tenants has returned an empty name", field="tenant")
            with tenancy.select(tenant):
                context = self._create_context(options)
                async with context as uow:
                    await self._call_work(uow, context.transaction)

        tenants = await run_in_context(copy_context(), _list_tenants, tenancy, list_tenants)
        reasons: list[str] = []
        for tenant in tenants:
            check_open(closed=self._pool.closed)
            lease.term.raise_if_lost()
            try:
                await run_in_context(copy_context(), run_as, tenant)
            except Exception as error:
                if _is_of_wrong_kind(error):
                    raise
                self._log_failure(error, 1, str(tenant))
                reasons.append(_describe(error))
        return f"{reasons[-1]}, for {len(reasons)} of {len(tenants)} tenants" if reasons else None

    async def _read_schedule(self) -> tuple[TaskSchedule, int, float]:
        """Return the schedule, its row version and the database's time. A new task is due, and has the version 0."""
        async with begin_request(self._storage, self._pool, "tasks", _READING) as (uow, transaction):
            entry = await uow.state.find(self._key)
            now = await _read_clock(transaction)
        if entry is None:
            return TaskSchedule(self._interval, due=now, next_run=now), 0, now
        return TaskSchedule.decode(self._name, entry.value), entry.version or 0, now

    async def _write_schedule(self, schedule: TaskSchedule, version: int) -> None:
        async with begin_request(self._storage, self._pool, "tasks", _WRITING) as (uow, _):
            await uow.state.put(self._key, schedule.encode(), if_version=version)

    async def _create_schedule(self, schedule: TaskSchedule) -> None:
        try:
            await self._write_schedule(schedule, 0)
        except MeshStorageError as error:
            if has_met_hidden_row(error) or (isinstance(error, ConflictError) and not error.actual):
                raise ConflictError(
                    f"the name of task {self._name!r} is taken, probably by a schedule that row-level security hides "
                    "from this role; use names that are unique across tenants"
                ) from error
            if not isinstance(error, ConflictError):
                raise

    async def _limit_lease(self) -> None:
        """Shorten a lease from before the clock was set back. Its holder may have died, or else will renew it."""
        async with begin_request(self._storage, self._pool, "tasks", _AUTOCOMMITTING) as (uow, transaction):
            entry = await uow.state.find(LEASE_PREFIX + self._name)
            latest = await _read_clock(transaction) + _LEASE_S
            if entry and entry.version and entry.expires_at and entry.expires_at.timestamp() > latest:
                with suppress(ConflictError):
                    await uow.state.touch(entry.key, if_version=entry.version, ttl=_LEASE_S)

    async def _end_predecessors(self) -> None:
        try:
            async with begin_request(self._storage, self._pool, "tasks", _READING) as (_, transaction):
                await transaction.execute(END_PREDECESSORS, {"lease": LEASE_PREFIX + self._name})
        except MeshStorageError as error:
            if error.sqlstate != _INSUFFICIENT_PRIVILEGE:
                raise
            logger.warning(
                "could not end the transaction of a stalled run; run the task with the same role in all processes",
                extra={"event": "task", "task": self._name},
            )

    async def _log_slow_run(self) -> None:
        if self._slow_runs.due():
            logger.warning(
                "task %r has been running for %g s, far longer than its interval of %g s",
                self._name,
                self._slow_s,
                self._interval,
                extra={"event": "task", "task": self._name, "duration_s": self._slow_s},
            )

    def _log_failure(self, error: Exception, attempts: int, tenant: str | None = None) -> None:
        occasion = f", attempt {attempts}" if tenant is None else f" for tenant {tenant!r}"
        raised_at = find_raise_location(error)
        message = find_own_message(error)
        logger.warning(
            "task %r failed%s: %s, raised at %s%s",
            self._name,
            occasion,
            type(error).__name__,
            raised_at,
            "" if message is None else f" ({message})",
            extra={
                "event": "task",
                "task": self._name,
                "attempts": attempts,
                "tenant": tenant,
                "error": type(error).__name__,
                "raised_at": raised_at,
            },
        )
        logger.debug("task failed", exc_info=error)


def _describe(error: Exception) -> str:
    """Leave out the error's text, because it may contain a secret, and the shared state is widely readable."""
    return f"{type(error).__name__} at {find_raise_location(error)}"


def _is_of_wrong_kind(error: Exception) -> bool:
    """Return whether an error says that a function of the task is of the wrong kind, so that no run could succeed."""
    return (
        isinstance(error, InvalidInputError) and error.field in ("work", "tenants") and not is_from_application(error)
    )


async def _list_tenants(tenancy: Tenancy, list_tenants: Callable[[], Any]) -> list[object]:
    """Call the application's function outside a tenant, and return its tenants without repetitions."""
    with tenancy.select(None) if tenancy.read().name else nullcontext():
        tenants: Any = await call_handler(call_for_result, list_tenants)
        if isinstance(tenants, (str, bytes)) or not hasattr(tenants, "__iter__"):
            raise InvalidInputError(f"tenants must return a list, not {type(tenants).__name__}", field="tenants")
        return [*dict.fromkeys(tenants)]


async def _read_clock(transaction: AsyncTransaction) -> float:
    ((now,),) = await transaction.fetch_all(_CLOCK)
    return float(now)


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
        async with begin_request(self._storage, self._pool, "tasks", _AUTOCOMMITTING) as (uow, transaction):
            if self._pool.is_distributed:
                await transaction.fetch_all(_REACH_WORKERS)
            entry = await uow.state.find(self._key)
            ((now,),) = await transaction.fetch_all(_SERVER_TIME)
            if entry is not None and entry.updated_at > now:
                # The clock was set back, so the entry would have survived an outage.
                with suppress(ConflictError):
                    await uow.state.delete(self._key, if_version=entry.version)
                entry = None
            if entry is None or (now - entry.updated_at).total_seconds() >= self._pause / 2:
                entry = await uow.state.put(self._key, b"", ttl=self._ttl)
            return float((now - entry.created_at).total_seconds())
