"""The loop that implements `watch`. It waits for changes, retries during outages, and yields batches."""

import math
from collections.abc import AsyncGenerator, Iterator

from mesh_storage._features.changes.cursor import BEGINNING, Cursor, decode
from mesh_storage._features.changes.ending import Ending
from mesh_storage._features.changes.spool import Spool
from mesh_storage._features.changes.sql import LARGEST_WHOLE, ChangeQuery
from mesh_storage._features.changes.types import Batch, Watchable, name_of
from mesh_storage._features.kv.timing import CampaignStoppedError
from mesh_storage._features.queue.handlers import Stop, check_stop
from mesh_storage._postgres.channels import choose_watch_channels
from mesh_storage._postgres.tenancy import TenantBinding
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import Outage, is_unavailable_or_timed_out, track_watch
from mesh_storage._util import clock
from mesh_storage._util.arguments import MAX_POLL_S, Duration, check_seconds
from mesh_storage.aio._features.changes.feed import AsyncFeed, AsyncFollower, Reading
from mesh_storage.aio._features.changes.waiter import STOP_CHECK_S, interruptible_sleep, stop_listening, yield_to_leader
from mesh_storage.aio._postgres.pool import AsyncPool, WaitersBusyError
from mesh_storage.aio.repositories.changes import AsyncChangeReader
from mesh_storage.errors import (
    ClosedError,
    MeshStorageError,
    SchemaMismatchError,
    StorageTimeoutError,
    UnavailableError,
)

