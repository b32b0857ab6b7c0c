"""The loop that implements `watch`. It polls for changes, retries during outages, and yields batches."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator

from mesh_storage._features.changefeed.cursor import BEGINNING, Cursor, decode
from mesh_storage._features.changefeed.sql import LARGEST_WHOLE, ChangeQuery
from mesh_storage._features.changefeed.types import Batch, Watchable, name_of
from mesh_storage._postgres.spool import Spool
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.outage import track_watch
from mesh_storage._util import clock
from mesh_storage._util.durations import MAX_POLL_S, Duration, check_seconds
from mesh_storage.aio._loops.waiter import AsyncWaiter, interruptible_sleep
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio.repositories.changes import AsyncChangeReader
from mesh_storage.errors import ClosedError, MeshStorageError, SchemaMismatchError

_BOOKMARK_S = 300.0
"""Seconds without changes after which the watch yields an empty batch with a new cursor. The new cursor keeps an idle
watcher from falling behind the retention period of the change log."""
_CLOSE_CHECK_S = 0.25

_POLLING = TransactionOptions(read_only=True, overflow=True)
_READING = TransactionOptions(read_only=True, isolation="repeatable read", overflow=True)


class AsyncWatch:
    """Watches a set of tables of one storage for changes."""

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        aggregates: tuple[Watchable, ...],
        *,
        prefix: str,
        after: str | None,
        poll: Duration,
        reports_expiry: bool = False,
    ) -> None:
        self._storage = storage  # This reference keeps the bundled server running.
        self._pool = pool
        self._reader = AsyncChangeReader(aggregates, prefix, reports_expiry=reports_expiry)
        self.cursor = decode("after", after)
        """The cursor from which the next poll resumes. If it is None, the poll reads all current entries."""
        self.waiter = AsyncWaiter(pool, check_seconds("poll", poll, MAX_POLL_S))
        self.seen_at: float | None = None
        """The `clock.now()` time up to which the caller has seen all changes, or None before the first poll."""
        if pool.observer is not None:
            pool.observer.track_watch(self, ",".join(sorted(set(map(name_of, aggregates)))))

    async def batches(self) -> AsyncGenerator[Batch, None]:
        """Yield batches until the storage is closed."""
        outage = track_watch()
        bookmark = clock.now() + _BOOKMARK_S
        self.seen_at = clock.now()
        while True:
            if not await self.should_query() and clock.now() < bookmark:
                await self._sleep(self.waiter.next_delay)
                continue
            due = clock.now() + self.waiter.next_delay
            with Spool() as spool:
                try:
                    await self.poll(spool)
                except ClosedError:
                    return
                except MeshStorageError as error:
                    due = clock.now() + outage.pause(error)
                else:
                    outage.over()
                    if not len(spool) and (self.cursor is None or clock.now() >= bookmark):
                        spool.append([])
                    if len(spool):
                        bookmark = clock.now() + _BOOKMARK_S
                    for batch in self.parts(spool):
                        yield batch
            await self._sleep(due - clock.now())

    async def should_query(self) -> bool:
        """Return whether a query may find changes. If not, record that the caller is up to date."""
        if await self.waiter.should_query():
            return True
        self.seen_at = max(self.seen_at or 0.0, self.waiter.polled_at)
        return False

    async def poll(self, spool: Spool) -> None:
        """Write the changes since the last poll to an empty spool, from which `parts` reads them."""
        started = clock.now()
        try:
            self._last_read = started, await self._read(spool)
        except SchemaMismatchError:  # This error is raised before any row has been spooled.
            # A migration may have dropped a column of an application table, so retry with the current columns.
            if not self._reader.forget():
                raise
            self._last_read = started, await self._read(spool)

    def parts(self, spool: Spool) -> Iterator[Batch]:
        """Yield the spooled changes as batches. The cursor advances only after the last batch has been consumed."""
        started, (query, cursor) = self._last_read
        before = BEGINNING if self.cursor is None else str(self.cursor)
        for number, rows in enumerate(spool, start=1):
            more = number < len(spool)
            changes = self._reader.visible.filter(query.changes(rows))
            if changes or not rows or len(spool) > 1:
                yield Batch(changes, before if more else str(cursor), more)
        self.cursor = cursor
        self.seen_at = started
        self.waiter.mark_valid()

    async def _read(self, spool: Spool) -> tuple[ChangeQuery, Cursor]:
        """Write the changed rows to the spool, and return the query that decodes them and the new cursor."""
        async with await self._pool.acquire(_POLLING) as transaction:
            query, now, rows = await self._reader.read(transaction, self.cursor, LARGEST_WHOLE + 1)
        # Write all rows of a large batch to the spool before returning. The transaction can then end before the caller
        # starts to process the batch.
        if rows is None:
            async with await self._pool.acquire(_READING) as transaction:
                return await self._reader.read_into(spool, transaction, self.cursor)
        if rows:
            spool.append(rows)
        return query, now

    async def _sleep(self, seconds: float) -> None:
        await interruptible_sleep(lambda: self._pool.closed, seconds, _CLOSE_CHECK_S)
