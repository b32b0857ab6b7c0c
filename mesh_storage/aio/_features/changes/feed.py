"""The shared reader of changes: the waiting watches of the same tables need one query for each wake.

There is no background task. One of the waiting watches is the driver. It waits for a notification or a poll, reads the
changes for all that are waiting, and wakes only those that have any. A watch whose caller is busy takes no part, and
later resumes from its own cursor, so it neither delays the others nor accumulates changes.

The shared query is only an optimization. If it fails, is late, is too large, or might return rows that a watch must not
see, each watch is woken to read for itself, in its own context.
"""

import asyncio
import logging
import math
import threading
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import NamedTuple

from mesh_storage._features.changes.cursor import Cursor
from mesh_storage._features.changes.ending import Ending
from mesh_storage._features.changes.sql import ChangeQuery
from mesh_storage._postgres.channels import Channels
from mesh_storage._postgres.statement import Row
from mesh_storage._postgres.tenancy import TenantBinding
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._util import clock
from mesh_storage._util.fork_safety import Process
from mesh_storage.aio._concurrency.primitives import AsyncAlarms, AsyncSignal, for_other_threads
from mesh_storage.aio._features.changes.waiter import STOP_CHECK_S, AsyncWaiter, Pacing
from mesh_storage.aio._postgres.pool import AsyncPool, WaitersBusyError
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories.changes import AsyncChangeReader
from mesh_storage.errors import MeshStorageError

logger = logging.getLogger("mesh_storage")

_SHARED = TransactionOptions(read_only=True, overflow=True, timeout=1.0)
"""After this timeout, the watches read for themselves, because the driver's connection may have gone silent."""
_LONGEST_CHECK_S = 0.25
"""The driver checks whether a watch should end at least this often, however many `stop` events there are."""
_OWN_CHECK_S = 1.0
"""The other watches check that for themselves this often, because the driver may be waiting for a query."""
_LONGEST_PAUSE_S = 0.01
_PAUSE_PER_READER_S = 0.002
"""Watches that read for themselves are woken for at most 500 queries per second, or once per poll."""
_BEHIND_S = 0.1
"""A watch that has been away for this long catches up alone, so that its backlog does not slow the shared query."""


class Reading(NamedTuple):
    """The outcome of a query for changes."""

    started: float
    query: ChangeQuery
    cursor: Cursor


class AsyncFollower(AsyncSignal):
    """The position of one watch, which the driver may advance while the watch waits, and its signal."""

    def __init__(
        self, reader: AsyncChangeReader, cursor: Cursor | None, ending: Ending, binding: TenantBinding | None
    ) -> None:
        self.reader = reader
        self.cursor = cursor
        """The cursor from which the next query resumes. If it is None, the query reads all current entries."""
        self.seen_at: float | None = None
        """The `clock.now()` time up to which the caller has seen all changes, or None before the first query."""
        self.is_woken = False
        self.received: tuple[Reading, list[Row]] | None = None
        """The changes that the driver has read for this watch."""
        self.wake_seen: object = None
        """The feed's latest wake when the last query for this watch began."""
        self.had_changes = False
        self.ending = ending
        self._binding = binding

    @asynccontextmanager
    async def begin(
        self, pool: AsyncPool, options: TransactionOptions, patience: float = math.inf
    ) -> AsyncGenerator[AsyncTransaction]:
        """Provide a transaction for one query of this watch.

        The query is aborted when the watch should end, or when the server has sent nothing for `patience` seconds.
        """
        if self._binding is not None:
            options = options._replace(tenant=self._binding.tenant)
        async with await pool.acquire(options) as transaction:
            connection = transaction.connection
            with connection.aborting_if(lambda silence: silence > patience or self.ending.is_due()):
                yield transaction

    def advance(self, reading: Reading) -> None:
        self.cursor = reading.cursor
        self.seen_at = reading.started


