"""Savepoints of a unit of work, kept in step with its ORM session if it has one."""

from collections.abc import AsyncGenerator
from contextlib import ExitStack, asynccontextmanager, suppress

from sqlalchemy import event
from sqlalchemy.orm import Session

from mesh_storage._adapters.sqlalchemy import events_of
from mesh_storage._postgres.tenancy import TenantBinding
from mesh_storage._postgres.transaction.error_mapping import failed_before
from mesh_storage._postgres.transaction.states import OPEN
from mesh_storage._util.callers import EDITING
from mesh_storage.aio._concurrency.primitives import call_back, call_sqlalchemy, uninterrupted
from mesh_storage.aio._postgres.deadline_connection import ABORTED, LOST
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._session.session import session_of
from mesh_storage.errors import MeshStorageError

_HAS_NO_WRITES = b"SELECT WHERE pg_current_xact_id_if_assigned() IS NULL"


@asynccontextmanager
async def savepoint(transaction: AsyncTransaction, *, is_callers: bool = True) -> AsyncGenerator[None]:
    """Run the block in a savepoint. If the block raises, only its changes are rolled back.

    `is_callers` is False for the library's own savepoints, such as the one in which `put` tries an INSERT. Their
    objects are restored, but do not rejoin the session.
    """
    transaction.options.check_writable()
    outer = transaction.savepoints.depth
    # SQLAlchemy does not send a session's SAVEPOINT until the session first needs the database. Force SQLAlchemy to
    # send the savepoints of the enclosing blocks now. If they were sent later, they would be nested inside the new
    # savepoint, and releasing the new savepoint would release them too.
    session = session_of(transaction) if outer else transaction.session
    if session is not None:
        await transaction.in_session(session.flusher.flush_all, is_callers)
        if outer or events_of(session).after_begin:  # Those listeners must run outside the savepoint.
            await transaction.in_session(session.connection)
    name = b"mesh_storage_%d" % outer
    await transaction.perform(_create, transaction, name)
    connection = transaction.connection
    had_written = connection.has_written
    had_lost_writes = connection.has_lost_writes
    pending_writes = connection.pending_writes
    session_writes = connection.session_writes
    listeners = AsyncBeginListeners(transaction, name)
    scope = transaction.objects.scopes.enter()
    transaction.savepoints.enter(listeners.add_last_listener if session is None else None)
    editing = EDITING.get()
    EDITING.set(transaction.objects)  # FastAPI opens the unit of work of a sync dependency in another context.
    try:
        if session is not None:
            await transaction.in_session(session.nested_transactions.enter_savepoint)
        yield
        transaction.check_open()  # In a forked child, the savepoint belongs to the parent process.
        _check_not_aborted(transaction)
        if transaction.session is not None:
            await transaction.in_session(transaction.session.nested_transactions.release_savepoint, is_callers)
    except BaseException as error:
        transaction.savepoints.pin()
        has_written = connection.pending_writes > pending_writes or connection.session_writes > session_writes
        await uninterrupted(transaction, _roll_back, transaction, name, error)
        connection.has_written = had_written
        connection.has_lost_writes = had_lost_writes
        connection.pending_writes = pending_writes

        # Restore the objects from outside, and expire those of the session that may show the undone writes.
        scopes = transaction.objects.scopes
        restored = scopes.undo_savepoint(scope) if is_callers else scopes.undo(scope)
        if transaction.session is not None:
            transaction.session.nested_transactions.continue_after_savepoint(
                restored if is_callers else [], has_written=has_written
            )
        await listeners.repeat_if_undone()
        if isinstance(error, Exception):
            await _load_expired(transaction)
        await transaction.call_rollback_listeners()
        raise
    finally:
        EDITING.set(editing)
    transaction.objects.scopes.keep(scope)
    transaction.savepoints.leave(outer)
    await transaction.perform(_end, transaction, "release_savepoint", name, b"RELEASE " + name)


@asynccontextmanager
async def tenant_savepoint(transaction: AsyncTransaction, binding: TenantBinding) -> AsyncGenerator[None]:
    """Like `savepoint`, but let the block end under any tenant."""
    with ExitStack() as ending:
        async with savepoint(transaction):
            try:
                yield
            finally:
                ending.enter_context(binding.suspended())


