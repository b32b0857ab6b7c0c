"""Detect failed Citus workers, so that work for the receivers of several workers can leave them out.

A statement that reaches a failed worker aborts its transaction. If the worker is frozen, the statement cannot even be
cancelled. Workers are therefore probed in the background, on connections that no unit of work needs.
"""

import logging
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol
from weakref import WeakMethod

from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import is_unavailable_or_timed_out
from mesh_storage._postgres.transaction.states import OPEN, TransactionState
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask, join_owned, start, wait_at_most
from mesh_storage.aio._postgres.connection import AsyncServerConnection
from mesh_storage.aio._postgres.deadline_connection import ACTIVE
from mesh_storage.errors import MeshStorageError

logger = logging.getLogger("mesh_storage")

type ReceiversByWorker = Mapping[int, list[str]]

_PROBE = Statement("SELECT 1 FROM mesh_deliveries WHERE receiver = :receiver AND message_id = ''")
_PROBING = TransactionOptions(read_only=True, overflow=True, timeout=10.0)
_PATIENCE_S = 1.0
"""A worker that has not answered a probe for this long counts as failed, until it answers."""
_RECOVERY_PATIENCE_S = 0.1
"""How long callers wait to learn whether a failed worker is back."""
_MAX_AGE_S = 1.0
_WATCH_INTERVAL_S = 0.5


class _Transaction(Protocol):
    """The part of a transaction that probes and watchdogs use."""

    state: TransactionState

    @property
    def connection(self) -> AsyncServerConnection: ...

    async def fetch_all(self, statement: Statement, parameters: Parameters) -> list[Row]: ...


class _ProbePool(Protocol):
    """The part of a connection pool that probes use."""

    closed: bool

    async def acquire(self, options: TransactionOptions) -> AbstractAsyncContextManager[_Transaction]: ...

    async def close(self) -> None: ...


class _Probe:
    """One query to one worker, which runs in the background."""

    def __init__(self, pool: _ProbePool, receiver: str, *, had_failed: bool) -> None:
        self.started_at = now()
        self.had_failed = had_failed
        """Whether the worker's previous probe failed."""
        self.has_answered = False
        self.transaction: _Transaction | None = None
        self.task = start(pool, self._run, pool, receiver)

    async def _run(self, pool: _ProbePool, receiver: str) -> None:
        try:
            async with await pool.acquire(_PROBING) as self.transaction:
                if not pool.closed:
                    await self.transaction.fetch_all(_PROBE, {"receiver": receiver})
        except MeshStorageError as error:
            # Any other error, such as a missing privilege, must reach the caller through its own statement.
            if is_unavailable_or_timed_out(error):
                if not self.had_failed and not pool.closed:
                    logger.warning(
                        "a worker of the distributed database is unavailable; claims skip its receivers",
                        extra={"event": "consume", "receiver": receiver, "sqlstate": error.sqlstate},
                    )
                return
        self.has_answered = True


class AsyncWorkerMonitor:
    """Probes workers on demand for all users of one pool, with at most one connection per worker."""

    def __init__(self, create_pool: Callable[[], _ProbePool]) -> None:
        self._create_pool = create_pool
        self._pool: _ProbePool | None = None
        self._probes: dict[int, _Probe] = {}
        self._lock = threading.Lock()
        self._is_closed = False

    async def find_failed(self, groups: ReceiversByWorker, *, fresh: bool = False) -> set[int]:
        """Return the workers to leave out. Unless `fresh` is set, a worker that has answered recently is trusted.

        If no worker answers, the cause may be the coordinator or a lock. None is left out then, so that the caller's
        own statement waits or raises as usual.
        """
        with self._lock:
            if len(groups) <= 1 or self._is_closed:
                return set()
            probes = {worker: self._probe(worker, names[0], fresh=fresh) for worker, names in groups.items()}
        for probe in probes.values():
            remaining = probe.started_at + (_RECOVERY_PATIENCE_S if probe.had_failed else _PATIENCE_S) - now()
            if remaining > 0 and not probe.task.done():
                await wait_at_most(probe.task, remaining)
        failed = {worker for worker, probe in probes.items() if not probe.has_answered}
        return failed if len(failed) < len(groups) else set()

    async def close(self) -> None:
        with self._lock:
            self._is_closed = True
        if self._pool is not None:
            await self._pool.close()
            for probe in self._probes.values():
                _disconnect(probe.transaction)
            await join_owned(self._pool)

    def _probe(self, worker: int, receiver: str, *, fresh: bool) -> _Probe:
        """Return the worker's running or recent probe, or start another."""
        self._pool = self._pool or self._create_pool()
        last = self._probes.get(worker)
        if last is not None:
            is_recent = now() - last.started_at < _MAX_AGE_S
            if not last.task.done() or (is_recent and not (fresh and last.has_answered)):
                return last
        self._probes[worker] = _Probe(self._pool, receiver, had_failed=last is not None and not last.has_answered)
        return self._probes[worker]


@dataclass(eq=False, repr=False)
class AsyncWatchdog:
    """During a `with` block, disconnects a transaction that waits for a statement while one of `workers` has failed."""

    monitor: AsyncWorkerMonitor
    groups: ReceiversByWorker
    workers: Collection[int]
    get_transaction: Callable[[], _Transaction | None]
    _has_disconnected = False

    async def __aenter__(self) -> None:
        self._task = AsyncPeriodicTask(WeakMethod(self._check), _WATCH_INTERVAL_S) if len(self.groups) > 1 else None

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._task is not None:
            await self._task.stop()
        if isinstance(error, MeshStorageError) and is_unavailable_or_timed_out(error):
            error.retryable |= self._has_disconnected and error.committed == "no"
            await self.monitor.find_failed(self.groups, fresh=True)  # A retry must not meet the same worker.

    async def _check(self) -> float | None:
        if _is_waiting(transaction := self.get_transaction()):
            failed = await self.monitor.find_failed(self.groups, fresh=True)
            if not failed.isdisjoint(self.workers):
                self._has_disconnected = True
                _disconnect(transaction)
                return None
        return _WATCH_INTERVAL_S


def _is_waiting(transaction: _Transaction | None) -> bool:
    return (
        transaction is not None
        and transaction.connection.pgconn.transaction_status == ACTIVE
        and transaction.state is OPEN
    )


def _disconnect(transaction: _Transaction | None) -> None:
    if transaction is not None and _is_waiting(transaction):
        transaction.connection.abort(disconnect=True)
