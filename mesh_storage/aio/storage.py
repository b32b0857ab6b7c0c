"""AsyncMeshStorage, the entry point: it opens the connection pool and starts units of work and background loops."""

from __future__ import annotations

import asyncio
import logging
import os
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Self, TypeVar

from mesh_storage.aio.callbacks import call_work, check_handler, check_work
from mesh_storage.aio.concurrency import call_blocking, run_to_end
from mesh_storage.aio.concurrent_consumer import AsyncConcurrentConsumer
from mesh_storage.aio.consumer import AsyncConsumer
from mesh_storage.aio.health import ask_health
from mesh_storage.aio.lease import AsyncLease
from mesh_storage.aio.mirror import AsyncMirror
from mesh_storage.aio.open_and_backup import AsyncOpening, open_storage, run_with_progress
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.replicas import AsyncReplicaReader, AsyncReplicas
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.aio.unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.aio.watch import AsyncWatch
from mesh_storage.changefeed.types import Batch, Watchable
from mesh_storage.errors import InvalidInputError, MeshStorageError
from mesh_storage.health import Health
from mesh_storage.messaging.consumer_options import ConsumeOptions, Stop
from mesh_storage.messaging.types import LEASE, Delivery
from mesh_storage.orm.session_class import SessionClass, SessionFactory
from mesh_storage.postgres.connect.client_timeouts import check_open
from mesh_storage.postgres.connect.conninfo import login
from mesh_storage.postgres.connect.target import Server
from mesh_storage.postgres.connect.url import as_url
from mesh_storage.postgres.replication.routing import ReplicaRequirements
from mesh_storage.postgres.transaction.options import USUAL, Durability, Isolation, TransactionOptions
from mesh_storage.postgres.transaction.retry import Retry
from mesh_storage.retention_sql import CHANGES_KEPT, Maintained
from mesh_storage.settings import Settings, settings_of
from mesh_storage.telemetry import Telemetry
from mesh_storage.util.callbacks import check_done
from mesh_storage.util.durations import CENTURY_S, YEAR_S, Duration, check_duration, check_seconds
from mesh_storage.util.redaction import as_secret

if TYPE_CHECKING:  # not imported at run time, so that only who uses them pays for them
    from mesh_storage.aio.cache.repositories import AsyncCached
    from mesh_storage.backup import Report
    from mesh_storage.backup.manifest import Manifest

logger = logging.getLogger("mesh_storage")

T = TypeVar("T")


