"""The nested transactions of a Session: those that follow `uow.savepoint()`, and those of `begin_nested()`.

`uow.savepoint()` sends its own SAVEPOINT, and opens a nested transaction only so that SQLAlchemy restores the objects
if the block fails. `session.begin_nested()` is SQLAlchemy's own, and needs a scope for the objects from outside.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from sqlalchemy.orm import InstanceState, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import events_of, finish_close, list_states, parents_of
from mesh_storage._adapters.sqlalchemy.object_state import is_edited
from mesh_storage._mapping.outside_objects.detached_objects import CLOSED
from mesh_storage._mapping.outside_objects.snapshots import Scope
from mesh_storage._mapping.related_objects import Loaded, list_loaded
from mesh_storage._mapping.session.attaching import attach_restored
from mesh_storage._mapping.session.load_filters import LoadFilter, find_filters
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.refreshing import expire_stored, list_current_columns, load_columns
from mesh_storage._mapping.session.tracker import SessionTracker, flag_all
from mesh_storage.aio._postgres.deadline_connection import ABORTED
from mesh_storage.aio._postgres.transaction import AsyncTransaction

type _State = InstanceState[Any]


class AsyncNestedTransactions:
    """Restores the objects of one Session when a savepoint fails, and keeps its writes when the Session is closed."""

    def __init__(
        self,
        session: Session,
        inherited: Session,
        transaction: AsyncTransaction,
        tracker: SessionTracker,
        outdated: OutdatedObjects,
    ) -> None:
        self._session = session
        self._inherited = inherited
        self._transaction = transaction
        self._tracker = tracker
        self._outdated = outdated
        self._by_depth: dict[int, SessionTransaction] = {}
        """The session's nested transaction for each savepoint of the unit of work, keyed by nesting depth."""
        self._scopes: dict[SessionTransaction, Scope] = {}
        """The scope of each savepoint that the caller opened through the session."""
        self._rolled_back: tuple[SessionTransaction, bool] | None = None
        """The last of those that was rolled back, and whether it had written."""
        self._writes_before: dict[SessionTransaction, int] = {}
        """The connection's `pending_writes` when each nested transaction sent its SAVEPOINT."""
        self._is_closing = False
        """Whether `close` has left the session's transaction open for the sake of a `savepoint()` block."""
        self._has_ended = False
        """Whether the block has ended, so that the next `close` is the library's and not the application's."""
        self.to_reload: dict[Loaded, LoadFilter] = {}
        """The relationships that were loaded before the rollback of a savepoint, with their filters."""
        self.postponed: list[Callable[[], object]] = []
        """The events of a rollback whose listeners have yet to be called."""

    def begin_for_caller(self) -> SessionTransaction:
        """Begin the savepoint of `begin_nested()` at once, so that it also covers the writes of repositories."""
        started = self._inherited.begin(nested=True)
        self._session.connection()
        self._scopes[started] = self._transaction.objects.scopes.enter()
        self._outdated.enter_savepoint()
        return started

    def record_writes_before(self, innermost: SessionTransaction) -> None:
        """Record the writes so far, because SQLAlchemy sends a SAVEPOINT when it first asks for the connection."""
        for opened in (innermost, *self._by_depth.values()):
            if opened.is_active:
                self._writes_before.setdefault(opened, self._transaction.connection.pending_writes)

    def prepare_rollback(self, savepoint: SessionTransaction) -> None:
        """Prepare the objects for SQLAlchemy's rollback of a savepoint."""
        # SQLAlchemy expires only the objects that it knows to be changed, which excludes `node.data["key"] = 1`.
        flag_all(change for change in self._tracker.sweep() if change[0] in self._session)
        if savepoint in self._scopes:
            self._rewind_write_count(savepoint)
        states = [instance_state(entity) for entity in self._session.identity_map.values()]
        # SQLAlchemy is about to expire relationships, which asyncio cannot load lazily. `load_expired` reloads them.
        self.to_reload |= find_filters(list_loaded(states))
        for state in states:  # SQLAlchemy would still delete a child whose removal is rolled back.
            parents_of(state).clear()

    def forget_all(self) -> None:
        """Forget the savepoints that were left open at the end of the block."""
        self._has_ended = True
        self._by_depth.clear()
        self._writes_before.clear()

    def enter_savepoint(self) -> None:
        """Begin a nested session transaction for a new savepoint, so that a rollback can restore object state."""
        with self._tracker.flushing_only(()):  # `savepoint` has just flushed the in-place changes.
            nested = self._inherited.begin(nested=True).__enter__()
            self._by_depth[self._transaction.savepoints.depth] = nested
        self._outdated.enter_savepoint()

    def release_savepoint(self, is_callers: bool) -> None:  # noqa: FBT001 - it is called in a greenlet
        """Commit the nested transaction of the innermost savepoint, which calls its listeners and then flushes."""
        nested = self._by_depth.get(self._transaction.savepoints.depth)
        if nested is None or not nested.is_active:
            self._session.flush()
        else:
            with self._tracker.flushing_only(self._tracker.find_silent_changes(), is_explicit=is_callers):
                nested.commit()
        self.leave_savepoint(None)
        self._stop_recording_reads()

    def _stop_recording_reads(self) -> None:
        if not self._by_depth and not self._scopes:
            self._outdated.leave_savepoints()

    def leave_savepoint(self, error: BaseException | None) -> None:
        """End the nested transaction of the innermost savepoint. It is rolled back if `error` is given."""
        nested = self._by_depth.pop(self._transaction.savepoints.depth, None)
        if nested is None:
            return
        # If the session has objects, the caller has used it again after closing it.
        is_closed = self._is_closing and not self._session.identity_map
        if error is None:
            nested.__exit__(None, None, None)
        else:
            self.roll_back_with(partial(nested.__exit__, type(error), error, None))
        # The caller has closed the session inside a savepoint. The outermost one has now ended, so finish that close.
        if self._is_closing and not self._by_depth:
            self._is_closing = False
            if is_closed and not self._session.in_nested_transaction():
                finish_close(self._session)

    def roll_back_with(self, rollback: Callable[[], object]) -> None:
        """Let SQLAlchemy roll back, but postpone the listeners that may run SQL until the server has rolled back too.

        Otherwise, a listener that commits an audit row would also commit the writes of repositories.
        """
        events = events_of(self._session)
        emit_end = events.after_transaction_end
        emit_rollback = events.after_soft_rollback
        if not emit_rollback and len(emit_end) == 1:  # That listener is the library's.
            rollback()
            return

        def postpone_end(session: Session, ended: SessionTransaction) -> None:
            self.leave_scope(ended)
            self.postponed.append(partial(emit_end, session, ended))

        def postpone_rollback(session: Session, ended: SessionTransaction) -> None:
            self.postponed.append(partial(emit_rollback, session, ended))

        events.after_transaction_end = postpone_end
        events.after_soft_rollback = postpone_rollback
        try:
            rollback()
        finally:
            events.after_transaction_end = emit_end
            events.after_soft_rollback = emit_rollback

    def call_postponed(self) -> None:
        postponed = self.postponed
        self.postponed = []
        for emit in postponed:
            emit()

    def announce_begin(self) -> None:
        """Call the `after_begin` listeners again, because a rollback to a savepoint has undone their SQL."""
        if emit := events_of(self._session).after_begin:
            connection = self._session.connection()
            emit(self._session, self._session.get_transaction(), connection)

    def _rewind_write_count(self, savepoint: SessionTransaction) -> None:
        """Forget the writes of a failed `begin_nested()`, and record for `leave_scope` whether it had any."""
        connection = self._transaction.connection
        writes_before = self._writes_before.pop(savepoint, 0)
        self._rolled_back = savepoint, connection.pending_writes > writes_before
        connection.pending_writes = min(connection.pending_writes, writes_before)

    def leave_scope(self, ended: SessionTransaction) -> None:
        """Leave the scope of a savepoint that the caller has opened through the session."""
        self._writes_before.pop(ended, None)
        scope = self._scopes.pop(ended, None)
        if scope is None:
            return
        scopes = self._transaction.objects.scopes
        rolled_back, has_written = self._rolled_back or (None, False)
        if ended is rolled_back:
            restored = scopes.undo_savepoint(scope)
            self.continue_after_savepoint(restored, has_written=has_written)
        else:
            scopes.keep(scope)
            self._stop_recording_reads()

    def continue_after_savepoint(self, restored: list[Any], *, has_written: bool) -> None:
        """Expire the objects that may show the writes of a failed savepoint. SQLAlchemy knows only the flushed ones."""
        attached = attach_restored(self._session, self._transaction.objects, restored)
        states = {instance_state(entity) for entity in attached}
        # After `update_many` in the savepoint, any object that was read there may show values that are now undone.
        if has_written:
            states.update(self._outdated.read_in_savepoint or ())
        self.to_reload |= find_filters(list_loaded(states))
        for state in states:
            if state.session is self._session and state.persistent:
                expire_stored(self._session, state)
        self._stop_recording_reads()

    def load_expired(self) -> None:
        """Load what a flush or a rollback has expired, so that it can be read under asyncio and after the block."""
        states = [state for state in list_states(self._session) if state.expired_attributes]
        expired = [entity for state in states if _list_expired(state) and (entity := state.obj()) is not None]
        if expired:
            load_columns(self._session, expired, _list_expired)
        filters = self.to_reload
        self.to_reload = {}
        if filters:
            self._outdated.reload_relationships(
                {(state, link): chosen for (state, link), chosen in filters.items() if link.key not in state.dict}
            )
            # A plain Session would load them only when they are next used, by which time a member may have moved.
            self._outdated.relationships.update(state for state, _ in filters)

    def close_with(self, close: Callable[[], None]) -> None:
        """Detach all objects, but keep the writes of an open `savepoint()` block, which SQLAlchemy would roll back."""
        if not self._has_ended:
            self._prevent_partial_commit()
        opened: list[SessionTransaction] = []  # The innermost comes first.
        nested = self._session.get_nested_transaction()
        while nested is not None and nested.nested:
            opened.append(nested)
            nested = nested.parent
        own = self._by_depth.get(self._transaction.savepoints.depth)
        if own is None:  # No `uow.savepoint()` is open, so SQLAlchemy may close the session as usual.
            for nested in opened:
                self._flag_lost_writes(nested)
            close()
            return
        # Only detach the objects now. `leave_savepoint` closes the session when the outermost savepoint ends.
        self._is_closing = True
        self._session.expunge_all()
        if own in opened:
            # These are the caller's `begin_nested()` blocks inside the savepoint, which a plain `close` rolls back too.
            for abandoned in opened[: opened.index(own)]:
                self._flag_lost_writes(abandoned)
                abandoned.close()
            # After a failed statement, only this rollback lets the block continue.
            if not own.is_active or self._transaction.connection.pgconn.transaction_status == ABORTED:
                self._flag_lost_writes(own)
                own.close()

    def _prevent_partial_commit(self) -> None:
        """Keep the commit from storing only a part of the work, because closing the session drops its objects."""
        session = self._session
        connection = self._transaction.connection
        # The close discards pending edits but keeps the flushed ones, so a commit would store only some of them.
        if connection.has_written and session.is_active:
            has_edits = session.new or session.deleted or any(is_edited(entity) for entity in session.dirty)
            connection.has_lost_writes |= bool(has_edits or self._tracker.sweep())
        # The caller may go on editing the detached objects, and expect the commit to store that.
        if not self._transaction.options.read_only:
            self._outdated.mark_all_unverified()
            for entity in (*session.identity_map.values(), *session.new):
                self._transaction.objects.watch_detached(instance_state(entity), CLOSED)

    def _flag_lost_writes(self, nested: SessionTransaction) -> None:
        """Make the commit raise if closing this nested transaction rolls back a write."""
        connection = self._transaction.connection
        if nested in self._writes_before and connection.pending_writes > self._writes_before[nested]:
            connection.has_lost_writes = True


def _list_expired(state: _State) -> set[str]:
    return (state.expired_attributes & list_current_columns(state)) - state.dict.keys()
