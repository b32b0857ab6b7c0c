"""The read path of the cache: validate Redis entries, and load missing entries from the database."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakMethod

from pydantic_core import to_json

from mesh_storage._features.cache.change_tracker import (
    CHANGED_KEYS,
    CachedRead,
    ChangeTracker,
    SnapshotPosition,
    read_changes,
)
from mesh_storage._features.cache.encoding import LAYOUT, Encoding
from mesh_storage._features.cache.redis_client import Address, connect_async, moved_to
from mesh_storage._features.changes.types import WATCHABLE
from mesh_storage._mapping.allowlist import READS
from mesh_storage._postgres.statement import Statement
from mesh_storage._postgres.transaction.options import READ_ONLY, TransactionOptions
from mesh_storage._postgres.transaction.retry import LogThrottle
from mesh_storage._util import clock
from mesh_storage._util.arguments import MAX_POLL_S, Duration, check_seconds
from mesh_storage._util.clock import now
from mesh_storage._util.fork_safety import Process, keep_for_parent
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask
from mesh_storage.aio._postgres.commit import commit
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories.changes import fit_to_role
from mesh_storage.errors import ClosedError, MeshStorageError, StorageTimeoutError
from mesh_storage.models.base import Base

logger = logging.getLogger("mesh_storage")

_MAX_AGE_S = 86_400.0
_POLL_GRACE_S = 0.1
"""Seconds by which the background poll may be overdue before a read polls the database itself."""
_RETRY_DELAY_S = 1.0
"""Seconds to wait before polling again after the database was unreachable."""

# Cached reads have to wait while the database is polled for changes, so the poll has a short timeout.
_REFRESHING = TransactionOptions(read_only=True, timeout=1.0, overflow=True)
# REPEATABLE READ makes the cached rows match the database snapshot that is recorded with them.
_FILLING = TransactionOptions(read_only=True, isolation="repeatable read")
# A query takes its snapshot before it waits for a restore, whose TRUNCATE then makes the table look empty. LOCK TABLE
# waits without a snapshot.
_LOCKS = {
    name: Statement(f"LOCK TABLE {watched.table.name} IN ACCESS SHARE MODE") for name, watched in WATCHABLE.items()
}

type Load[M] = Callable[[AsyncTransaction, CachedRead], Awaitable[list[M]]]
"""A function that runs a read against the database."""

"""Seconds to bypass Redis after a failure, so that few reads wait for a server that is down or rejects requests."""
_MAX_ENTRY_BYTES = 2**20
"""The maximum entry size in bytes. Redis serves one client at a time, so a large entry delays other clients."""
_DIGITS = 20

# Snapshot numbers are zero-padded and compared as strings, because Lua would round them as numbers.
_REPLACE = f"""
if redis.call('GETRANGE', KEYS[1], 0, {_DIGITS - 1}) < ARGV[1] then
    redis.call('SET', KEYS[1], ARGV[1] .. ARGV[2], 'PX', ARGV[3])
