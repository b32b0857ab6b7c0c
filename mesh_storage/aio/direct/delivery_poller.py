"""Wake the long polls whose receivers have due deliveries, with one query for all of them.

The query reads the deliveries that have become due since the previous query, and looks up each receiver once when its
wait begins. Its cost therefore depends on neither the number of waiting calls nor the backlog of other receivers.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections.abc import Mapping
from functools import partial

from mesh_storage.aio.concurrency import AsyncAlarms, AsyncSignal, start_detached
from mesh_storage.aio.direct.in_flight import AsyncInFlight
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.shards import is_single_server
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.errors import MeshStorageError, StorageTimeoutError
from mesh_storage.messaging.due_cursor import MAX_NAMES, POLL, DueCursor
from mesh_storage.messaging.sql.claim import DUE_BY_RECEIVER, DUE_OF_ALL_RECEIVERS
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.tables.pagination import MAX_ROWS
from mesh_storage.util import clock, gc_pacing
from mesh_storage.util.fork_safety import renew_after_fork

logger = logging.getLogger("mesh_storage")

_INTERVAL_S = 0.1
_QUERY_TIMEOUT_S = 2.0
_IDLE_S = 1.0
_RECHECKED = 10
"""The number of waiting receivers that each poll looks up again, to find rows that were restored or backdated."""
_WOKEN_AT_ONCE = 250
"""After waking this many receivers of a broadcast, the poller lets other calls run."""
_SCAN_LIMIT = 1000
"""In a distributed database, the number of due deliveries from which a poll filters by the waiting receivers."""
_OPTIONS = TransactionOptions(read_only=True)


class AsyncWaitingClaim(AsyncSignal):
    """One long poll. It has slots, because there may be a hundred thousand of them."""

    __slots__ = ("is_woken", "limit", "receivers")

    def __init__(self, receivers: tuple[str, ...], limit: int) -> None:
        self.receivers = receivers
        self.limit = limit
        self.is_woken = False
        self.arm()


class AsyncDeliveryPoller:
    """Polls for due deliveries on behalf of all waiting callers of one storage."""

    def __init__(self, pool: AsyncPool, in_flight: AsyncInFlight) -> None:
        self._pool = pool
        self._in_flight = in_flight
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start without waiting callers and without a background task."""
        self.alarms = AsyncAlarms()
        self.failure: MeshStorageError | None = None
        """A permanent error of the poll, or a transient error that has occurred twice in a row."""
        self.succeeded_at = -math.inf
        self._lock = threading.Lock()
        self._waiters: dict[str, list[AsyncWaitingClaim]] = {}
        """The waiting callers of each receiver, in arrival order."""
        self._all: set[AsyncWaitingClaim] = set()
        self._unchecked: dict[str, None] = {}
        """The receivers that the next poll looks up by name."""
        self._rotation: list[str] = []
        self._idle: set[tuple[str, ...]] = set()
        """The receivers of the waits that have ended without a delivery in the second before `_idle_until`."""
        self._idle_until = -math.inf
        self._task: object = None

    def was_idle(self, receivers: tuple[str, ...]) -> bool:
        """Return whether a wait for these receivers has just ended, so that a claim would probably find nothing."""
        return receivers in self._idle and clock.now() < self._idle_until

    def add(self, waiter: AsyncWaitingClaim) -> None:
        """Register a caller, who must call `remove` after its wait."""
        task = object()
        try:
            with self._lock:
                self._all.add(waiter)
                self._idle.discard(waiter.receivers)
                for name in waiter.receivers:
                    self._waiters.setdefault(name, []).append(waiter)
                    self._unchecked[name] = None
                if self._task is not None:
                    return
                self._task = task
                self.failure = None
            start_detached(partial(self._poll_while_needed, task), partial(self._end, task))
        except BaseException:
            self._end(task)
            raise

    def remove(self, waiter: AsyncWaitingClaim) -> None:
        """Forget a caller whose wait has ended."""
        with self._lock:
            waiter.give()
            self._all.discard(waiter)
            for name in waiter.receivers:
                waiters = self._waiters.get(name, [])
                if waiter in waiters:
                    waiters.remove(waiter)
                if not waiters:
                    self._waiters.pop(name, None)
                    self._unchecked.pop(name, None)

    def note_idle(self, receivers: tuple[str, ...]) -> None:
        """Record that a wait has expired."""
        if clock.now() >= self._idle_until:
            self._idle = set()
            self._idle_until = clock.now() + _IDLE_S
        self._idle.add(receivers)

    async def _poll_while_needed(self, task: object) -> None:
        cursor = DueCursor()
        has_failed = False
        started = clock.now()
        with self._in_flight.running():
            while True:
                await asyncio.sleep(max(_INTERVAL_S / 4, started + _INTERVAL_S - clock.now()))
                started = clock.now()
                with self._lock:
                    if self._task is not task or self._in_flight.is_closing:
                        return
                    if not self._all:
                        self._task = None
                        return
                gc_pacing.note_waiting(task, len(self._all))
                if not self._pool.listeners.allow_sharing():
                    return  # `_end` wakes the callers, which then poll for themselves.
                try:
                    due = await self._due(cursor)
                except MeshStorageError as error:
                    logger.debug("delivery poll failed", exc_info=error)
                    self.failure = error if has_failed or not is_transient(error) else None
                    has_failed = True
                    if not is_transient(error):
                        return
                else:
                    self.failure = None
                    self.succeeded_at = clock.now()
                    has_failed = False
                    await self._wake(due)

    async def _due(self, cursor: DueCursor) -> Mapping[str, int]:
        """Return receivers that have due deliveries, each with a lower bound on the number of those deliveries."""
        async with await self._pool.acquire(_OPTIONS) as transaction:
            transaction.connection.deadline = clock.now() + _QUERY_TIMEOUT_S
            if not await is_single_server(transaction):
                return await self._due_on_workers(transaction)
            names = self._take_unchecked(include_all=cursor.has_gap)
            try:
                (row,) = await transaction.fetch_all(POLL, cursor.parameters(names))
            except MeshStorageError:
                with self._lock:
                    self._unchecked.update(dict.fromkeys(names))
                raise
            return cursor.advance(row)

    def _take_unchecked(self, *, include_all: bool) -> list[str]:
        with self._lock:
            self._rotation = self._rotation or [*self._waiters]
            rechecked = [self._rotation.pop() for _ in range(min(_RECHECKED, len(self._rotation)))]
            self._unchecked.update(dict.fromkeys(self._waiters if include_all else rechecked))
            names = [*self._unchecked]
            self._unchecked = dict.fromkeys(names[MAX_NAMES:])
            return names[:MAX_NAMES]

    async def _due_on_workers(self, transaction: AsyncTransaction) -> dict[str, int]:
        """Poll without a cursor, because a Citus coordinator's snapshot does not list the workers' transactions."""
        due = await transaction.fetch_all(DUE_OF_ALL_RECEIVERS, {"limit": _SCAN_LIMIT})
        if sum(number for _, number in due) >= _SCAN_LIMIT:
            with self._lock:
                names = [*self._waiters]
            due = await transaction.fetch_all(DUE_BY_RECEIVER, {"receiver": names, "limit": MAX_ROWS})
        return {row[0]: row[1] for row in due}

    async def _wake(self, due: Mapping[str, int]) -> None:
        names = [name for name in due if name in self._waiters]
        for start in range(0, len(names), _WOKEN_AT_ONCE):
            with self._lock:
                for name in names[start : start + _WOKEN_AT_ONCE]:
                    self._wake_receiver(name, due[name])
            await asyncio.sleep(0)

    def _wake_receiver(self, name: str, unassigned: int) -> None:
        self._unchecked[name] = None  # A woken caller may leave deliveries behind for the other callers.
        for waiter in self._waiters.get(name, ()):
            if unassigned <= 0:
                break
            if not waiter.is_woken:
                unassigned -= waiter.limit
                waiter.is_woken = True
                waiter.give()

    def _end(self, task: object) -> None:
        """If `task` stopped before all callers had finished waiting, wake those callers."""
        gc_pacing.note_waiting(task, 0)
        with self._lock:
            if self._task is task:
                self._task = None
                for waiter in self._all:
                    waiter.is_woken = True
                    waiter.give()


def is_transient(error: MeshStorageError) -> bool:
    """Return whether a long poll keeps waiting after an error."""
    return error.retryable or isinstance(error, StorageTimeoutError)
