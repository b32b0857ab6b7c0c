"""The transaction of a unit of work, which lives as long as that: how it commits, rolls back and ends.

Its statements are in `execution.py`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import NoReturn, Self

import psycopg
import sqlalchemy.exc

from mesh_storage.aio.concurrency import call_sqlalchemy, finished
from mesh_storage.aio.postgres.deadline_connection import ABORTED, IDLE, LOST
from mesh_storage.aio.postgres.execution import AsyncExecution
from mesh_storage.aio.postgres.transaction_setup import local_settings
from mesh_storage.errors import InvalidInputError, MeshStorageError, UnavailableError
from mesh_storage.messaging.types import Delivery
from mesh_storage.models.undo_log import Writes
from mesh_storage.postgres.transaction.error_mapping import committed_locally, not_committed, of_commit
from mesh_storage.postgres.transaction.options import BEGIN, COMMIT, NOTICES
from mesh_storage.util.clock import now

logger = logging.getLogger("mesh_storage")

_AS_IT_IS = nullcontext()


class AsyncTransaction(AsyncExecution):
    """The use of a connection by one unit of work; at the end of a `with` block it goes back to its pool."""

    position: str | None = None
    """Where the last commit is in the write-ahead log, if that was asked for."""
    in_hand: Delivery | None = None
    """What a worker handles in this unit of work, unless that has settled it."""
    savepoints: tuple[Writes, ...] = ()
    """The writes since each open savepoint."""
    _writes: Writes | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.pool.release(self)

    # For repositories, sessions and savepoints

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
        self.needs_begin = True

    def end_with_next(self) -> None:
        """Let the next statement commit by itself if nothing was done before it: it is the first and the last one."""
        if self.is_reusable():
            self.needs_begin = self.pool.pooler is not None

    def check_sees_present(self) -> None:
        """Raise `InvalidInputError` if the next statement would see a snapshot from before others were locked out."""
        self.options.check_writable()
        if self.options.has_snapshot and self.connection.pgconn.transaction_status != IDLE:
            raise InvalidInputError(
                "in a 'repeatable read' or 'serializable' unit of work, this must be the first call", field="isolation"
            )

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

    async def end_reading(self) -> None:
        """End the transaction that `share` has begun for one read; an action for `perform`."""
        self.connection.begin = b""
        await call_sqlalchemy(self.connection.sqlalchemy.commit)

    def check_open(self) -> None:
        """Raise `ClosedError` if the unit of work has ended, or belongs to the parent process."""
        if self.closed or self.process.is_inherited:
            raise self._refusal()

    def check_may_end(self) -> None:
        """Raise `MeshStorageError` if a savepoint is open, within which the transaction cannot be ended."""
        if self.savepoints:
            raise MeshStorageError(
                "a unit of work cannot be committed or rolled back inside a savepoint() block; leave the block first"
            )

    # Committing and rolling back

    async def prepare_commit(self) -> None:
        """Raise if it cannot be committed now, and let the session store what it has not stored yet."""
        self.check_open()
        self.check_may_end()
        if self.session is not None and self.failure is None and self.connection.pgconn.transaction_status != ABORTED:
            await self.in_session(self.session.prepare_commit)

    async def commit(self) -> None:
        """Commit everything since the last commit or rollback.

        Raises:
            MeshStorageError: A statement failed, so the transaction was rolled back; the failure is the cause.
            StorageTimeoutError: It was committed on this server only; see `.committed`.
        """
        if self.session is not None or self.savepoints or self.closed or self.process.is_inherited:
            await self.prepare_commit()
        connection, options = self.connection, self.options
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
        if self.closed or self.process.is_inherited:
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

    # The end: the pool takes the connection back, after `close` if anything is left, or else it calls `discard`

    def is_idle(self) -> bool:
        """Return whether the connection is open, outside a transaction, and used by no other thread or task."""
        connection = self.connection
        return connection.pgconn.transaction_status == IDLE and not connection.cancelled and not self._busy.locked()

    def is_reusable(self) -> bool:
        """Return whether the connection could serve another unit of work as it is."""
        return self.session is None and not self.connection.is_shared and self.is_idle()

    async def after_interrupt(self) -> None:
        """Leave only the grace period for cleaning up; what an interrupted statement began, the server rolls back."""
        connection = self.connection
        connection.deadline = min(now(), connection.deadline or now())
        if connection.cancelled and not self._busy.locked():
            await connection.discard()

    async def close(self) -> bool:
        """Roll back what is not committed, reset what a caller may have set, and return whether all of that worked."""
        await finished(self)  # a rollback whose task was cancelled twice
        connection, session = self.connection, self.session
        is_ours = not self._busy.locked()  # another thread or task may use it, incorrectly
        with connection.grace():
            try:
                if is_ours and session is not None:
                    await call_sqlalchemy(session.detach)
                if is_ours:
                    await self._rollback()
            finally:
                self.closed = True
                if session is not None:
                    await call_sqlalchemy(session.close)
            if is_ours and self.is_idle():
                await connection.unshare(
                    is_changed=connection.has_session_state or (session is not None and session.is_exposed)
                )
        return is_ours and self.is_idle()