class AsyncMeshStorage:
    """A connection pool for one database, and the units of work that use it.

    Share one instance in a process: among all threads or, on asyncio, all tasks of an event loop. It reconnects by
    itself after a server restart and in a forked child.
    """

    def __init__(
        self,
        settings: Settings,
        server: Server,
        telemetry: Telemetry | None = None,
        sessions: SessionFactory | None = None,
    ) -> None:
        """Use `open` instead, which locates the server and checks its schema."""
        self._settings = settings
        self._server = server
        observer = None
        if telemetry is not None:
            from mesh_storage.telemetry.pool_metrics import PoolMetrics

            observer = PoolMetrics(telemetry, server)
        self._pool = AsyncPool(settings, server, observer, sessions or SessionFactory())
        self._replicas = AsyncReplicas(self._pool, settings, server)
        self._caches: list[AsyncCached] = []
        self._finalizer = weakref.finalize(self, server.close)
        logger.info("storage opened", extra={"event": "open", "server": server.kind, "pool_size": settings.pool_size})

    @classmethod
    def open(
        cls,
        url: str | None = None,
        *,
        settings: Settings | None = None,
        telemetry: Telemetry | None = None,
        session_class: SessionClass | None = None,
    ) -> AsyncOpening:
        """Open the storage at a URL, from settings, or from the environment and `.env`.

        With `embedded:` and `memory:` the schema is deployed; on a server it must already exist. With `telemetry`,
        OpenTelemetry gets spans and metrics of what the storage does. On asyncio, `await` this, or use `async with`.

        `session_class` is the application's Session subclass or session maker. Its listeners and filters then apply in
        `uow.session` and in the repositories of models. Its engine and transaction options are ignored.

        Raises:
            ConfigurationError: A setting is missing or invalid; the message names it.
            SchemaMismatchError: The schema is older or newer than this version of mesh_storage requires.
            UnavailableError: The database cannot be reached.
        """
        url = as_secret(url)
        settings = settings_of(url, settings)
        if telemetry is not None and not isinstance(telemetry, Telemetry):
            raise InvalidInputError(f"telemetry must be Telemetry, not {type(telemetry).__name__}", field="telemetry")
        return open_storage(
            settings, partial(cls, settings, telemetry=telemetry, sessions=SessionFactory(session_class))
        )

    @property
    def url(self) -> str:
        """The URL of the database, with its password, for other programs; that of a bundled server while this is open.

        Raises:
            ClosedError: The storage was closed.
        """
        check_open(closed=self._pool.closed)
        return as_url(self._server.connect if self._server.embedded else login(self._settings))

    def unit_of_work(
        self,
        *,
        read_only: bool = False,
        isolation: Isolation | None = None,
        durability: Durability = "strict",
        timeout: Duration | None = None,
        replica: bool = False,
        after: str | None = None,
        max_lag: Duration | None = None,
        position: bool = False,
        lease: AsyncLease | None = None,
    ) -> AbstractAsyncContextManager[AsyncUnitOfWork]:
        """Open a unit of work, which is rolled back at the end of the block unless `commit()` was called.

        Args:
            read_only: Reject writes with `InvalidInputError`; faster, since READ COMMITTED reads need no transaction.
            isolation: "repeatable read" or "serializable" (PostgreSQL manual, 13.2) instead of "read committed".
            durability: "relaxed" commits asynchronously (manual, 30.4): a server crash may lose the transactions of the
                last three times `wal_writer_delay`, but never part of one.
            timeout: The time for the whole unit of work, including waits for a connection and locks and the commit; at
                most a year. Like every duration here, in seconds or as a `timedelta`.
            replica: Read from a replica of `replica_url`, with `read_only=True`; where none is good enough within
                `replica_timeout`, or there is none, the primary answers. docs/replicas.md says more.
            after: A position, of `position()` or `uow.position`, that the replica must have replayed.
            max_lag: How old what is read may be when the unit of work begins.
            position: Let `uow.position` tell where a commit is, at the cost of one more round trip.
            lease: Commit only while this lease is held; else `commit()` raises `ConflictError`, which tells the present
                `holder`, and nothing is stored. The lease is renewed meanwhile, however long it takes.

        Raises:
            ConflictError: What was committed at the position `after` is lost.
            InvalidInputError: An argument is invalid, such as a lease of another storage.
            UnavailableError: No connection became available within `pool_timeout` or `connect_timeout`.
            StorageTimeoutError: The timeout expired.
            ClosedError: The storage was closed.
        """
        return self._context(False, read_only, isolation, durability, timeout, replica, after, max_lag, position, lease)

    def begin(
        self,
        *,
        read_only: bool = False,
        isolation: Isolation | None = None,
        durability: Durability = "strict",
        timeout: Duration | None = None,
        replica: bool = False,
        after: str | None = None,
        max_lag: Duration | None = None,
        position: bool = False,
        lease: AsyncLease | None = None,
    ) -> AbstractAsyncContextManager[AsyncUnitOfWork]:
        """Open a unit of work that is committed at the end of the block, or rolled back if the block raises.

        Args:
            read_only: Reject writes with `InvalidInputError`; faster, since READ COMMITTED reads need no transaction.
            isolation: "repeatable read" or "serializable" (PostgreSQL manual, 13.2) instead of "read committed".
            durability: "relaxed" commits asynchronously (manual, 30.4): a server crash may lose the transactions of the
                last three times `wal_writer_delay`, but never part of one.
            timeout: The time for the whole unit of work, including waits for a connection and locks and the commit; at
                most a year. Like every duration here, in seconds or as a `timedelta`.
            replica: Read from a replica of `replica_url`, with `read_only=True`; where none is good enough within
                `replica_timeout`, or there is none, the primary answers. docs/replicas.md says more.
            after: A position, of `position()` or `uow.position`, that the replica must have replayed.
            max_lag: How old what is read may be when the unit of work begins.
            position: Let `uow.position` tell where a commit is, at the cost of one more round trip.
            lease: Commit only while this lease is held; else `commit()` raises `ConflictError`, which tells the present
                `holder`, and nothing is stored. The lease is renewed meanwhile, however long it takes.

        Raises:
            ConflictError: What was committed at the position `after` is lost.
            InvalidInputError: An argument is invalid, such as a lease of another storage.
            UnavailableError: No connection became available within `pool_timeout` or `connect_timeout`.
            StorageTimeoutError: The timeout expired.
            ClosedError: The storage was closed.
        """
        return self._context(True, read_only, isolation, durability, timeout, replica, after, max_lag, position, lease)

    async def run(
        self,
        work: Callable[[AsyncUnitOfWork], Awaitable[T]],
        *,
        attempts: int = 5,
        within: Duration | None = None,
        read_only: bool = False,
        isolation: Isolation | None = None,
        durability: Durability = "strict",
        timeout: Duration | None = None,
        replica: bool = False,
        after: str | None = None,
        max_lag: Duration | None = None,
        lease: AsyncLease | None = None,
    ) -> T:
        """Call `work` with a unit of work, commit, and return its result; retry after a retryable error.

        Each attempt gets a new unit of work with its own `timeout`; the delays between them grow, with jitter, from 20
        ms to 2 s. With `within`, attempts continue for that time instead of `attempts` times, for example
        across a failover, and also after a timeout; no attempt outlasts that time. If the connection is lost during a
        commit, the outcome is unknown (`.committed` of the error is `unknown`) and `work` is retried, so it should be
        idempotent, as the repositories' `store`, `put` and `append` are. A transaction committed locally, without
        waiting for its synchronous standby, is not retried. After an error on a replica, the primary is next.

        Args:
            work: What to do with the unit of work; it may be called several times.
            attempts: How often at most.
            within: For how long, in place of `attempts`.
            read_only: Reject writes, which makes reads faster.
            isolation: "repeatable read" or "serializable" instead of "read committed".
            durability: "relaxed" does not wait for the disk, so a crash of the server may lose the commit.
            timeout: The time for each attempt.
            replica: Read from a replica, with `read_only=True`.
            after: A position that the replica must have replayed.
            max_lag: How old what a replica has may be.
            lease: Commit only while this lease is held.

        Raises:
            InvalidInputError: An argument is invalid; `work` is no coroutine function on asyncio, or one elsewhere; or
                it has done nothing yet, as a generator has not.
            MeshStorageError: The error of the last attempt, or one that is not retryable.
        """
        check_work("work", work)
        retry = Retry(work, attempts, within, timeout)
        while True:
            context = self._context(
                True, read_only, isolation, durability, retry.timeout(), replica, after, max_lag, False, lease
            )
            context.retry = retry
            if context.reader is not None:
                context.reader.failed_before = retry.failures > 0
            try:
                async with context as uow:
                    result = await call_work(work, uow)
                    check_done("work", result)
            except MeshStorageError as error:
                pause = retry.pause(error)
                if pause is None:
                    raise
                await asyncio.sleep(pause)
            else:
                return result

    async def position(self) -> str:
        """Return where the primary stands: everything that is visible there by now comes before it.

        It is for `after` of units of work on replicas, also of other processes. If all connections of the pool are in
        use, it opens one more.

        Raises:
            ConfigurationError: The server is a standby.
            UnavailableError: The database could not be reached.
            ClosedError: The storage was closed.
        """
        return await self._replicas.position()

    async def maintain(
        self, *, changes_older_than: Duration = CHANGES_KEPT, messages_older_than: Duration | None = None
    ) -> Maintained:
        """Remove what has expired and what is no longer kept, in short transactions, and return how much it was.

        Several processes may do it at once; call it regularly, for example every minute.

        Args:
            changes_older_than: The age from which changes are no longer kept for watchers.
            messages_older_than: The age from which messages are removed, by their timestamp; none are if None.

        Raises:
            InvalidInputError: An age is not from 0 to 100 years.
        """
        changes_age = check_duration("changes_older_than", changes_older_than, CENTURY_S, shortest=0)
        messages_age = None
        if messages_older_than is not None:
            messages_age = check_duration("messages_older_than", messages_older_than, CENTURY_S, shortest=0)
        total, options = Maintained(), TransactionOptions(autocommit=True)
        while True:
            async with AsyncUnitOfWorkContext(self, self._pool, options) as uow:
                removed = await uow.maintenance.step(changes_age, messages_age)
            total += removed
            if not removed:
                return total

    def lease(self, name: str, holder: bytes, *, ttl: Duration, wait: Duration | None = None) -> AsyncLease:
        """Return the lease of a name, which a block acquires, renews in the background, and gives back.

        It is an entry of the shared state, with the name as its key and the holder as its value. One process at a time
        has it. It waits for no connection of the pool: when all are in use, it makes one of its own. On asyncio, a task
        renews it, so the event loop must not block.

        Args:
            name: The name (1 to 255 characters).
            holder: Who holds it, for others to see, of up to 256 MiB.
            ttl: How long it lasts without a renewal, from 0.1 s to 100 years; it is renewed every third of that.
            wait: How long to wait for it, at most a year: 0 for one attempt, None for no limit. Outages are waited out.

        Raises:
            ConflictError: Another had it until the end of the wait; see `holder`.
            InvalidInputError: An argument is invalid; names it.
            UnavailableError: The database could not be reached at the end of the wait.
            StorageTimeoutError: The server did not respond in time at the end of the wait.
            ClosedError: The storage was closed.
        """
        return AsyncLease(self, self._pool, name, holder, ttl=ttl, wait=wait)

    def watch(
        self, *aggregates: Watchable, prefix: str = "", after: str | None = None, poll: Duration = 0.25
    ) -> AsyncGenerator[Batch, None]:
        """Yield what changes in some repositories, in batches, until the storage is closed or the caller stops.

        A batch holds the last change of every key that changed since the one before, as of one moment: whole
        transactions, nothing lost, nothing twice, whoever wrote; a transaction that stays open delays no other. The
        first one holds all that is there, unless there is a cursor to go on from. One of more than 1,000 changes comes
        in parts: all but the last have `more=True` and still the cursor before it. Without a change, an empty batch
        brings a new cursor every 5 minutes. Outages of the server are waited out.

        Args:
            aggregates: `meshes`, `nodes`, `routes`, `state`, `runtime_config`, `routing_table`, `node_states` for who
                is lost and who is back, or own tables for which a migration has called `schema.watch_table`; one or
                more. A model such as `Device` stands for its table, and the entries are its objects.
            prefix: Only keys that start with it.
            after: The cursor of a batch, also of another process, to go on after it.
            poll: The time between two looks, at most 60 s; a connection is in use only during one, and waited for by
                none.

        Raises:
            CompactedError: The changes since the cursor are no longer kept, or it is from before a restore, a TRUNCATE
                or a failover; begin anew without it.
            ConfigurationError: The server is a standby, or a privilege is missing.
            StorageTimeoutError: To read a batch took longer than `statement_timeout`.
            InvalidInputError: An argument is invalid.
            ClosedError: The storage was closed before.
        """
        check_open(closed=self._pool.closed)
        return AsyncWatch(self, self._pool, aggregates, prefix=prefix, after=after, poll=poll).batches()

    def mirror(self, *aggregates: Watchable, prefix: str = "", poll: Duration = 0.25) -> AsyncMirror:
        """Return a mapping of what some repositories hold, kept in the memory of this process for a block.

        It maps keys to aggregates or, of several repositories, their names to such mappings. The block begins when all
        is read. From then on a watch keeps it current, through outages and whatever else: each call and each loop sees
        one moment, and `snapshot()` keeps one for several. Nobody else may change the aggregates.

        Args:
            aggregates: What can be watched, such as `routing_table` or a model; one or more.
            prefix: Only keys that start with it.
            poll: The time between two looks at what has changed, at most 60 s.

        Raises:
            InvalidInputError: An argument is invalid.
            ClosedError: The storage was closed.
            MeshStorageError: At the beginning of the block, as for `watch`.
        """
        check_open(closed=self._pool.closed)
        watch = AsyncWatch(self, self._pool, aggregates, prefix=prefix, after=None, poll=poll)
        return AsyncMirror(watch, aggregates)

    def cached(self, redis_url: str, *, max_age: Duration = 60.0, poll: Duration = 0.25) -> AsyncCached:
        """Return repositories that are read through a cache in Redis, for reads only; docs/caching.md says more.

        What this storage has committed is seen by the next read, and what others have, at the latest `poll` + 0.1 s
        later. If Redis is away, the database answers. The cache is closed with the storage, or by its `close`.

        Args:
            redis_url: Where Redis is, as `redis://`, `rediss://` or `unix://`, with the parameters of redis-py.
            max_age: How long an entry lives, and for how long entries are trusted while the database cannot be
                reached; at most a day.
            poll: The time between two looks at what has changed; at most 60 s.

        Raises:
            ConfigurationError: The extra `redis` is not installed, or the URL is invalid.
            InvalidInputError: An argument is invalid; names it.
            ClosedError: The storage was closed.
        """
        check_open(closed=self._pool.closed)
        from mesh_storage.aio.cache.reader import AsyncReader
        from mesh_storage.aio.cache.repositories import AsyncCached

        cache = AsyncCached(AsyncReader(self, self._pool, redis_url, max_age=max_age, poll=poll))
        self._caches = [*(each for each in self._caches if not each.closed), cache]
        return cache

    async def consume(
        self,
        receiver: str | Iterable[str],
        handle: Callable[[AsyncUnitOfWork, Delivery], Awaitable[object]],
        *,
        batch: int = 1,
        lease: Duration = LEASE,
        poll: Duration = 0.25,
        max_attempts: int = 10,
        stop: Stop | None = None,
        concurrency: int = 1,
    ) -> None:
        """Handle the deliveries of one receiver or several as they come, until `stop` is set or the storage is closed.

        `handle` is called with a unit of work and the delivery, which is acknowledged in the same commit, so what it
        does there happens once. If it raises, the unit of work is rolled back, a record is logged, and the delivery is
        tried again: soon if it conflicted with others, else later, as by `messages.nack`; after `max_attempts` it is
        set aside as dead, and the error is the reason. Leases are extended for as long as `handle` runs, in
        the background and without a connection of the pool. Outages are waited out, also of what else a handler needs,
        and count as no attempt. Several may consume from one receiver: threads, tasks, processes and machines.

        On asyncio, the event loop must not block, or leases are not extended. A cancellation of the task ends it as
        `stop` does; a second one reaches `handle`.

        Args:
            receiver: Whose deliveries: a name, or up to 10,000, which cost hardly more than one while nothing is due.
            handle: What to do with one. If it settles the delivery itself, as by `uow.messages.bury`, that stands.
            batch: How many are claimed at a time, at most 10,000; they are handled one by one.
            lease: How long nobody else gets one if this process dies, from 0.1 s to 100 years.
            poll: The time until the next look when nothing is due, at most 60 s.
            max_attempts: How often one is tried, from 1 to 1,000,000.
            stop: An `Event` that ends it after the delivery in hand; the others of a batch are given back.
            concurrency: How many are handled at once, at most 10,000, each in a task or thread; never two of one key
                and receiver. With more than 1, as many are claimed as there is room for, whatever `batch` is, and a
                unit of work takes its connection at its first call.

        Raises:
            InvalidInputError: An argument is invalid; `handle` takes other arguments, or is a generator function; or
                it is no coroutine function on asyncio, or one elsewhere.
            MeshStorageError: A claim failed for a reason that does not pass, such as a missing privilege.
            ClosedError: The storage was closed before.
        """
        check_open(closed=self._pool.closed)
        options = ConsumeOptions(
            receiver, batch=batch, lease=lease, poll=poll, max_attempts=max_attempts, stop=stop, concurrency=concurrency
        )
        check_handler(handle)
        await (AsyncConcurrentConsumer if concurrency > 1 else AsyncConsumer)(self, self._pool, handle, options).run()

    async def health(self) -> Health:
        """Check that the database responds, accepts writes and has the current schema; takes at most 2 s.

        It waits for no connection of the pool: when all are in use, it makes one of its own.

        Raises:
            ClosedError: The storage was closed.
        """
        return await ask_health(self._pool, self._replicas.all)

    async def backup(
        self,
        path: str | os.PathLike[str],
        *,
        tables: Iterable[str] = (),
        jobs: int = 4,
        verify: bool = False,
        progress: Report | None = None,
    ) -> Manifest:
        """Write a consistent backup to a path, without blocking units of work: our tables, and those that are named.

        The arguments and errors are those of `mesh_storage.backup.backup`. On asyncio, it runs in a thread and calls
        `progress` in the event loop; if the task is cancelled, it stops soon and removes its files.

        Raises:
            ClosedError: The storage was closed.
        """
        check_open(closed=self._pool.closed)
        from mesh_storage import backup

        work = partial(backup.backup, self._server, path, tables=tables, jobs=jobs, verify=verify)
        return await run_with_progress(lambda report: work(progress=report), progress)

    async def restore(
        self, path: str | os.PathLike[str], *, overwrite: bool = False, jobs: int = 4, progress: Report | None = None
    ) -> Manifest:
        """Restore a backup in one transaction, into empty tables or, with `overwrite`, replacing their rows.

        The arguments and errors are those of `mesh_storage.backup.restore`. On asyncio, it runs in a thread and calls
        `progress` in the event loop; if the task is cancelled, it stops soon, with the database either unchanged or
        fully restored.

        Raises:
            ClosedError: The storage was closed.
        """
        check_open(closed=self._pool.closed)
        from mesh_storage import backup

        work = partial(backup.restore, self._server, path, overwrite=overwrite, jobs=jobs)
        try:
            return await run_with_progress(lambda report: work(progress=report), progress)
        finally:
            self._pool.last_commit = object()

    async def close(self) -> None:
        """Close the connections, those in use when their unit of work ends; a bundled server stops immediately."""
        if not self._pool.closed:
            await run_to_end(self._close)

    def __repr__(self) -> str:
        pool, server = self._pool, self._server
        use = "closed" if pool.closed else f"open, {pool.in_use} of {pool.size} connections in use"
        return f"<{type(self).__name__} on {server.kind} {server.address}: {use}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _close(self) -> None:
        for cache in self._caches:
            await cache.close()
        await self._pool.close()
        if self._pool.observer is not None:
            await call_blocking(self._pool.observer.close)  # a collection may be in progress
        await self._replicas.close()
        await call_blocking(self._finalizer)
        logger.info("storage closed", extra={"event": "close", "server": self._server.kind})

    def _context(  # noqa: PLR0917 - the arguments of `unit_of_work`, which cost least by position
        self,
        commits: bool,  # noqa: FBT001
        read_only: bool,  # noqa: FBT001
        isolation: Isolation | None,
        durability: Durability,
        timeout: Duration | None,
        replica: bool,  # noqa: FBT001
        after: str | None,
        max_lag: Duration | None,
        position: bool,  # noqa: FBT001
        lease: AsyncLease | None,
    ) -> AsyncUnitOfWorkContext:
        """Return the context manager of a unit of work, after a check of the arguments unless they are the usual."""
        is_usual = isolation is None and timeout is None and lease is None and position is False
        if is_usual and durability == "strict" and type(read_only) is bool:
            options = USUAL[read_only]
        else:
            if lease is not None and not hasattr(lease, "fence"):
                raise InvalidInputError(f"lease must be a lease, not {type(lease).__name__}", field="lease")
            fence = None if lease is None else lease.fence(self)
            seconds = None if timeout is None else check_seconds("timeout", timeout, YEAR_S)
            options = TransactionOptions(read_only, isolation, durability, seconds, position, fence=fence)
            options.check()
        context = AsyncUnitOfWorkContext(self, self._pool, options, commits)
        if replica is not False or after is not None or max_lag is not None:
            context.reader = AsyncReplicaReader(self._replicas, ReplicaRequirements(replica, after, max_lag))
        return context
