"""Reading through the cache: when an entry is trusted, and how one is made."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeAlias
from weakref import WeakMethod

from pydantic_core import to_json

from mesh_storage.aio.cache.redis_store import AsyncEntries
from mesh_storage.aio.concurrency import AsyncPeriodicTask
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.cache.change_tracker import CachedRead, ChangeTracker
from mesh_storage.cache.encoding import LAYOUT, Encoding
from mesh_storage.cache.invalidation_sql import CHANGED_KEYS, SnapshotPosition, read_changes
from mesh_storage.errors import ClosedError, MeshStorageError, StorageTimeoutError
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.postgres.transaction.outage import LogThrottle
from mesh_storage.tables.row_loader import M
from mesh_storage.util.clock import now
from mesh_storage.util.durations import Duration, check_seconds
from mesh_storage.util.fork_safety import Process, keep_for_parent

logger = logging.getLogger("mesh_storage")

_LONGEST_AGE_S = 86_400.0
_LONGEST_POLL_S = 60.0
_LATE_S = 0.1
"""How overdue the regular question may be before a read asks by itself."""
_PAUSE_S = 1.0
"""How long the database is not asked after it could not be reached."""

# One that takes long is given up, since readers wait for it.
_REFRESHING = TransactionOptions(read_only=True, timeout=1.0, overflow=True)
# The moment is that of the snapshot in which the content is read.
_FILLING = TransactionOptions(read_only=True, isolation="repeatable read")
_READING = TransactionOptions(read_only=True)

Load: TypeAlias = Callable[[AsyncTransaction, CachedRead], Awaitable[list[M]]]
"""What answers a read from the database."""


class AsyncReader:
    """Reads the entries of one cache, and asks the database regularly what has changed."""

    def __init__(self, storage: object, pool: AsyncPool, url: str, *, max_age: Duration, poll: Duration) -> None:
        self._storage = storage  # keeps the bundled server running
        self._pool = pool
        self._url = url
        self._max_age = check_seconds("max_age", max_age, _LONGEST_AGE_S)
        self._poll = check_seconds("poll", poll, _LONGEST_POLL_S)
        self._fresh = min(self._poll + _LATE_S, self._max_age)
        self.closed = False
        self._prepare()

    def _prepare(self) -> None:
        """Begin anew in this process: connections, locks and threads do not survive a fork."""
        self._process = Process.current
        self._entries = AsyncEntries(self._url)
        self._changes = ChangeTracker(self._max_age)
        self._refreshing = asyncio.Lock()
        self._next_refresh = float("-inf")
        self._records = LogThrottle()
        self._following: AsyncPeriodicTask | None = None

    async def read(self, read: CachedRead, encoding: Encoding[M], load: Load[M]) -> list[M]:
        """Return what `load` reads, from Redis if that is as good."""
        if self.closed or self._pool.closed:
            raise ClosedError("the cache was closed" if self.closed else "the storage was closed")
        if self._process.is_inherited:
            keep_for_parent((self._entries, self._following))
            self._prepare()
        if self._following is None:
            async with self._refreshing:
                self._following = self._following or AsyncPeriodicTask(WeakMethod(self._follow), self._poll)
        entities = None
        if self._entries.is_available:
            await self._refresh(self._fresh)
            if self._changes.is_current(self._pool.last_commit, self._max_age):
                entities = await self._find(read, encoding)
        if self._pool.observer is not None:
            self._pool.observer.count_cache_lookup(f"{read.aggregate}.{read.call}", hit=entities is not None)
        return await self._load(read, encoding, load) if entities is None else entities

    async def close(self) -> None:
        was_closed, self.closed = self.closed, True
        if was_closed or self._process.is_inherited:
            return
        if self._following is not None:
            await self._following.stop()
        await self._entries.close()

    async def _find(self, read: CachedRead, encoding: Encoding[M]) -> list[M] | None:
        """Return the content of the entry in Redis; None if there is none that is true."""
        history = self._changes.moment.history
        entry = await self._entries.get(_name(history, read))
        if entry is None:
            return None
        number, text = entry
        # Another process may have stored it from a newer snapshot: catch up before trusting it.
        await self._refresh(self._max_age, number)
        if not self._changes.is_still_true(read, SnapshotPosition(history, number)):
            return None
        try:
            entities = encoding.loads(text)
        except ValueError:
            return None
        return entities if self._time_to_live(entities) > 0 else None

    async def _load(self, read: CachedRead, encoding: Encoding[M], load: Load[M]) -> list[M]:
        """Return what the database answers, and store it in Redis."""
        stores = self._entries.is_available
        async with await self._pool.acquire(_FILLING if stores else _READING) as transaction:
            moment = await self._ask_changes(transaction) if stores else None
            entities = await load(transaction, read)
        if moment is None:
            self._changes.distrust()
            return entities
        text = encoding.dumps(entities)
        if text is not None:
            name = _name(moment.history, read)
            await self._entries.put(name, moment.number, text, min(self._max_age, self._time_to_live(entities)))
        return entities

    def _time_to_live(self, entities: list[M]) -> float:
        """Return the seconds until the first of some aggregates expires, by the database's clock."""
        expiries = [vars(entity).get("expires_at") for entity in entities]
        return min((self._changes.seconds_until(at) for at in expiries if at is not None), default=float("inf"))

    async def _follow(self) -> float | None:
        """Ask what has changed; return the seconds until the next time."""
        try:
            await self._refresh(0.0)
        except ClosedError:
            return None
        except MeshStorageError as error:
            self._failed(error)
        return self._poll

    async def _refresh(self, within: float, number: int = 0) -> None:
        """Ask what has changed, unless that is known from no more than `within` seconds ago and up to a moment.

        If the database cannot be reached, that is left to whoever needs it.
        """
        if self._is_fresh(within, number):
            return
        async with self._refreshing:
            if self._is_fresh(within, number) or now() < self._next_refresh:
                return
            try:
                async with await self._pool.acquire(_REFRESHING) as transaction:
                    await self._ask_changes(transaction)
            except MeshStorageError as error:
                if not error.retryable and not isinstance(error, StorageTimeoutError):
                    raise
                self._failed(error)

    def _failed(self, error: MeshStorageError) -> None:
        self._next_refresh = now() + _PAUSE_S
        if self._records.due():
            logger.warning(
                "the cache cannot look at the database, and answers for as long as max_age",
                extra={"event": "cache", "error": type(error).__name__, "sqlstate": error.sqlstate},
            )

    def _is_fresh(self, within: float, number: int) -> bool:
        return self._changes.is_current(self._pool.last_commit, within) and self._changes.moment.number >= number

    async def _ask_changes(self, transaction: AsyncTransaction) -> SnapshotPosition:
        """Ask what has changed, on a connection, and return the moment of its snapshot."""
        history, snapshot = self._changes.since
        commit, asked = self._pool.last_commit, now()
        rows = await transaction.fetch_all(CHANGED_KEYS, {"snapshot": snapshot})
        return self._changes.update(read_changes(rows, history), asked, commit)


def _name(history: str, read: CachedRead) -> str:
    # In a cluster, what is in braces says which node has the entry: one for all of a database.
    return f"mesh:{{{history}}}:{LAYOUT}:{to_json([read.aggregate, read.call, *read.arguments]).decode()}"