async def _load_expired(transaction: AsyncTransaction) -> None:
    """Keep the objects readable for a caller that catches the error. Under asyncio, they cannot load anything."""
    if transaction.session is not None and transaction.failure is None:
        with suppress(MeshStorageError):  # The next call reports that the transaction has failed.
            await transaction.in_session(transaction.session.nested_transactions.load_expired)


def _check_not_aborted(transaction: AsyncTransaction) -> None:
    """Raise if the block has caught the error of a statement, so that the savepoint is rolled back."""
    if transaction.failure is None:
        return
    # After a failed flush, SQLAlchemy has rolled back to its own savepoint, so the server no longer shows the error.
    has_failed_flush = transaction.session is not None and not transaction.session.is_active
    if has_failed_flush or transaction.connection.pgconn.transaction_status == ABORTED:
        raise failed_before(transaction.failure) from transaction.failure


async def _create(transaction: AsyncTransaction, name: bytes) -> None:
    emit = events_of(transaction.connection.sqlalchemy).savepoint
    if emit:
        await transaction.begin()
        await call_sqlalchemy(emit, transaction.connection.sqlalchemy, name.decode())
    await transaction.connection.command(b"; ".join((*await transaction.begin_commands(), b"SAVEPOINT " + name)))


async def _end(transaction: AsyncTransaction, event: str, name: bytes, sql: bytes) -> None:
    connection = transaction.connection
    if emit := getattr(events_of(connection.sqlalchemy), event):
        await call_sqlalchemy(emit, connection.sqlalchemy, name.decode(), None)
    await connection.command(sql)


async def _roll_back(transaction: AsyncTransaction, name: bytes, error: BaseException) -> None:
    """Roll back to a savepoint, after which the transaction can continue."""
    if transaction.process.is_inherited:  # A rollback in a forked child would also roll back the parent's transaction.
        transaction.check_open()
    try:
        if transaction.session is not None:
            await call_sqlalchemy(transaction.session.nested_transactions.leave_savepoint, error)
    finally:
        transaction.savepoints.leave(transaction.savepoints.depth - 1)
        if transaction.state is OPEN and transaction.connection.pgconn.transaction_status != LOST:
            transaction.clear_failure()
            sql = b"ROLLBACK TO %b; RELEASE %b" % (name, name)
            with transaction.connection.grace():
                await transaction.perform(_end, transaction, "rollback_savepoint", name, sql)


class AsyncBeginListeners:
    """Keeps the SQL of `after_begin` listeners, such as a tenant's role, out of a savepoint that may be rolled back.

    A plain Session calls these listeners at its first statement, and only then sends its SAVEPOINT. A unit of work
    sends its own at once, so it moves that savepoint behind the listeners' SQL. They cannot run earlier instead,
    because the savepoint's block may be what selects the tenant.
    """

    def __init__(self, transaction: AsyncTransaction, savepoint_name: bytes) -> None:
        self._transaction = transaction
        self._depth = transaction.savepoints.depth + 1
        self._name = savepoint_name
        self._are_inside = False

    def add_last_listener(self, session: Session) -> None:
        """Add a last listener to `uow.session` before it connects."""
        # The session's own savepoints will be inside this one, which must then stay.
        self._transaction.savepoints.pin()
        if events_of(session).after_begin:
            event.listen(session, "after_begin", self._run_last, once=True)

    async def repeat_if_undone(self) -> None:
        """After the rollback, call the listeners again if the savepoint could not be moved."""
        transaction = self._transaction
        if self._are_inside and transaction.failure is None:
            try:
                await transaction.in_session(session_of(transaction).nested_transactions.announce_begin)
            except MeshStorageError as error:
                transaction.fail(error)  # The transaction must not continue without that SQL.

    def _run_last(self, *_: object) -> None:
        call_back(self._transaction.perform(self._move_savepoint))

    async def _move_savepoint(self) -> None:
        connection = self._transaction.connection
        # On Citus, the coordinator's transaction id does not reveal a write on a worker.
        may_be_empty = self._transaction.savepoints.depth == self._depth and not connection.has_written
        if may_be_empty and (await connection.command(_HAS_NO_WRITES)).ntuples:
            await connection.command(b"RELEASE %b; SAVEPOINT %b" % (self._name, self._name))
        else:
            self._are_inside = True