end
"""


class AsyncEntries:
    """Stores cache entries in Redis as strings. Each entry records the database snapshot that it was read from."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._node: Address | None = None
        """The cluster node that stores the entries, or None to use the node in the URL."""
        self._client = connect_async(url)
        self._records = LogThrottle()
        self._next = float("-inf")

    @property
    def is_available(self) -> bool:
        """False for a short time after a Redis failure, otherwise True."""
        return clock.now() >= self._next

    async def get(self, name: str) -> tuple[int, bytes] | None:
        """Return the snapshot number and the content of an entry, or None."""
        if not self.is_available:
            return None
        client = self._client
        try:
            entry = await client.get(name)
        except Exception as error:  # noqa: BLE001 - redis-py also raises built-in errors, e.g. for bad settings
            await self._record_failure(client, error)
            return None
        try:
            return None if entry is None else (int(entry[:_DIGITS]), entry[_DIGITS:])
        except ValueError:  # The value was not written by this library.
            return None

    async def put(self, name: str, number: int, text: str, seconds: float) -> None:
        """Store an entry for `seconds`, unless Redis already has an entry from the same or a later snapshot."""
        milliseconds = int(seconds * 1000)
        if (
            milliseconds < 1
            or len(text) > _MAX_ENTRY_BYTES
            or len(text.encode()) > _MAX_ENTRY_BYTES
            or not self.is_available
        ):
            return
        client = self._client
        try:
            await client.eval(_REPLACE, 1, name, f"{number:0{_DIGITS}}", text, milliseconds)
        except Exception as error:  # noqa: BLE001 - redis-py also raises built-in errors
            await self._record_failure(client, error)

    async def close(self) -> None:
        with suppress(Exception):  # Errors do not matter, because the client is being discarded.
            await self._client.connection_pool.disconnect()

    async def _record_failure(self, client: Any, error: Exception) -> None:
        node = moved_to(error)
        is_current = client is self._client
        # Follow a Redis Cluster redirect. After any other error, reconnect to the node in the URL, which knows where
        # the hash slot has moved.
        if is_current and node != self._node:
            self._client = connect_async(self._url, node)
            self._node = node
        # If the Redis client has been replaced, disconnect the old client so that its connections do not leak.
        if client is not self._client:
            with suppress(Exception):
                await client.connection_pool.disconnect()
        if not is_current or node is not None:
            return
        self._next = clock.now() + _RETRY_DELAY_S
        if self._records.due():
            # The error message is not logged, because it may contain the Redis address.
            logger.warning(
                "a Redis request failed; reads are served from the database",
                extra={"event": "cache", "error": type(error).__name__},
            )


