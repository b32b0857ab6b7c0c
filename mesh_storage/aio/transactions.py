"""The transactions of a storage: units of work, on the primary or a replica, once or until they succeed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import TypeVar

from mesh_storage.aio.callbacks import call_work, check_work
from mesh_storage.aio.lease import AsyncLease
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.replicas import AsyncReplicaReader, AsyncReplicas
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.aio.unit_of_work_context import AsyncScope
from mesh_storage.errors import InvalidInputError, MeshStorageError
from mesh_storage.postgres.replication.routing import ReplicaRequirements
from mesh_storage.postgres.transaction.options import USUAL, Durability, Isolation, TransactionOptions
from mesh_storage.postgres.transaction.retry import Retry
from mesh_storage.retention import CHANGES_KEPT, Maintained
from mesh_storage.util.callbacks import check_done
from mesh_storage.util.durations import CENTURY_S, YEAR_S, Duration, check_duration, check_seconds

T = TypeVar("T")


class AsyncTransactions:
    """Opens units of work."""

    def __init__(self, pool: AsyncPool, replicas: AsyncReplicas) -> None:
        self._pool = pool
        self._replicas = replicas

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
        return self._scope(False, read_only, isolation, durability, timeout, replica, after, max_lag, position, lease)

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
        return self._scope(True, read_only, isolation, durability, timeout, replica, after, max_lag, position, lease)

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
            scope = self._scope(
                True, read_only, isolation, durability, retry.timeout(), replica, after, max_lag, False, lease
            )
            scope.retry = retry
            if scope.reader is not None:
                scope.reader.failed_before = retry.failures > 0
            try:
                async with scope as uow:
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
            async with AsyncScope(self, self._pool, options) as uow:
                removed = await uow.maintenance.step(changes_age, messages_age)
            total += removed
            if not removed:
                return total

    def _scope(  # noqa: PLR0917 - the arguments of `unit_of_work`, which cost least by position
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
    ) -> AsyncScope:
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
        scope = AsyncScope(self, self._pool, options, commits)
        if replica is not False or after is not None or max_lag is not None:
            scope.reader = AsyncReplicaReader(self._replicas, ReplicaRequirements(replica, after, max_lag))
        return scope
