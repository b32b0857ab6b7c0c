"""The base of a transaction: executes its statements one at a time, and remembers which one failed.

Errors reach a caller through here, translated. Whether a transaction has begun is recorded nowhere but in the status of
its connection: BEGIN goes along with the first statement, also with the first one after a commit.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar, TypeVarTuple

from mesh_storage.aio.concurrency import call_sqlalchemy
from mesh_storage.aio.postgres.connection import AsyncServerConnection
from mesh_storage.aio.postgres.deadline_connection import IDLE, LOST
from mesh_storage.aio.postgres.transaction_setup import begin_through, local_settings
from mesh_storage.errors import (
    IN_FAILED_TRANSACTION,
    NOT_SUPPORTED,
    ClosedError,
    MeshStorageError,
    StorageTimeoutError,
    UnavailableError,
)
from mesh_storage.postgres.replication.wal import SERVER_STATE, ServerState, server_state
from mesh_storage.postgres.statement import Parameters, Row, Statement
from mesh_storage.postgres.transaction.error_mapping import failed_before, judge
from mesh_storage.postgres.transaction.options import BEGIN, RELAX_ONE, TransactionOptions
from mesh_storage.util.clock import now
from mesh_storage.util.fork_safety import Process

if TYPE_CHECKING:  # they know the transaction
    from mesh_storage.aio.postgres.pool import AsyncPool
    from mesh_storage.aio.postgres.session import AsyncJoinedSession

logger = logging.getLogger("mesh_storage")

Ts = TypeVarTuple("Ts")
T = TypeVar("T")


class AsyncExecution:
    """What `AsyncTransaction` does until it ends; after a failure only a rollback is possible, as in PostgreSQL."""

    is_lost = False
    """Whether the connection is lost; connections of the same age or older may be lost too."""
    lent_at = 0.0
    """When it got its connection; only telemetry notes that."""
    fall_back: Callable[[MeshStorageError], Awaitable[bool]] | None = None
    """On a replica, what moves it to the primary after an error, and says whether it did."""

    def __init__(
        self, pool: AsyncPool, connection: AsyncServerConnection, options: TransactionOptions, deadline: float | None
    ) -> None:
        self.pool = pool
        self.connection = connection
        self.options = options
        self.process = Process.current
        self.closed = False
        self.has_answered = False
        self.failure: MeshStorageError | None = None
        self.session: AsyncJoinedSession | None = None
        self.needs_begin = (
            pool.pooler is not None
            or not (options.read_only or options.autocommit)
            or (options.isolation is not None and options.has_snapshot)
        )
        """Whether statements need a BEGIN: reads at READ COMMITTED take a new snapshot each anyway."""
        self._alone = (RELAX_ONE,) if options.autocommit and options.durability == "relaxed" else ()
        """What goes before a statement that commits by itself."""
        self._changes_versions = False
        self._busy = threading.Lock()
        self._is_abandoned = False
        connection.deadline, connection.unreplicated = deadline, False

    def exchange(self, other: AsyncExecution) -> None:
        """Go on with the connection of another transaction, which gets ours; neither has a session or has written."""
        for name in ("pool", "connection", "options", "needs_begin", "failure", "is_lost", "lent_at", "fall_back"):
            ours = getattr(self, name)
            setattr(self, name, getattr(other, name))
            setattr(other, name, ours)

    async def fetch_all(self, statement: Statement, parameters: Parameters | None = None) -> list[Row]:
        if statement.writes:
            if self.options.read_only:
                self.options.check_writable()
            self._changes_versions |= statement.changes_versions
        if self.session is not None:
            await self.in_session(self.session.flush_ahead_of, statement, parameters or {})
        try:
            if self.needs_begin:
                rows = await self.perform(self._send, statement, parameters)
            else:
                rows = await self.perform(self.connection.run, statement, parameters, self._alone)
        except MeshStorageError as error:
            if self.fall_back is None or not await self.fall_back(error):
                raise
            return await self.fetch_all(statement, parameters)
        self.has_answered = True
        if self.session is not None and statement.writes:
            affected = self.connection.affected  # a listener of the session may call a repository
            await call_sqlalchemy(self.session.read_again, statement, parameters or {}, rows)
            self.connection.affected = affected
        return rows

    async def fetch_one(self, statement: Statement, parameters: Parameters | None = None) -> Row | None:
        """Execute a statement that returns at most one row, and return that row."""
        rows = await self.fetch_all(statement, parameters)
        return rows[0] if rows else None

    async def execute(self, statement: Statement, parameters: Parameters | None = None) -> int:
        """Execute a statement and return the number of rows selected or affected."""
        return len(await self.fetch_all(statement, parameters)) or self.connection.affected

    async def stream(
        self, statement: Statement, parameters: Parameters, take: Callable[[list[Row]], None], size: int
    ) -> None:
        """Execute a query of ours in parts of a size; their times must be within the range of Python's datetime."""
        await self.perform(self.begin)
        await self.perform(self.connection.stream, statement, parameters, take, size)

    async def fetch_outside(self, sql: bytes, until: float | None = None) -> Row:
        """Return the row of a query between transactions, with a snapshot of its own; wait until a moment at most."""
        connection = self.connection
        begin, deadline = connection.begin, connection.deadline
        connection.begin, connection.deadline = b"", min(filter(None, (deadline, until)), default=None)
        try:
            return (await self.perform(connection.run_by_cursor, sql))[0]
        finally:
            connection.begin, connection.deadline = begin, deadline

    async def server_state(self, until: float | None = None) -> ServerState:
        """Ask where the server stands in its write-ahead log, as `fetch_outside` does."""
        asked = now()
        return server_state(await self.fetch_outside(SERVER_STATE, until), asked)

    async def _send(self, statement: Statement, parameters: Parameters | None) -> list[Row]:
        return await self.connection.run(statement, parameters, await self.beginning())

    async def perform(self, action: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Run an action on the connection, one at a time and within the timeout; its error fails the transaction."""
        if self.closed or self.process.is_inherited or not self._busy.acquire(False):
            raise self._refusal()
        try:
            if self.failure is not None:
                raise failed_before(self.failure) from self.failure
            try:
                if self.connection.deadline is not None and self.connection.is_overdue:
                    raise StorageTimeoutError("the unit of work exceeded its timeout")  # noqa: TRY301 - it fails it too
                return await action(*args)
            except BaseException as error:
                failure = await self.note_failure(error, args[0] if args else None)
                if failure is error:
                    raise
                raise failure from error
        finally:
            self._busy.release()
            if self._is_abandoned:
                await self.discard()

    async def begin(self) -> None:
        """Begin now, unless it has begun, for what BEGIN cannot go along with; an action for `perform`."""
        if statements := await self.beginning():
            await self.connection.command(b"; ".join(statements))

    async def beginning(self) -> tuple[bytes, ...]:
        """Return what is to be sent before the next statement, so that the transaction has begun."""
        connection, pooler = self.connection, self.pool.pooler
        if connection.pgconn.transaction_status != IDLE:
            return ()
        statements = BEGIN[self.options.isolation, self.options.read_only]
        if pooler is not None or connection.deadline is not None:
            statements += await local_settings(connection, pooler)
        if pooler is None:
            return statements
        await begin_through(pooler, connection, statements)
        return ()

    def fail(self, error: MeshStorageError) -> MeshStorageError:
        """Mark the transaction as failed, because a call was only partly carried out, and return the error to raise."""
        self.failure = error
        return error

    async def note_failure(self, error: BaseException, statement: object = None) -> BaseException:
        """Record why the transaction failed, and return the error to raise; a timeout names a statement's tables."""
        if not isinstance(error, Exception):  # KeyboardInterrupt or a cancelled task
            self.failure = UnavailableError("a statement was interrupted")
            return error
        if self.closed:  # its connection is another's by now
            return self._refusal()
        connection = self.connection
        failure, is_lost = judge(
            error,
            statement,
            read_only=self.options.read_only,
            connected=connection.pgconn.transaction_status != LOST,
            silent=connection.silent,
            timed_out=connection.is_overdue,
            was_prepared=connection.failed_on_reuse is error,
        )
        connection.failed_on_reuse = None
        if failure.sqlstate == IN_FAILED_TRANSACTION and connection.aborted_by is not None:
            # The caller has caught an error of the session, which alone says whether to try again.
            failure = failed_before(connection.aborted_by)
        if failure.sqlstate == NOT_SUPPORTED and connection.is_distributed is False:
            # Perhaps the database was distributed since the connection asked: another attempt asks anew.
            connection.is_distributed, failure.retryable = None, True
        self.failure = failure
        if is_lost and not self.is_lost:  # a session's error is seen more than once
            logger.warning("connection lost", extra={"event": "connection_lost", "sqlstate": failure.sqlstate})
            self.is_lost = True
            await connection.discard()
        return failure

    async def in_session(self, work: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a method of the session, and translate its errors."""
        try:
            return await call_sqlalchemy(work, *args)
        except MeshStorageError:
            raise
        except Exception as error:
            raise await self.note_failure(error) from error

    def _refusal(self) -> MeshStorageError:
        if self.closed:
            return ClosedError("this unit of work has ended; open another one")
        if self.process.is_inherited:
            return ClosedError("this unit of work belongs to the parent process; open another one")
        return MeshStorageError("a unit of work is used by two threads or tasks at once; open one for each")

    async def discard(self) -> None:
        """Close the connection, or let a call that another task or thread still has in progress do so at its end.

        Closed beneath that call, its socket might already be that of another connection.
        """
        self.closed = self._is_abandoned = True
        if self._busy.acquire(False):  # for good
            await self.connection.discard()
        else:
            await self.connection.cancel_statement()