class AsyncFeed:
    """Serves the watches of one storage that read the same tables at the same interval."""

    def __init__(self, pool: AsyncPool, channels: Channels, interval: float) -> None:
        self.process = Process.current
        self._pool = pool
        self._channels = channels
        self._interval = interval
        self._waiter = AsyncWaiter(pool, interval)
        self._pacing = Pacing(_LONGEST_PAUSE_S)
        self._on_notification = for_other_threads(self._note_wake)
        self._alarms = AsyncAlarms()
        self._lock = threading.Lock()
        self._waiting: dict[AsyncFollower, None] = {}
        self._leaving: dict[AsyncFollower, None] = {}
        """The watches that were woken. Each signals the next, so that their threads do not compete for the GIL."""
        self._driver: AsyncFollower | None = None
        self._last_wake = object()
        """An object that is replaced whenever the tables may have changed."""
        self._resume_at = 0.0
        self._check_at = 0.0

    def listen(self, follower: AsyncFollower) -> None:
        if self._pool.notifier is not None:
            self._pool.notifier.listen(follower, self._on_notification, self._channels)
        follower.wake_seen = None  # It has missed the earlier notifications.

    def begin_read(self, follower: AsyncFollower) -> None:
        follower.wake_seen = self._last_wake

    async def wait(self, own: AsyncFollower, until: float) -> None:
        """Wait to be woken, until a `clock.now()` time, or until the watch should end."""
        is_current = own.wake_seen is self._last_wake
        if not is_current and clock.now() - (own.seen_at or 0.0) > _BEHIND_S:
            own.is_woken = True
            return
        if is_current and own.had_changes:
            self._pacing.reset()
        own.had_changes = False
        try:
            with self._lock:
                own.arm()
                self._waiting[own] = None
                self._driver = self._driver or own
                if own.wake_seen is not self._last_wake and self._driver is not own:
                    self._driver.give()
            while not own.ending.is_due() and clock.now() < until:
                pause = _OWN_CHECK_S
                if self._driver is own:
                    pause = min(await self._drive(own), self._signal_ending(own))
                if pause > 0 and not own.is_woken:
                    await own.wait(self._alarms, min(until, clock.now() + pause))
                if own.is_woken:
                    return
                with self._lock:
                    own.give()
                    own.arm()
                    self._driver = self._driver or own
        finally:
            with self._lock:
                own.give()
                self._waiting.pop(own, None)
                self._leaving.pop(own, None)
                if self._driver is own:
                    self._driver = None
                self._signal_next()

    def interrupt(self, follower: AsyncFollower) -> None:
        with self._lock:
            if follower in self._waiting:
                follower.give()

    def _signal_ending(self, driver: AsyncFollower) -> float:
        """Signal the watches that should end, and return the seconds until the next check.

        Watches with the same `stop` and leases need one check. The checks get rarer as the number of the others grows.
        """
        if clock.now() >= self._check_at:
            with self._lock:
                endings = {follower.ending.key: follower.ending for follower in self._waiting}
            endings.pop(Ending.NO_KEY, None)
            self._check_at = clock.now() + min(_LONGEST_CHECK_S, STOP_CHECK_S * (len(endings) or math.inf))
            endings.pop(driver.ending.key, None)  # The next driver checks for itself too, and so on.
            if due := {key for key, ending in endings.items() if ending.is_due()}:
                with self._lock:
                    for follower in self._waiting:
                        if follower.ending.key in due:
                            follower.give()
        return max(self._check_at - clock.now(), STOP_CHECK_S / 2)

    def _wake(self, follower: AsyncFollower) -> None:
        del self._waiting[follower]
        self._leaving[follower] = None
        follower.is_woken = True

    def _signal_next(self) -> None:
        """Let the next woken watch leave. After the last one, make sure that a waiting watch is the driver."""
        if self._leaving:
            next(iter(self._leaving)).give()
        elif self._driver is None and self._waiting:
            next(iter(self._waiting)).give()

    def _note_wake(self, _channels: object = None) -> None:
        self._last_wake = object()
        with self._lock:
            if self._driver is not None:
                self._driver.give()

    async def _drive(self, driver: AsyncFollower) -> float:
        """Take the next step for all waiting watches, and return the seconds until the following one."""
        if self._pool.notifier is not None:
            self._pool.notifier.resume()
        if not self._waiter.next_delay:
            await self._poll()
        wake = self._last_wake
        with self._lock:
            outdated = [follower for follower in self._waiting if follower.wake_seen is not wake]
        if not outdated:
            return self._waiter.next_delay
        if (pause := max(self._resume_at, self._pacing.next_at) - clock.now()) > 0:
            await asyncio.sleep(min(pause, _LONGEST_PAUSE_S))  # Further notifications would only interrupt a wait.
            return 0.0
        self._pacing.note_query()
        if len(outdated) > 1 and self._pool.tenancy is None and self._pool.listeners.are_shareable():
            try:
                await self._read_for(driver, outdated, wake)
            except WaitersBusyError:
                return 0.0
            except MeshStorageError as error:
                logger.debug("the shared query for changes failed", exc_info=error)
        with self._lock:
            alone = [follower for follower in outdated if follower.wake_seen is not wake and follower in self._waiting]
            for follower in alone:
                self._wake(follower)
            if driver not in self._leaving:
                self._signal_next()
        self._resume_at = clock.now() + min(self._interval, _PAUSE_PER_READER_S * (len(alone) - 1))
        return 0.0

    async def _poll(self) -> None:
        try:
            if await self._waiter.should_query():
                self._note_wake()
        except BaseException:  # The next driver must not take the result of an interrupted poll for granted.
            self._note_wake()
            raise
        self._waiter.mark_valid()
        with self._lock:
            for follower in self._waiting:
                if follower.wake_seen is self._last_wake:
                    follower.seen_at = max(follower.seen_at or 0.0, self._waiter.polled_at)

    async def _read_for(self, driver: AsyncFollower, followers: list[AsyncFollower], wake: object) -> None:
        """Try to read for several watches. Wake those that have changes, and advance the cursors of the others."""
        cursors = {
            follower: follower.cursor
            for follower in followers
            if follower.cursor is not None and not follower.reader.visible.is_filtered
        }
        if len(cursors) < 2:  # noqa: PLR2004
            return
        started = clock.now()
        reader = next(iter(cursors)).reader
        positions = [(cursor, follower.reader.prefix) for follower, cursor in cursors.items()]
        async with self._pool.limit_waiters("watches"), driver.begin(self._pool, _SHARED) as transaction:
            shared = await reader.read_for_many(transaction, positions)
        if shared is None:
            return
        query, parts = shared
        with self._lock:
            for (follower, since), (cursor, rows) in zip(cursors.items(), parts, strict=True):
                # The watch may have stopped waiting in the meantime, and may even have read for itself.
                if follower in self._waiting and follower.cursor is since:
                    follower.wake_seen = wake
                    if rows:
                        follower.received = Reading(started, query, cursor), rows
                        self._wake(follower)
                    else:
                        follower.advance(Reading(started, query, cursor))