_BOOKMARK_S = 300.0
"""Seconds without changes after which the watch yields an empty batch with a new cursor. The new cursor keeps an idle
watcher from falling behind the retention period of the change log."""
_CLOSE_CHECK_S = 0.25
_SHORTEST_TIMEOUT_S = 1.0
_LONGEST_TIMEOUT_S = 30.0
_TIMEOUT_FACTOR = 4
"""A query that takes this many times as long as the last one is repeated, because its connection may be silent."""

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
        stop: Stop | None = None,
        for_mirror: bool = False,
    ) -> None:
        self._storage = storage  # This reference keeps the bundled server running.
        self._pool = pool
        self._reader = AsyncChangeReader(aggregates, prefix, for_mirror=for_mirror)
        self._ending = Ending(check_stop(stop), lambda: pool.closed)
        self._binding = (
            None if pool.tenancy is None else TenantBinding(pool.tenancy, "mirror" if for_mirror else "watch")
        )
        self.follower = AsyncFollower(self._reader, decode("after", after), self._ending, self._binding)
        self.interval = check_seconds("poll", poll, MAX_POLL_S)
        self._feed: AsyncFeed | None = None
        self._timeout = _SHORTEST_TIMEOUT_S
        if pool.observer is not None:
            pool.observer.track_watch(self, ",".join(sorted(set(map(name_of, aggregates)))))

    @property
    def seen_at(self) -> float | None:
        """The `clock.now()` time up to which the caller has seen all changes, or None before the first query."""
        return self.follower.seen_at

    def start(self) -> AsyncGenerator[Batch]:
        """Return the batches, which depend on the leases around this call and around their first iteration."""
        self._ending.follow_leases()
        return self._iterate()

    async def _iterate(self) -> AsyncGenerator[Batch]:
        self._ending.follow_leases()
        if any(term.is_stopping for term in self._ending.leases):  # A loop that restarts its watch would never end.
            await yield_to_leader(*self._ending.leases)
            raise CampaignStoppedError
        outage = track_watch()
        bookmark = clock.now() + _BOOKMARK_S
        self.follower.seen_at = clock.now()
        try:
            while await self._may_continue():
                with Spool() as spool:
                    try:
                        reading = await self.read(spool)
                    except ClosedError:
                        return
                    except MeshStorageError as error:
                        await self.sleep(self.choose_pause(outage, error))
                        continue
                    outage.over()
                    if not len(spool) and (self.follower.cursor is None or clock.now() >= bookmark):
                        spool.append([])
                    if len(spool):
                        bookmark = clock.now() + _BOOKMARK_S
                    for batch in self.parts(reading, spool):
                        if not await self._may_continue():
                            return
                        yield batch
                await self.wait(bookmark)
        finally:
            self.leave()

    async def wait(self, until: float) -> bool:
        """Wait until a `clock.now()` time, and return whether `read` may find changes before then."""
        if self._ending.is_due():
            return self._pool.closed
        self._pool.check_caller()
        if self._feed is None or self._feed.process.is_inherited:
            key = self._reader.sharing_key, self.interval
            channels = choose_watch_channels(self._reader.list_tables())
            feed: AsyncFeed = self._pool.feeds.setdefault(key, AsyncFeed(self._pool, channels, self.interval))
            feed.listen(self.follower)
            self._feed = feed
        await self._feed.wait(self.follower, until)
        return self.follower.is_woken or self._pool.closed

    async def sleep(self, seconds: float) -> None:
        interval = _CLOSE_CHECK_S if self._ending.key == Ending.NO_KEY else STOP_CHECK_S
        await interruptible_sleep(self._ending.is_due, seconds, interval)

    def choose_pause(self, outage: Outage, error: MeshStorageError) -> float:
        """Return the seconds to wait after `read` has failed, or raise the error if it is permanent."""
        if isinstance(error, WaitersBusyError) or (self._ending.is_due() and is_unavailable_or_timed_out(error)):
            return 0.0
        self._ending.note_outage()
        return outage.pause(error)

    def interrupt(self) -> None:
        """End the current and all later waits."""
        self._ending.interrupt()
        if self._feed is not None:
            self._feed.interrupt(self.follower)

    def leave(self) -> None:
        stop_listening(self._pool, self.follower)

    async def read(self, spool: Spool) -> Reading:
        """Write the changes since the cursor to an empty spool, from which `parts` reads them."""
        if self._binding is not None:
            self._binding.check()
            self._binding.mark_used()
        follower = self.follower
        received, follower.received = follower.received, None
        follower.is_woken = False
        if received is not None:
            reading, rows = received
            spool.append(rows)
            return reading
        async with self._pool.limit_waiters("watches"):
            if self._feed is not None:
                self._feed.begin_read(follower)
            started = clock.now()
            timeout = self._timeout if self._timeout < _LONGEST_TIMEOUT_S else None
            try:
                return Reading(started, *await self._query(spool, timeout))
            except SchemaMismatchError:  # This error is raised before any row has been spooled.
                # A migration may have dropped a column of an application table, so retry with the current columns.
                if not self._reader.forget():
                    raise
                return Reading(started, *await self._query(spool, timeout))
            except (StorageTimeoutError, UnavailableError) as error:
                if timeout is None or clock.now() < started + timeout:
                    raise
                self._ending.note_outage()
                raise WaitersBusyError("the query was late, and is repeated with a longer timeout") from error
            finally:
                self._timeout = max(_SHORTEST_TIMEOUT_S, _TIMEOUT_FACTOR * (clock.now() - started))

    def parts(self, reading: Reading, spool: Spool) -> Iterator[Batch]:
        """Yield the spooled changes as batches. The cursor advances only after the last batch has been consumed."""
        follower = self.follower
        for number, rows in enumerate(spool, start=1):
            more = number < len(spool)
            changes = self._reader.visible.filter(reading.query.changes(rows))
            if changes or not rows or len(spool) > 1:
                yield Batch(changes, str((follower.cursor or BEGINNING) if more else reading.cursor), more)
        follower.had_changes = bool(len(spool))
        follower.advance(reading)

    async def _query(self, spool: Spool, timeout: float | None) -> tuple[ChangeQuery, Cursor]:
        """Write the changed rows to the spool, and return the query that decodes them and the new cursor."""
        since = self.follower.cursor
        options = TransactionOptions(read_only=True, overflow=True, timeout=timeout)
        async with self.follower.begin(self._pool, options) as transaction:
            query, now, rows = await self._reader.read(transaction, since, LARGEST_WHOLE + 1)
        # Write all rows of a large batch to the spool before returning. The transaction can then end before the caller
        # starts to process the batch.
        if rows is None:
            # Any size is possible, so only a long silence counts. It includes the server's sort of the keys.
            patience = math.inf if timeout is None else _TIMEOUT_FACTOR * timeout
            async with self.follower.begin(self._pool, _READING, patience) as transaction:
                query, now = await self._reader.read_into(spool, transaction, since)
            # A snapshot that has waited for a restore sees empty tables. A new one then raises `CompactedError`.
            async with self.follower.begin(self._pool, options) as transaction:
                await self._reader.read(transaction, now, 0)
        elif rows:
            spool.append(rows)
        return query, now

    async def _may_continue(self) -> bool:
        """Return False after a stop request, and raise `ConflictError` if a lease was lost."""
        if self._binding is not None:
            self._binding.check()
        if not self._ending.is_due():
            return True
        await yield_to_leader(*self._ending.leases)
        if self._ending.is_stopped():
            return False
        self._ending.raise_if_lost()
        return True