class AsyncReader:
    """Reads the entries of one cache, and periodically polls the database for changes."""

    def __init__(self, storage: object, pool: AsyncPool, url: str, *, max_age: Duration, poll: Duration) -> None:
        self._storage = storage  # This reference keeps the bundled server running.
        self._pool = pool
        self._url = url
        self._max_age = check_seconds("max_age", max_age, _MAX_AGE_S)
        self._poll = check_seconds("poll", poll, MAX_POLL_S)
        self._fresh = min(self._poll + _POLL_GRACE_S, self._max_age)
        self.closed = False
        self._secured: list[str] = []
        """The repositories that bypass Redis, because row-level security shows different rows to different readers."""
        self._prepare()

    def reopen(self, pool: AsyncPool) -> None:
        """Continue with the new pool of a storage that was closed."""
        self._pool = pool
        self.closed = False
        self._prepare()

    def _prepare(self) -> None:
        """Create the per-process state, because connections, locks and threads do not survive a fork."""
        self._process = Process.current
        self._entries = AsyncEntries(self._url)
        self._changes = ChangeTracker(self._max_age)
        self._refreshing = asyncio.Lock()
        self._next_refresh = float("-inf")
        self._records = LogThrottle()
        self._following: AsyncPeriodicTask | None = None

    async def read[M: Base](self, read: CachedRead, encoding: Encoding[M], load: Load[M]) -> list[M]:
        """Return the cached result if Redis has a valid entry, otherwise the result of `load`."""
        if self.closed or self._pool.closed:
            raise ClosedError("the cache was closed" if self.closed else "the storage was closed")
        if self._process.is_inherited:
            keep_for_parent((self._entries, self._following))
            self._prepare()
        may_share = self._may_share(read)
        if may_share and self._following is None:
            async with self._refreshing:
                self._following = self._following or AsyncPeriodicTask(WeakMethod(self._follow), self._poll)
        entities = None
        if may_share and self._entries.is_available:
            await self._refresh(self._fresh)
            may_share = read.aggregate not in self._secured
            if may_share and self._changes.is_current(self._pool.last_commit, self._max_age):
                entities = await self._find(read, encoding)
        if self._pool.observer is not None:
            self._pool.observer.count_cache_lookup(f"{read.aggregate}.{read.call}", hit=entities is not None)
        if not may_share:
            async with await self._pool.acquire(READ_ONLY) as transaction:
                entities = await load(transaction, read)
                await commit(transaction)
        return await self._load(read, encoding, load) if entities is None else entities

    async def close(self) -> None:
        was_closed, self.closed = self.closed, True
        if was_closed or self._process.is_inherited:
            return
        if self._following is not None:
            await self._following.stop()
        await self._entries.close()

    def _may_share(self, read: CachedRead) -> bool:
        """Return False if a tenant, an engine listener or a Session filter could give another caller other rows."""
        is_filtered = read.aggregate in ("meshes", "nodes", "routes") and any(self._pool.sessions.by_call[READS])
        return not is_filtered and self._pool.allow_sharing()

    async def _find[M: Base](self, read: CachedRead, encoding: Encoding[M]) -> list[M] | None:
        """Return the objects cached in Redis, or None if there is no valid entry."""
        history = self._changes.moment.history
        entry = await self._entries.get(_name(history, read))
        if entry is None:
            return None
        number, text = entry
        # Another process may have cached this entry from a newer database snapshot. Fetch the changes up to that
        # snapshot before validating the entry.
        await self._refresh(self._max_age, number)
        if not self._changes.is_still_true(read, SnapshotPosition(history, number)):
            return None
        try:
            entities = encoding.loads(text)
        except ValueError:
            return None
        return entities if self._time_to_live(entities) > 0 else None

    async def _load[M: Base](self, read: CachedRead, encoding: Encoding[M], load: Load[M]) -> list[M]:
        """Read the objects from the database, store them in Redis and return them."""
        stores = self._entries.is_available
        async with await self._pool.acquire(_FILLING if stores else READ_ONLY) as transaction:
            position = None
            if stores:
                await transaction.execute(_LOCKS[read.aggregate])
                position = await self._fetch_changes(transaction)
            entities = await load(transaction, read)
        if position is None:
            self._changes.distrust()
            return entities
        text = encoding.dumps(entities)
        if text is not None and read.aggregate not in self._secured and self._may_share(read):
            name = _name(position.history, read)
            await self._entries.put(name, position.number, text, min(self._max_age, self._time_to_live(entities)))
        return entities

    def _time_to_live(self, entities: Sequence[Base]) -> float:
        """Return the seconds until the first of `entities` expires, according to the database clock."""
        expiries = [vars(entity).get("expires_at") for entity in entities]
        return min((self._changes.seconds_until(at) for at in expiries if at is not None), default=float("inf"))

    async def _follow(self) -> float | None:
        """Poll the database for changes, and return the seconds until the next poll."""
        try:
            if self._pool.allow_sharing():
                await self._refresh(0.0)
        except ClosedError:
            return None
        except MeshStorageError as error:
            self._record_failure(error)
        return self._poll

    async def _refresh(self, within: float, number: int = 0) -> None:
        """Poll the database for changes, unless the last poll is recent enough.

        A poll is recent enough if it is at most `within` seconds old and has seen the snapshot numbered `number`. This
        method does not raise connection errors or timeouts. If the cached read then has to query the database, that
        query reports the error.
        """
        if self._is_fresh(within, number):
            return
        async with self._refreshing:
            if self._is_fresh(within, number) or now() < self._next_refresh:
                return
            try:
                async with await self._pool.acquire(_REFRESHING) as transaction:
                    await self._fetch_changes(transaction)
            except MeshStorageError as error:
                if not error.retryable and not isinstance(error, StorageTimeoutError):
                    raise
                self._record_failure(error)

    def _record_failure(self, error: MeshStorageError) -> None:
        self._next_refresh = now() + _RETRY_DELAY_S
        if self._records.due():
            logger.warning(
                "the cache cannot poll the database for changes; cached entries are served for up to max_age",
                extra={"event": "cache", "error": type(error).__name__, "sqlstate": error.sqlstate},
            )

    def _is_fresh(self, within: float, number: int) -> bool:
        return self._changes.is_current(self._pool.last_commit, within) and self._changes.moment.number >= number

    async def _fetch_changes(self, transaction: AsyncTransaction) -> SnapshotPosition:
        """Query which keys have changed, and return an identifier of the transaction's database snapshot."""
        history, snapshot = self._changes.since
        commit = self._pool.last_commit
        polled_at = now()
        rows = await transaction.fetch_all(await fit_to_role(transaction, CHANGED_KEYS), {"snapshot": snapshot})
        changes = read_changes(rows, history)
        self._secured = changes.secured
        return self._changes.update(changes, polled_at, commit)


def _name(history: str, read: CachedRead) -> str:
    # In Redis Cluster, the hash tag in braces puts all entries of one database on the same node.
    return f"mesh:{{{history}}}:{LAYOUT}:{to_json([read.aggregate, read.call, *read.arguments]).decode()}"
