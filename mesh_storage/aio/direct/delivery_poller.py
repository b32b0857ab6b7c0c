"""Long polling for `messages.claim(wait=...)`: wait until a delivery is due, without holding a connection.

One background task queries which receivers have due deliveries, and wakes only as many callers as those deliveries
need. Each woken caller then claims for itself.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections import defaultdict
from functools import partial

from mesh_storage.aio.concurrency import AsyncTurn, start_detached
from mesh_storage.aio.direct.batch_sender import copy_error
from mesh_storage.aio.direct.in_flight import AsyncInFlight
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.errors import MeshStorageError, StorageTimeoutError
from mesh_storage.messaging.sql.claim import DUE_BY_RECEIVER, DUE_OF_ALL_RECEIVERS
from mesh_storage.postgres.connect.client_timeouts import check_open
from mesh_storage.postgres.statement import Row
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.tables.pagination import MAX_ROWS
from mesh_storage.util import clock
from mesh_storage.util.fork_safety import renew_after_fork

logger = logging.getLogger("mesh_storage")

_INTERVAL_S, _BACKLOG_INTERVAL_S = 0.1, 0.2
"""The time between two polls, normally and while the poll filters by the waiting receivers."""
_SCAN_LIMIT = 1000
"""The number of due deliveries that a poll reads regardless of their receivers. The cost of that query does not depend
on the number of waiting callers. If more deliveries are due, the poll filters by the waiting receivers."""
_BACKLOG_S = 5.0
"""How long the poll keeps filtering by receiver, before it checks whether the backlog has shrunk."""
_OPTIONS = TransactionOptions(read_only=True, timeout=2.0)


class _Waiter:
    def __init__(self, receivers: list[str], limit: int) -> None:
        self.receivers, self.limit, self.turn = receivers, limit, AsyncTurn()
        self.is_woken = False


class AsyncDeliveryPoller:
    """Polls for due deliveries on behalf of all waiting callers of one storage."""

    def __init__(self, pool: AsyncPool, in_flight: AsyncInFlight) -> None:
        self._pool, self._in_flight = pool, in_flight
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start without waiting callers and without a background task."""
        self._lock = threading.Lock()
        self._waiters = defaultdict[str, dict[_Waiter, None]](dict)
        """The waiting callers of each receiver, in arrival order."""
        self._all: set[_Waiter] = set()
        self._idle_since: dict[str, float] = {}
        """The receivers whose last wait has just ended without a delivery."""
        self._task: object = None
        self._failure: MeshStorageError | None = None
        self._has_backlog_until = -math.inf

    def was_idle(self, receivers: list[str]) -> bool:
        """Return whether a wait for these receivers has just ended, so that a claim would probably find nothing."""
        earliest = clock.now() - 1.0
        return all(self._idle_since.get(name, -math.inf) > earliest for name in receivers)

    async def wait(self, receivers: list[str], limit: int, until: float) -> bool:
        """Wait until a delivery may be due and return True, or return False at the time `until`.

        Raises:
            ClosedError: The storage was closed.
            MeshStorageError: The poll failed with a permanent error, or was still failing at the time `until`.
        """
        self._pool.check_caller()
        waiter = _Waiter(receivers, limit)
        try:
            self._add(waiter)
            is_woken = await waiter.turn.wait(max(0.0, until - clock.now()))
        finally:
            with self._lock:
                self._remove(waiter)
        check_open(closed=self._in_flight.is_closing)
        failure = self._failure
        if failure is not None and not (is_woken and is_transient(failure)):
            raise copy_error(failure)
        if not is_woken:
            with self._lock:
                self._note_idle(receivers)
        return is_woken

    def _add(self, waiter: _Waiter) -> None:
        task = object()
        try:
            with self._lock:
                self._all.add(waiter)
                for name in waiter.receivers:
                    self._waiters[name][waiter] = None
                    self._idle_since.pop(name, None)
                if self._task is not None:
                    return
                self._task, self._failure = task, None
            start_detached(partial(self._poll_while_needed, task), partial(self._end, task))
        except BaseException:
            self._end(task)
            raise

    def _remove(self, waiter: _Waiter) -> None:
        self._all.discard(waiter)
        for name in waiter.receivers:
            waiters = self._waiters[name]
            waiters.pop(waiter, None)
            if not waiters:
                del self._waiters[name]

    def _note_idle(self, receivers: list[str]) -> None:
        ended_at = clock.now()
        for name in receivers:
            self._idle_since.pop(name, None)  # Keep the dictionary in chronological order.
            self._idle_since[name] = ended_at
        while self._idle_since and self._idle_since[oldest := next(iter(self._idle_since))] < ended_at - 1.0:
            del self._idle_since[oldest]

    async def _poll_while_needed(self, task: object) -> None:
        caller = self._in_flight.new_caller()
        try:
            self._in_flight.add(caller)
            while True:
                await asyncio.sleep(_BACKLOG_INTERVAL_S if clock.now() < self._has_backlog_until else _INTERVAL_S)
                with self._lock:
                    if self._task is not task or self._in_flight.is_closing:
                        return
                    if not self._all:
                        self._task = None
                        return
                if not self._pool.listeners.allow_sharing():
                    return  # `_end` wakes the callers, which then poll for themselves.
                try:
                    due, self._failure = await self._due(), None
                except MeshStorageError as error:
                    logger.debug("delivery poll failed", exc_info=error)
                    due, self._failure = [], error
                    if not is_transient(error):
                        return
                self._wake(due)
        finally:
            self._in_flight.remove(caller)

    async def _due(self) -> list[Row]:
        """Return receivers that have due deliveries, each with the number of those deliveries."""
        async with await self._pool.acquire(_OPTIONS) as transaction:
            if clock.now() >= self._has_backlog_until:
                due = await transaction.fetch_all(DUE_OF_ALL_RECEIVERS, {"limit": _SCAN_LIMIT})
                if sum(number for _, number in due) < _SCAN_LIMIT:
                    return due
                self._has_backlog_until = clock.now() + _BACKLOG_S
            with self._lock:
                names = [*self._waiters]
            return await transaction.fetch_all(DUE_BY_RECEIVER, {"receiver": names, "limit": MAX_ROWS})

    def _wake(self, due: list[Row]) -> None:
        with self._lock:
            for name, number in due:
                unassigned = number
                for waiter in self._waiters.get(name, ()):
                    if unassigned <= 0:
                        break
                    if not waiter.is_woken:
                        waiter.is_woken, unassigned = True, unassigned - waiter.limit
                        waiter.turn.give()

    def _end(self, task: object) -> None:
        """If `task` stopped before all callers had finished waiting, wake those callers."""
        with self._lock:
            if self._task is task:
                self._task = None
                for waiter in [each for each in self._all if not each.is_woken]:
                    waiter.is_woken = True
                    waiter.turn.give()


def is_transient(error: MeshStorageError) -> bool:
    """Return whether a long poll keeps waiting after an error."""
    return error.retryable or isinstance(error, StorageTimeoutError)
