"""Keep the SQL of `after_begin` listeners, such as a tenant's role, out of a savepoint that may be rolled back.

A plain Session calls these listeners at its first statement, and only then sends its SAVEPOINT. A unit of work sends
its own at once, so it moves that savepoint behind the listeners' SQL. They cannot run earlier instead, because the
savepoint's block may be what selects the tenant.
"""

from __future__ import annotations

from sqlalchemy import event
from sqlalchemy.orm import Session

from mesh_storage._adapters.sqlalchemy import events_of
from mesh_storage.aio._concurrency.primitives import call_back
from mesh_storage.aio._postgres.session import session_of
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import MeshStorageError

_HAS_NO_WRITES = b"SELECT WHERE pg_current_xact_id_if_assigned() IS NULL"


class AsyncBeginListeners:
    """The `after_begin` listeners of a session that begins inside one savepoint."""

    def __init__(self, transaction: AsyncTransaction, savepoint_name: bytes) -> None:
        self._transaction = transaction
        self._depth = len(transaction.savepoints) + 1
        self._name = savepoint_name
        self._are_inside = False

    def follow(self, session: Session) -> None:
        """Add a last listener to `uow.session` before it connects."""
        self._transaction.pin_savepoint()  # The session's own savepoints will be inside this one, which must then stay.
        if events_of(session).after_begin:
            event.listen(session, "after_begin", self._run_last, once=True)

    async def repeat_if_undone(self) -> None:
        """After the rollback, call the listeners again if the savepoint could not be moved."""
        transaction = self._transaction
        if self._are_inside and transaction.failure is None:
            try:
                await transaction.in_session(session_of(transaction).announce_begin)
            except MeshStorageError as error:
                transaction.fail(error)  # The transaction must not continue without that SQL.

    def _run_last(self, *_: object) -> None:
        call_back(self._transaction.perform(self._move_savepoint))

    async def _move_savepoint(self) -> None:
        connection = self._transaction.connection
        # On Citus, the coordinator's transaction id does not reveal a write on a worker.
        may_be_empty = len(self._transaction.savepoints) == self._depth and not connection.has_written
        if may_be_empty and (await connection.command(_HAS_NO_WRITES)).ntuples:
            await connection.command(b"RELEASE %b; SAVEPOINT %b" % (self._name, self._name))
        else:
            self._are_inside = True
