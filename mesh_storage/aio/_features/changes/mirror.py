"""Mirrors: in-memory copies of tables, kept up to date by a watch."""

import asyncio
import os
import weakref
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Self

from mesh_storage._features.changes.mirror_view import Expiries, Mirrored, MirroredAggregate, Snapshot
from mesh_storage._features.changes.spool import Spool
from mesh_storage._features.changes.types import Watchable, name_of
from mesh_storage._postgres.transaction.retry import track_watch
from mesh_storage._util import clock
from mesh_storage._util.arguments import YEAR_S, Duration, check_seconds
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask, wait_for_event
from mesh_storage.aio._features.changes.feed import Reading
from mesh_storage.aio._features.changes.watch import AsyncWatch
from mesh_storage.errors import ClosedError, CompactedError, MeshStorageError
from mesh_storage.models import ConfigEntry, StateEntry
from mesh_storage.models.shared_objects import mark_shared

_MIN_EXPIRY_DELAY_S = 0.05
"""Entries that expire within this time share one poll, and one copy of their table."""
_LONGEST_WAIT_S = 1.0
"""The background task refers to the mirror while it waits, which keeps an abandoned mirror from being collected."""


class AsyncMirror(Mirrored):
    """An in-memory mapping of objects by key.

    A mirror of several tables maps each table's name in `aggregates` to such a mapping.

    Any thread or task may read it. Copy it with `dict(mirror.items())`, because `dict(mirror)` can mix two snapshots.
    """

    def __init__(self, watch: AsyncWatch, aggregates: Iterable[Watchable]) -> None:
        self._watch = watch
        self._names = tuple(dict.fromkeys(map(name_of, aggregates)))
        self._kinds = Snapshot({name: MirroredAggregate(self, name) for name in self._names if len(self._names) > 1})
        self._tables = Snapshot()
        """The current snapshot of each mirrored table, by name. The mapping is empty until the initial load ends.
        Updates replace the mapping instead of mutating it."""
        self._entries: Mapping[Any, Any] = self._kinds
        """The mapping that lookups use. A mirror of one table replaces this mapping on every change, while a mirror of
        several tables never replaces it."""
        self._outage = track_watch()
        self._expiries = Expiries()
        self._pid = os.getpid()
        """The process that follows the changes. A fork hook would not run in uWSGI's workers."""
        self._following: AsyncPeriodicTask | None = None
        self._has_ended = self._is_failing = False
        self._next_change = self._last_awaited = asyncio.Event()
        self._awaited = weakref.WeakKeyDictionary[object, asyncio.Event]()
        """Maps each thread or task that has waited for a change to the event that signals the next change."""

    def snapshot(self) -> Snapshot:
        """Return an immutable snapshot, for several lookups that must be consistent.

        Raises:
            ClosedError: This process is a forked child.
        """
        if not self._tables:
            raise MeshStorageError("this mirror has not been filled yet: use it in a `with` block")
        self._check_process()
        return self._tables if self._kinds else self._tables[self._names[0]]

    def __getitem__(self, key: Any) -> Any:
        # The mapping is also empty before the mirror has been loaded. In that case, and in a forked child, `snapshot()`
        # raises an error that says so.
        return (self._entries if self._entries and self._pid == os.getpid() else self.snapshot())[key]

    @property
    def age(self) -> float:
        """Seconds since the mirror was last known to be current.

        This is up to `poll` when idle, and grows during an outage.
        """
        seen_at = self._watch.seen_at
        return float("inf") if seen_at is None else clock.now() - seen_at

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait for a change since this thread or task last waited, and return whether a change occurred.

        The first call reports changes since the start of the `with` block.

        Args:
            timeout: The maximum time to wait, up to one year. None waits indefinitely.

        Raises:
            ClosedError: The `with` block has ended, the storage was closed, or this process is a forked child.
        """
        if timeout is not None:
            timeout = check_seconds("timeout", timeout, YEAR_S, shortest=0)
        self._check_open()
        waiter = asyncio.current_task()
        changed = await wait_for_event(self._awaited.get(waiter, self._last_awaited), timeout)
        self._check_open()
        if changed:
            self._awaited[waiter] = self._last_awaited = self._next_change
        return changed

    async def __aenter__(self) -> Self:
        """Load the tables and keep them current in the background.

        If the server is unavailable, retry until it is back.
        """
        if self._following is not None:
            raise MeshStorageError("this mirror was used before; call mirror() again for another one")
        self._pid = os.getpid()
        while not self._tables:
            await self._update()
        # After the initial load, retry on every error except `ClosedError`, because the cause may be fixed later.
        self._outage = track_watch(lambda error: not isinstance(error, ClosedError))
        self._last_awaited = self._next_change
        self._following = AsyncPeriodicTask(weakref.WeakMethod(self._follow), 0.0)
        weakref.finalize(self, self._watch.leave)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop following changes. The mirror keeps its last content."""
        # In a forked child, the background task belongs to the parent process.
        if self._following is None or self._pid != os.getpid():
            return
        try:
            self._watch.interrupt()
            await self._following.stop()
        finally:
            self._watch.leave()
            self._end()

    async def _follow(self) -> float | None:
        """Wait for changes and apply them. Return None once the storage is closed."""
        try:
            delay = self._limit_delay(_LONGEST_WAIT_S)
            # An entry that is due may have been extended since the last query, so ask the database before dropping it.
            if self._is_failing or await self._watch.wait(clock.now() + delay) or self._expiries.find_delay() <= 0:
                await self._update()
        except ClosedError:
            self._end()
            return None
        return 0.0

    async def _update(self) -> None:
        """Fetch and apply changes, or pause after an error."""
        self._is_failing = True
        with Spool() as spool:
            try:
                reading = await self._watch.read(spool)
            except CompactedError:
                self._watch.follower.cursor = None
                return
            except MeshStorageError as error:
                pause = self._watch.choose_pause(self._outage, error)
                self._publish({}, None, has_changed=False)
                await self._watch.sleep(self._limit_delay(pause))
                return
            self._is_failing = False
            self._outage.over()
            await self._apply_changes(reading, spool)

    def _limit_delay(self, delay: float) -> float:
        return min(delay, max(self._expiries.find_delay(), _MIN_EXPIRY_DELAY_S))

    async def _apply_changes(self, reading: Reading, spool: Spool) -> None:
        """Build a new snapshot with all spooled changes, then publish it atomically."""
        updated: dict[str, Snapshot] = {}
        if has_changed := self._watch.follower.cursor is None:
            updated = {name: Snapshot() for name in self._names}
            self._expiries.clear()
        for part in self._watch.parts(reading, spool):
            for change in part.changes:
                entries = self._copy_once(updated, change.aggregate)
                has_changed = has_changed or not _is_same_version(entries.get(change.key), change.entry)
                if change.entry is not None:
                    mark_shared(change.entry)
                entries.take(change.key, change.entry)
                self._expiries.note(change.aggregate, change.key, change.entry)
            if part.more:
                await asyncio.sleep(0)  # Yield, so that a large batch does not block other work.
        now = reading.cursor.now
        assert now is not None, "a poll reads the database's time"
        self._expiries.set_clock(now)
        self._publish(updated, now, has_changed=has_changed)

    def _publish(self, updated: dict[str, Snapshot], now: datetime | None, *, has_changed: bool) -> None:
        """Replace these tables, and drop the entries that have expired. `now` is None if the database is away."""
        for name, key in self._expiries.pop_expired(now):
            self._copy_once(updated, name).take(key, None)
            has_changed = True
        if updated:
            self._tables = Snapshot({**self._tables, **updated})
            self._entries = self._kinds or self._tables[self._names[0]]
        if has_changed:
            changed, self._next_change = self._next_change, asyncio.Event()
            changed.set()

    def _copy_once(self, updated: dict[str, Snapshot], name: str) -> Snapshot:
        if name not in updated:
            updated[name] = Snapshot(self._tables[name])
        return updated[name]

    def _end(self) -> None:
        self._has_ended = True
        self._next_change.set()

    def _check_open(self) -> None:
        self._check_process()
        if self._has_ended:
            raise ClosedError("this mirror has stopped following changes; open a new mirror")

    def _check_process(self) -> None:
        if self._pid != os.getpid():
            raise ClosedError(
                "this mirror was inherited from the parent process, and does not follow changes here; open a new "
                "mirror after the fork, or take a snapshot() before it"
            )


def _is_same_version(old: object, new: object) -> bool:
    """Return whether a change only has a new expiry time, or deletes an entry that the mirror does not have."""
    if isinstance(old, (StateEntry, ConfigEntry)) and isinstance(new, (StateEntry, ConfigEntry)):
        return old.version == new.version
    return old is new
