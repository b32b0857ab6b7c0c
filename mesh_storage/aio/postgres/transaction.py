"""The transaction of a unit of work, which lives as long as that: executes statements, commits, and rolls back.

It is the only place where statements are executed and errors translated. Whether it has begun is recorded nowhere but
in the status of its connection: BEGIN goes along with the first statement, also with the first one after a commit.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, NoReturn, Self, TypeVar, TypeVarTuple

import psycopg
import sqlalchemy.exc

from mesh_storage.aio.postgres.beginning import begin_through, local_settings
from mesh_storage.aio.postgres.concurrency import call_sqlalchemy, finished
from mesh_storage.aio.postgres.connection import AsyncServerConnection
from mesh_storage.aio.postgres.timed import ABORTED, IDLE, LOST
from mesh_storage.errors import (
    IN_FAILED_TRANSACTION,
    NOT_SUPPORTED,
    ClosedError,
    InvalidInputError,
    MeshStorageError,
    StorageTimeoutError,
    UnavailableError,
)
from mesh_storage.models.base import Writes
from mesh_storage.postgres.clock import now
from mesh_storage.postgres.failure import committed_locally, failed_before, judge, not_committed, of_commit
from mesh_storage.postgres.forks import Process
from mesh_storage.postgres.statement import Parameters, Row, Statement
from mesh_storage.postgres.transaction_options import BEGIN, COMMIT, NOTICES, RELAX_ONE, TransactionOptions
from mesh_storage.postgres.wal import SERVER_STATE, ServerState, server_state

if TYPE_CHECKING:  # they know the transaction
    from mesh_storage.aio.postgres.pool import AsyncPool
    from mesh_storage.aio.postgres.session import AsyncJoinedSession
    from mesh_storage.statements.deliveries import Delivery

logger = logging.getLogger("mesh_storage")

Ts = TypeVarTuple("Ts")
T = TypeVar("T")

_AS_IT_IS = nullcontext()


class AsyncTransaction:
    """The use of a connection by one unit of work, one call at a time.

    After a statement has failed, only a rollback is possible, as in PostgreSQL itself.
    """

    is_lost = False
    """Whether the connection is lost; connections of the same age or older may be lost too."""
    position: str | None = None
    """Where the last commit is in the write-ahead log, if that was asked for."""
    in_hand: Delivery | None = None
    """What a worker handles in this unit of work, unless that has settled it."""
    savepoints: tuple[Writes, ...] = ()
    """The writes since each open savepoint."""
    fall_back: Callable[[AsyncTransaction, MeshStorageError], Awaitable[bool]] | None = None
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
        self.is_needed = (
            pool.pooler is not None
            or not (options.read_only or options.autocommit)
            or (options.isolation is not None and options.has_snapshot)
        )
        """Whether statements need a BEGIN: reads at READ COMMITTED take a new snapshot each anyway."""
        self._alone = (RELAX_ONE,) if options.autocommit and options.durability == "relaxed" else ()
        """What goes before a statement that commits by itself."""
        self._writes: Writes | None = None
        self._changes_versions = False
        self._busy = threading.Lock()
        self._is_abandoned = False
        connection.deadline, connection.unreplicated = deadline, False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.pool.release(self)

    # Statements

    async def fetch_all(self, statement: Statement, parameters: Parameters | None = None) -> list[Row]:
        """Execute a statement and return all its rows."""
        return (await self._run(statement, parameters))[0]

    async def fetch_one(self, statement: Statement, parameters: Parameters | None = None) -> Row | None:
        """Execute a statement that returns at most one row, and return that row."""
        rows = (await self._run(statement, parameters))[0]
        return rows[0] if rows else None

    async def execute(self, statement: Statement, parameters: Parameters | None = None) -> int:
        """Execute a statement and return the number of rows selected or affected."""
        return (await self._run(statement, parameters))[1]

    async def stream(
        self, statement: Statement, parameters: Parameters, take: Callable[[list[Row]], None], size: int
    ) -> None:
        """Execute a query of ours in parts of a size; their times must be within the range of Python's datetime."""
        await self.perform(self.begin)
        await self.perform(self.connection.stream, statement.sql, parameters, take, size)

    async def copy(self, table: str, columns: Sequence[str], rows: Iterable[Row]) -> None:
        """Insert rows by COPY, encoding each while the server processes the previous ones."""
        self.options.check_writable()
        self._changes_versions = True
        if self.session is not None:
            await self.in_session(self.session.flush_ahead_of, None, {})
        await self.perform(self.begin)
        await self.perform(self.connection.copy, f"COPY {table} ({', '.join(columns)}) FROM STDIN".encode(), rows)

    async def fetch_outside(self, sql: bytes, until: float | None = None) -> Row:
        """Return the row of a query between transactions, with a snapshot of its own; wait until a moment at most."""
        connection = self.connection
        begin, deadline = connection.begin, connection.deadline
        connection.begin, connection.deadline = b"", min(filter(None, (deadline, until)), default=None)
        try:
            return (await self.perform(connection.run_by_cursor, sql))[0][0]
        finally:
            connection.begin, connection.deadline = begin, deadline

    async def server_state(self, until: float | None = None) -> ServerState:
        """Ask where the server stands in its write-ahead log, as `fetch_outside` does."""
        asked = now()
        return server_state(await self.fetch_outside(SERVER_STATE, until), asked)

    async def _run(self, statement: Statement, parameters: Parameters | None) -> tuple[list[Row], int]:
        if statement.writes:
            if self.options.read_only:
                self.options.check_writable()
            self._changes_versions |= statement.changes_versions
        if self.session is not None:
            await self.in_session(self.session.flush_ahead_of, statement, parameters or {})
        try:
            if self.is_needed:
                answer = await self.perform(self._send, statement, parameters)
            else:
                answer = await self.perform(self.connection.run, statement, parameters, self._alone)
        except MeshStorageError as error:
            if self.fall_back is None or not await self.fall_back(self, error):
                raise
            return await self._run(statement, parameters)
        self.has_answered = True
        if self.session is not None and statement.writes:
            await call_sqlalchemy(self.session.read_again, statement, parameters or {})
        return answer

    async def _send(self, statement: Statement, parameters: Parameters | None) -> tuple[list[Row], int]:
        return await self.connection.run(statement, parameters, await self.beginning())

    async def perform(self, action: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Run an action on the connection, one at a time and within the timeout; its error fails the transaction."""
        if self.closed or self.process.is_parent or not self._busy.acquire(False):
            raise self._refusal()
        try:
            if self.failure is not None:
                raise failed_before(self.failure) from self.failure
            try:
                if self.connection.deadline is not None and self.connection.is_overdue:
                    raise StorageTimeoutError("the unit of work exceeded its timeout")  # noqa: TRY301 - it fails it too
                return await action(*args)
            except BaseException as error:
                failure = await self.failed(error)
                if failure is error:
                    raise
                raise failure from error
        finally:
            self._busy.release()
            if self._is_abandoned:
                await self.discard()

    # What repositories say and ask

    @property
    def writes(self) -> Writes:
        """The writes to callers' objects since the last commit, rollback or savepoint."""
        if self._writes is None:
            self._writes = writes = Writes()
            return writes
        return (self.savepoints[-1] if self.savepoints else self._writes).latest

    def apart(self, entities: Iterable[object]) -> AbstractContextManager[object]:
        """Leave the session alone in the block if one of these objects is in it: a repository stores it there."""
        if self.session is None or not any(each in self.session for each in entities):
            return _AS_IT_IS
        return self.session.no_autoflush

    def keep_together(self) -> None:
        """Let all statements from now on be one transaction, also where each would commit by itself."""
        self.is_needed = True

    def end_with_next(self) -> None:
        """Let the next statement commit by itself if nothing was done before it: it is the first and the last one."""
        if self.is_untouched():
            self.is_needed = self.pool.pooler is not None

    def check_sees_present(self) -> None:
        """Raise `InvalidInputError` if the next statement would see a snapshot from before others were locked out."""
        self.options.check_writable()
        if self.options.has_snapshot and self.connection.pgconn.transaction_status != IDLE:
            raise InvalidInputError(
                "in a 'repeatable read' or 'serializable' unit of work, this must be the first call", field="isolation"
            )

    # Failures

    @property
    def has_failed(self) -> bool:
        """Whether a statement failed, so that only a rollback is possible."""
        return self.failure is not None or self.connection.pgconn.transaction_status == ABORTED

    def fail(self, error: MeshStorageError) -> MeshStorageError:
        """Mark the transaction as failed, because a call was only partly carried out, and return the error to raise."""
        self.failure = error
        return error

    async def failed(self, error: BaseException) -> BaseException:
        """Record why the transaction failed, and return the error to raise."""
        if not isinstance(error, Exception):  # KeyboardInterrupt or a cancelled task
            self.failure = UnavailableError("a statement was interrupted")
            return error
        if self.closed:  # its connection is another's by now
            return self._refusal()
        connection = self.connection
        failure, is_lost = judge(
            error,
            read_only=self.options.read_only,
            connected=connection.pgconn.transaction_status != LOST,
            silent=connection.silent,
            timed_out=connection.is_overdue,
        )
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
            raise await self.failed(error) from error

    def check_open(self) -> None:
        """Raise `ClosedError` if the unit of work has ended, or belongs to the parent process."""
        if self.closed or self.process.is_parent:
            raise self._refusal()

    def check_may_end(self) -> None:
        """Raise `MeshStorageError` if a savepoint is open, within which the transaction cannot be ended."""
        if self.savepoints:
            raise MeshStorageError(
                "a unit of work cannot be committed or rolled back inside a savepoint() block; leave the block first"
            )

    def _refusal(self) -> MeshStorageError:
        if self.closed:
            return ClosedError("this unit of work has ended; open another one")
        if self.process.is_parent:
            return ClosedError("this unit of work belongs to the parent process; open another one")
        return MeshStorageError("a unit of work is used by two threads or tasks at once; open one for each")

    # Beginning

    async def begin(self) -> None:
        """Begin now, unless it has begun, for what BEGIN cannot go along with; an action for `perform`."""
        if statements := await self.beginning():
            await self.connection.command(b"; ".join(statements))

    async def share(self) -> sqlalchemy.Connection:
        """Begin for SQLAlchemy, also later transactions that it does not ask us for; an action for `perform`."""
        connection = self.connection
        if connection.closed:  # SQLAlchemy would connect again behind our back
            raise UnavailableError
        connection.is_shared = self._changes_versions = True
        if not connection.sqlalchemy.in_transaction():
            await self.begin()
            begin = BEGIN[self.options.isolation, self.options.read_only]
            connection.begin = b"; ".join(begin + await local_settings(connection, self.pool.pooler))
            await call_sqlalchemy(connection.sqlalchemy.begin)
        return connection.sqlalchemy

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

    # Committing and rolling back

    async def commit(self) -> None:
        """Commit everything since the last commit or rollback.

        Raises:
            MeshStorageError: A statement failed, so the transaction was rolled back; the failure is the cause.
            StorageTimeoutError: It was committed on this server only; see `.committed`.
        """
        if self.closed or self.process.is_parent or self.savepoints:
            self.check_open()
            self.check_may_end()
        connection, options = self.connection, self.options
        if self.session is not None and not self.has_failed:
            await self.in_session(self.session.prepare_commit)
        status = connection.pgconn.transaction_status
        if self.failure or status == ABORTED:
            await self._refuse_commit()
        try:
            # What has committed by itself is no failure, however late it is by now.
            is_late = connection.deadline is not None and not options.autocommit and connection.is_overdue
            if status != IDLE or connection.is_shared or options.fence or is_late:
                await self.perform(self._commit)
        except BaseException as error:
            self._note_outcome(error)
            raise
        finally:
            if self._changes_versions:  # also if it failed, since its outcome may be unknown
                self.pool.last_commit = object()
        self._changes_versions = self.session is not None
        self._end_writes(Writes.settle)
        if self.session is not None:
            await call_sqlalchemy(self.session.follow_commit)
        if options.position:
            await self._note_position()
        if connection.unreplicated:  # this commit, or that of a statement before it
            connection.unreplicated = False
            raise committed_locally(None)

    async def rollback(self) -> None:
        """Roll back everything since the last commit or rollback."""
        if self.closed or self.process.is_parent:
            return
        if not self._busy.acquire(False):
            raise self._refusal()
        try:
            await self._rollback()
        finally:
            self._busy.release()

    async def _commit(self) -> None:
        connection, fence = self.connection, self.options.fence
        sql = COMMIT[self.options.durability]
        if connection.is_shared:
            sql = NOTICES + b"; " + sql
        if fence is not None:  # also if nothing was done, so that it tells whether the lease is held
            sql = b"; ".join((*await self.beginning(), fence.check, sql))
        elif connection.pgconn.transaction_status == IDLE:
            return
        await connection.command(sql)
        if connection.is_shared and connection.sqlalchemy.in_transaction():
            await call_sqlalchemy(connection.sqlalchemy.commit)  # tells SQLAlchemy

    async def _refuse_commit(self) -> NoReturn:
        failure = self.failure or self.connection.aborted_by or MeshStorageError("a statement of the session failed")
        await self.rollback()
        if failure.committed != "no":  # an earlier COMMIT failed, and its error was caught
            raise failure
        raise not_committed(failure) from failure

    def _note_outcome(self, error: BaseException) -> None:
        """Note what became of a COMMIT that raised, and raise another error if this one cannot say it."""
        if self.failure is None:  # it was not sent
            return
        connection = self.connection
        self.failure = of_commit(error, unreplicated=connection.unreplicated, is_lost=connection.closed)
        connection.purge_progress.forget()
        if self.failure.committed == "no":
            self._end_writes(Writes.undo)
        if self.failure is not error and isinstance(error, MeshStorageError):
            raise self.failure from error

    async def _rollback(self) -> None:
        connection = self.connection
        self._end_writes(Writes.settle if self.failure and self.failure.committed == "locally" else Writes.undo)
        self.failure = None
        connection.purge_progress.forget()
        with connection.grace():
            try:
                if self.session is not None:
                    await call_sqlalchemy(self.session.follow_rollback)
                if connection.sqlalchemy.in_transaction():
                    await call_sqlalchemy(connection.sqlalchemy.rollback)
                elif connection.pgconn.transaction_status not in (IDLE, LOST):
                    await connection.rollback()
            except (sqlalchemy.exc.SQLAlchemyError, psycopg.Error) as error:
                # The server rolls back the transaction of a lost connection; only our end is left to close.
                logger.debug("rollback failed", exc_info=error)
                await connection.discard()

    def _end_writes(self, end: Callable[[Writes], None]) -> None:
        if self._writes is not None:
            end(self._writes)
            self._writes = None

    async def _note_position(self) -> None:
        self.position = None
        try:
            state = await self.server_state()
        except MeshStorageError as error:  # it is committed all the same
            logger.warning(
                "the position of a commit could not be asked for",
                extra={"event": "position", "error": type(error).__name__, "sqlstate": error.sqlstate},
            )
            if self.connection.pgconn.transaction_status == IDLE:
                self.failure = None
        else:
            waited = self.options.durability == "strict" and self.session is None  # it may have said SET LOCAL
            self.position = str(state.committed if waited else state.position)

    # The end: the pool takes the connection back, after `close` if anything is left, or it is discarded

    def is_idle(self) -> bool:
        """Return whether the connection is open, outside a transaction, and used by no other thread or task."""
        connection = self.connection
        return connection.pgconn.transaction_status == IDLE and not connection.cancelled and not self._busy.locked()

    def is_untouched(self) -> bool:
        """Return whether the connection could serve another unit of work as it is."""
        return self.session is None and not self.connection.is_shared and self.is_idle()

    async def after_interrupt(self) -> None:
        """Leave only the grace period for cleaning up; what an interrupted statement began, the server rolls back."""
        connection = self.connection
        connection.deadline = min(now(), connection.deadline or now())
        if connection.cancelled and not self._busy.locked():
            await connection.discard()

    async def close(self) -> None:
        """Roll back what is not committed, and reset what a caller may have set."""
        await finished(self)  # a rollback whose task was cancelled twice
        connection, session = self.connection, self.session
        with connection.grace():
            try:
                if not self._busy.locked():
                    if session is not None:
                        await call_sqlalchemy(session.detach)
                    await self._rollback()
            finally:
                self.closed = True
                if session is not None:
                    await call_sqlalchemy(session.close)
            if session is not None and session.is_exposed and self.pool.pooler is None and self.is_idle():
                try:
                    await connection.reset()
                except psycopg.Error as error:
                    logger.debug("reset failed", exc_info=error)
                    await connection.discard()
        if self.is_idle():
            connection.unshare()

    async def discard(self) -> None:
        """Close the connection, or let a call that another task or thread still has in progress do so at its end.

        Closed beneath that call, its socket might already be that of another connection.
        """
        self.closed = self._is_abandoned = True
        if self._busy.acquire(False):  # for good
            await self.connection.discard()
        else:
            await self.connection.cancel_statement()
