"""A mirror: what some tables hold, in the memory of this process, kept current by a watch."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Self
from weakref import WeakKeyDictionary, WeakMethod

from mesh_storage.aio.concurrency import AsyncPeriodicTask, wait_for_event
from mesh_storage.aio.watch import AsyncWatch
from mesh_storage.changefeed.mirror_view import Mirrored, MirroredAggregate, Snapshot
from mesh_storage.changefeed.types import Watchable, name_of
from mesh_storage.errors import ClosedError, CompactedError, MeshStorageError
from mesh_storage.postgres.spool import Spool
from mesh_storage.postgres.transaction.outage import Outage
from mesh_storage.util import clock
from mesh_storage.util.durations import YEAR_S, Duration, check_seconds
from mesh_storage.util.fork_safety import Process


class AsyncMirror(Mirrored):
    """Aggregates by key or, of several kinds, such a mapping by the name of each; see `MeshStorage.mirror`.

    Any thread or task may read it. Copy a mirror with `dict(mirror.items())`, which reads one snapshot. Given the
    mirror itself, `dict()` looks up each key separately and can mix two snapshots.
    """

    def __init__(self, watch: AsyncWatch, aggregates: Iterable[Watchable]) -> None:
        self._watch = watch
        self._names = tuple(dict.fromkeys(map(name_of, aggregates)))
        self._kinds = Snapshot({name: MirroredAggregate(self, name) for name in self._names if len(self._names) > 1})
        self._tables = Snapshot()
        """The content by the names of the aggregates, which is never changed but replaced; none until all is read."""
        self._entries: Mapping[Any, Any] = self._kinds
        """What a lookup finds: that never changes if there are several kinds, else it is replaced as well."""
        self._outage = Outage()
        self._process = Process.current
        self._following: AsyncPeriodicTask | None = None
        self._has_ended = False
        self._next_change = self._last_awaited = asyncio.Event()
        self._awaited = WeakKeyDictionary[object, asyncio.Event]()
        """For each thread or task that has waited, the first change since then."""

    def snapshot(self) -> Snapshot:
        """Return the content of this moment, which stays as it is, for several lookups that must fit together."""
        if not self._tables:
            raise MeshStorageError("this mirror has not been filled yet: use it in a `with` block")
        return self._tables if self._kinds else self._tables[self._names[0]]

    def __getitem__(self, key: Any) -> Any:
        return (self._entries or self.snapshot())[key]  # a lookup, and no call unless it may have to be refused

    @property
    def age(self) -> float:
        """The seconds since it was last known to be current: at rest up to `poll`, and as long as an outage takes."""
        seen_at = self._watch.seen_at
        return float("inf") if seen_at is None else clock.now() - seen_at

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until something has changed since this thread or task waited last, and return whether it has.

        So a change that comes between two calls is not missed. The first call counts from the beginning of the block.

        Args:
            timeout: The longest wait, up to a year; None for no limit.

        Raises:
            ClosedError: The block has ended, the storage was closed, or this is a forked child.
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
        """Read all that is there, and keep it current from now on; an outage is waited out."""
        if self._following is not None:
            raise MeshStorageError("this mirror was used before; call mirror() again for another one")
        pause = 0.0
        while not self._tables:
            await asyncio.sleep(pause)
            pause = await self._look()
        # From now on it goes on whatever is wrong, which may be put right meanwhile.
        self._outage = Outage(lambda error: not isinstance(error, ClosedError))
        self._last_awaited = self._next_change
        self._following = AsyncPeriodicTask(WeakMethod(self._follow), pause)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Follow no longer; what it holds stays as it is."""
        if self._following is None or self._process.is_inherited:  # in a forked child, the parent follows
            return
        try:
            await self._following.stop()
        finally:
            self._end()

    async def _follow(self) -> float | None:
        """Look for changes; return the seconds until the next time, or None if the storage was closed."""
        try:
            return await self._look()
        except ClosedError:
            self._end()
            return None

    async def _look(self) -> float:
        """Take in what has changed, and return the seconds until the next time."""
        if not await self._watch.should_query():
            return self._watch.waiter.next_delay
        with Spool() as spool:
            try:
                await self._watch.look(spool)
            except CompactedError:
                self._watch.cursor = None
                return 0.0
            except MeshStorageError as error:
                return self._outage.pause(error)
            self._outage.over()
            await self._take(spool)
        return self._watch.waiter.next_delay

    async def _take(self, spool: Spool) -> None:
        """Replace the content by one with all changes, as soon as that is complete."""
        coming: dict[str, Snapshot] = {}
        if self._watch.cursor is None:
            coming = {name: Snapshot() for name in self._names}
        for part in self._watch.parts(spool):
            for change in part.changes:
                entries = coming.get(change.aggregate)
                if entries is None:
                    entries = coming[change.aggregate] = Snapshot(self._tables[change.aggregate])
                entries.take(change.key, change.entry)
            await asyncio.sleep(0)  # a large batch does not hold up the event loop
        if coming:
            self._tables = Snapshot({**self._tables, **coming})
            self._entries = self._kinds or self._tables[self._names[0]]
            happening, self._next_change = self._next_change, asyncio.Event()
            happening.set()

    def _end(self) -> None:
        self._has_ended = True
        self._next_change.set()

    def _check_open(self) -> None:
        if self._has_ended or self._process.is_inherited:
            raise ClosedError("this mirror follows no changes any more, or only in the parent process; open another")
