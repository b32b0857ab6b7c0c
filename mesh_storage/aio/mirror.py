"""Mirrors: in-memory copies of tables, kept up to date by a watch."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Self
from weakref import WeakKeyDictionary, WeakMethod

from mesh_storage._features.changefeed.mirror_view import Mirrored, MirroredAggregate, Snapshot
from mesh_storage._features.changefeed.types import Watchable, name_of
from mesh_storage._postgres.spool import Spool
from mesh_storage._postgres.transaction.outage import track_watch
from mesh_storage._util import clock
from mesh_storage._util.durations import YEAR_S, Duration, check_seconds
from mesh_storage._util.fork_safety import Process
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask, wait_for_event
from mesh_storage.aio._loops.watch import AsyncWatch
from mesh_storage.errors import ClosedError, CompactedError, MeshStorageError


class AsyncMirror(Mirrored):
    """An in-memory mapping of objects by key. See `MeshStorage.mirror`.

    A mirror of several tables maps each table's name in `aggregates` to such a mapping.

    Any thread or task may read a mirror. Copy a mirror with `dict(mirror.items())`, which reads one snapshot.
    `dict(mirror)` looks up each key separately, so its result can mix two snapshots.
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
        self._process = Process.current
        self._following: AsyncPeriodicTask | None = None
        self._has_ended = False
        self._next_change = self._last_awaited = asyncio.Event()
        self._awaited = WeakKeyDictionary[object, asyncio.Event]()
        """Maps each thread or task that has waited for a change to the event that signals the next change."""

    def snapshot(self) -> Snapshot:
        """Return an immutable snapshot of the current content, for several lookups that must be consistent."""
        if not self._tables:
            raise MeshStorageError("this mirror has not been filled yet: use it in a `with` block")
        return self._tables if self._kinds else self._tables[self._names[0]]

    def __getitem__(self, key: Any) -> Any:
        # The mapping is also empty before the mirror has been loaded. In that case, `snapshot()` raises an error that
        # says so.
        return (self._entries or self.snapshot())[key]

    @property
    def age(self) -> float:
        """Seconds since the mirror was last known to be current.

        This is up to `poll` when idle, and grows during an outage.
        """
        seen_at = self._watch.seen_at
        return float("inf") if seen_at is None else clock.now() - seen_at

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait for a change since this thread or task last waited, and return whether a change occurred.

        A change between two calls is not missed. The first call reports changes since the start of the `with` block.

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
        pause = 0.0
        while not self._tables:
            await asyncio.sleep(pause)
            pause = await self._poll()
        # After the initial load, retry on every error except `ClosedError`, because the cause may be fixed later.
        self._outage = track_watch(lambda error: not isinstance(error, ClosedError))
        self._last_awaited = self._next_change
        self._following = AsyncPeriodicTask(WeakMethod(self._follow), pause)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop following changes. The mirror keeps its last content."""
        # In a forked child, the background task belongs to the parent process.
        if self._following is None or self._process.is_inherited:
            return
        try:
            await self._following.stop()
        finally:
            self._end()

    async def _follow(self) -> float | None:
        """Poll for changes. Return the seconds until the next poll, or None if the storage was closed."""
        try:
            return await self._poll()
        except ClosedError:
            self._end()
            return None

    async def _poll(self) -> float:
        """Fetch and apply changes, and return the seconds until the next poll."""
        if not await self._watch.should_query():
            return self._watch.waiter.next_delay
        with Spool() as spool:
            try:
                await self._watch.poll(spool)
            except CompactedError:
                self._watch.cursor = None
                return 0.0
            except MeshStorageError as error:
                return self._outage.pause(error)
            self._outage.over()
            await self._apply_changes(spool)
        return self._watch.waiter.next_delay

    async def _apply_changes(self, spool: Spool) -> None:
        """Build a new snapshot with all spooled changes, then publish it atomically."""
        updated: dict[str, Snapshot] = {}
        if self._watch.cursor is None:
            updated = {name: Snapshot() for name in self._names}
        for part in self._watch.parts(spool):
            for change in part.changes:
                entries = updated.get(change.aggregate)
                if entries is None:
                    entries = updated[change.aggregate] = Snapshot(self._tables[change.aggregate])
                entries.take(change.key, change.entry)
            await asyncio.sleep(0)  # Yield, so that a large batch does not block other work.
        if updated:
            self._tables = Snapshot({**self._tables, **updated})
            self._entries = self._kinds or self._tables[self._names[0]]
            changed, self._next_change = self._next_change, asyncio.Event()
            changed.set()

    def _end(self) -> None:
        self._has_ended = True
        self._next_change.set()

    def _check_open(self) -> None:
        if self._has_ended or self._process.is_inherited:
            raise ClosedError(
                "this mirror has stopped following changes, or was inherited from the parent process; open a new mirror"
            )
