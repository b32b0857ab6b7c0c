"""Make a Session follow the commits and rollbacks of its transaction, and close it when the block ends.

The transaction sends COMMIT and ROLLBACK itself. The Session *follows* it: SQLAlchemy's own `commit` or `rollback` then
updates the objects and calls the listeners, but does not decide what is stored.

- A commit calls `prepare_commit`, sends COMMIT, and calls `follow_commit`.
- `uow.rollback()` calls `follow_rollback`, sends ROLLBACK, and calls `continue_after_rollback`.
- A block that ends without a commit calls `detach` and `follow_rollback`, and sends ROLLBACK.
- Every block ends with `end`.
"""

import logging
from collections.abc import Callable
from typing import Any

from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import (
    attach_alone,
    autobegin,
    events_of,
    expunge_alone,
    find_own_events,
    group_by_mapper,
    list_mappers,
    mark_prepared,
    parents_of,
)
from mesh_storage._adapters.sqlalchemy.flush import list_written
from mesh_storage._mapping.allowlist import WRITES
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.related_objects import drop_contradicted
from mesh_storage._mapping.session.attaching import attach_restored
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.refreshing import expire_stored
from mesh_storage._mapping.session.statement_scope import list_table_names
from mesh_storage._mapping.session.stored_values import StoredValues
from mesh_storage._mapping.session.tracker import SessionTracker, flag_all
from mesh_storage._postgres.transaction.error_mapping import DRIVER_ERRORS, arose_from, restore_sqlalchemy_error
from mesh_storage.aio._concurrency.primitives import call_back
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._session.flusher import AsyncFlusher, fail_if_inactive
from mesh_storage.aio._session.nested import AsyncNestedTransactions
from mesh_storage.aio._session.rows import AsyncSessionRows
from mesh_storage.errors import MeshStorageError
from mesh_storage.models.inspection import LIBRARY_OBJECTS

logger = logging.getLogger("mesh_storage")


class AsyncSessionLifecycle:
    """Ends the transactions of one Session, whose objects stay readable afterwards."""

    def __init__(
        self,
        session: Session,
        inherited: Session,
        transaction: AsyncTransaction,
        *,
        tracker: SessionTracker,
        outdated: OutdatedObjects,
        stored: StoredValues,
        rows: AsyncSessionRows,
        flusher: AsyncFlusher,
        nested: AsyncNestedTransactions,
    ) -> None:
        self._session = session
        self._inherited = inherited
        """The same Session without the library's overrides. Its `commit` is SQLAlchemy's or the application's."""
        self._transaction = transaction
        self._tracker = tracker
        self._outdated = outdated
        self._stored = stored
        self._rows = rows
        self._flusher = flusher
        self._nested = nested
        self._discards_edits = False
        """Whether the block has raised, so that its objects also lose the edits that were never flushed."""
        self._is_prepared = False
        """Whether `prepare_commit` must not repeat its work. A commit under a lease prepares itself twice."""
        self._is_sessions_rollback = False
        """Whether the caller has asked the session itself to roll back, and so expects SQLAlchemy's warnings."""
        self._is_following_commit = False
        self._is_following_rollback = False
        self._listener_failure: tuple[BaseException, SessionTransaction | None] | None = None
        """The error that a listener raised after a commit, and the transaction that it left inactive, if any."""

    def needs_preparation(self) -> bool:
        """Return False if a commit finds nothing to flush, load or announce, as in most blocks that only read."""
        is_used = self._stored.is_used or self._nested.to_reload or self._transaction.connection.has_written
        return bool(
            is_used
            or self._flusher.may_have_changes()
            or events_of(self._session).before_commit
            or not self._session.is_active
        )

    def commit_for_session(self, commit_unit: Callable[[], Any]) -> None:
        """Carry out `session.commit()`, which raises SQLAlchemy's errors instead of their translations."""
        transaction = self._transaction
        transaction.commits.check_allowed(by_session=True)
        transaction.check_open(is_exclusive=True)
        transaction.savepoints.check_none_open()
        if self.awaits_rollback():
            Session.commit(self._session)  # This raises `PendingRollbackError`.
        if not transaction.has_failed():
            self.prepare_commit()
        was_prepared = self._is_prepared
        self._is_prepared = True
        try:
            call_back(commit_unit())
        except MeshStorageError as error:
            if self.is_listener_at_fault(error):
                raise
            failure = error
        else:
            return
        finally:
            if not was_prepared:
                self._is_prepared = False
        raise restore_sqlalchemy_error(failure, is_lost=transaction.connection.closed)

    def roll_back_for_session(self) -> None:
        self._transaction.savepoints.check_none_open()
        self._is_sessions_rollback = True
        try:
            call_back(self._transaction.rollback())  # type: ignore[func-returns-value, unused-ignore]
        finally:
            self._is_sessions_rollback = False

    def awaits_rollback(self) -> bool:
        """Return whether a flush has failed, so that SQLAlchemy refuses all further work."""
        return not self._session.is_active and not self.is_listener_at_fault(None)

    def prepare_commit(self) -> None:
        """Release the caller's open savepoints, call the `before_commit` listeners and flush, in SQLAlchemy's order."""
        if self._is_prepared or fail_if_inactive(self._session, self._transaction):
            return
        # SQLAlchemy has not seen `node.data["key"] = 1`, so flag such changes for the flush.
        flag_all(self._tracker.find_all_changes(is_last=self._transaction.commits.is_last))
        self._transaction.objects.check_edits()

        # The caller may have left a `begin_nested()` open.
        while (nested := self._session.get_nested_transaction()) is not None and nested.is_active:
            nested.commit()

        before_commit = events_of(self._session).before_commit
        if before_commit:
            autobegin(self._session)
            before_commit(self._session)
            fail_if_inactive(self._session, self._transaction)  # A listener may have caught the error of a flush.
            self._session.flush()  # A listener may have changed JSON in place.
            self._transaction.objects.check_edits()

        if self._flusher.has_pending_changes():
            # All in-place changes are flagged by now, so neither flush compares the JSON values of all objects again.
            if not before_commit and self._is_private():
                self._flusher.flush_changes(None)
            else:
                with self._tracker.flushing_only((), is_explicit=True):
                    self._session.flush()
            self._flusher.flush_until_clean()

        # The caller may read its objects after the block, or under asyncio, where they cannot load anything.
        self._nested.load_expired()
        if self._transaction.connection.has_written:
            # After `disk.host_id = other.id`, the former host's loaded `disks` still contain the disk.
            drop_contradicted(self._session, self._tracker.mappers, self._outdated.refresh_keeping_versions)
            if not self._transaction.commits.is_last:
                self._refresh_triggered()
        if self._tracker.has_documents:
            self._tracker.sharing.copy_for_commit()

        if before_commit:
            # In `follow_commit`, SQLAlchemy would call the listeners again, although the COMMIT has been sent.
            mark_prepared(self._session.get_transaction())
            self._is_prepared = True

    def _refresh_triggered(self) -> None:
        """Refresh the written objects that a trigger may have changed. Their next edit would seem to conflict."""
        written = [*list_written(self._session), *self._stored.list_written()]
        # A mesh, node or route is compared by its version instead.
        mappers = [mapper for mapper in list_mappers(written) if mapper.version_id_col not in LIBRARY_OBJECTS]
        triggered = [mapper for mapper in mappers if self._flusher.has_write_trigger(list_table_names(mapper))]
        for _, states in group_by_mapper(written, triggered):
            self._outdated.refresh_keeping_versions(set(states))

    def follow_commit(self, is_last: bool) -> None:  # noqa: FBT001 - it is called in a greenlet
        """Update the session after the server has committed. Its objects stay persistent, and keep their values."""
        self._is_prepared = False
        self._stored.forget()
        if not is_last:
            # The block continues, and other transactions may now change the rows that it has read.
            self._outdated.mark_all_outdated(self._tracker.mappers)
            self._stored.remember_committed_versions(self._outdated.columns, self._tracker.mappers)
        elif self._is_private() and not find_own_events(self._session, ["after_commit"]):
            # The block has ended, and no listener waits for the commit. `Session.commit` would only run SQLAlchemy's
            # state machine.
            ended = self._session.get_transaction()
            if ended is not None:
                ended.close()
            return
        self._is_following_commit = True
        try:
            self._inherited.commit()
        except BaseException as error:  # An `after_commit` listener has raised, but the work is stored.
            self._listener_failure = error, self._session.get_transaction()
            raise
        finally:
            self._is_following_commit = False

    def _is_private(self) -> bool:
        """Return whether only repositories have used the session, and its class has no listener or override."""
        transaction = self._transaction
        is_exposed = transaction.session is not None and transaction.session.is_exposed
        return not is_exposed and not any(transaction.pool.sessions.by_call[WRITES])

    def refuse_local_commit(self) -> None:
        """Refuse `session.get_transaction().commit()`, which commits in SQLAlchemy but does not reach the server."""
        if not self._is_following_commit and not self._session.in_nested_transaction():
            message = "this commit has stored nothing; call uow.commit() or session.commit() instead"
            raise self._transaction.fail(MeshStorageError(message))

    def is_listener_at_fault(self, error: BaseException | None) -> bool:
        """Return whether a listener that follows a commit has caused the error, or has left the session inactive."""
        if self._is_following_commit:
            return True
        if self._listener_failure is None:
            return False
        # The caller has caught the listener's error, and has continued with the block.
        cause, inactive = self._listener_failure
        if arose_from(error, cause):
            return True
        return inactive is not None and inactive is self._session.get_transaction()

    def check_not_rolling_back(self) -> None:
        """Refuse SQL during a rollback, which would take SQLAlchemy's own refusal for a failure of the connection."""
        if self._is_following_rollback:
            raise MeshStorageError("a listener cannot run SQL during a rollback; use the event after_soft_rollback")

    def follow_rollback(self) -> None:
        """Update the session after a rollback. Objects inserted in the transaction become transient again."""
        self._is_following_rollback = True
        self._is_prepared = False
        try:
            # The caller may have expunged an object after writing it. SQLAlchemy's rollback would leave it with a
            # version that was never committed.
            if self._stored.is_used:
                self._stored.void_unconfirmed_versions(self._stored.list_detached())
            self._roll_back_objects()
        finally:
            self._is_following_rollback = False

    def _roll_back_objects(self) -> None:
        """Save the objects' former values, and then let SQLAlchemy expire them."""
        self._stored.added_or_deleted.clear()
        # After a commit, an assignment begins SQLAlchemy's next transaction, but `node.data["key"] = 1` does not.
        # Without a transaction, SQLAlchemy would expire nothing, and the next commit would store that change.
        if not self._session.in_transaction() and any(entity in self._session for entity, _ in self._tracker.sweep()):
            autobegin(self._session)
        if self._session.in_transaction():  # Otherwise, SQLAlchemy expires nothing.
            self._outdated.forget_expired()
            # Do not wait for `after_rollback`. On a lost connection, SQLAlchemy expires the objects without that event.
            self._stored.save_before_rollback(list(self._session.identity_map.values()))
        if not self._is_sessions_rollback and self.awaits_rollback():
            self._discard_late_changes()
        try:
            self._nested.roll_back_with(self._inherited.rollback)
        except DRIVER_ERRORS as error:
            # The server rolls back the transaction of a lost connection.
            logger.debug("rollback failed", exc_info=error)

    def _discard_late_changes(self) -> None:
        """Discard the changes made since a flush failed. SQLAlchemy would do that too, but with a warning."""
        for entity in self._session.new:
            expunge_alone(self._session, entity)
        for entity in self._session.deleted:
            attach_alone(self._session, instance_state(entity))
        self._session.expire_all()

    def handle_session_rollback(self) -> None:
        """Handle SQLAlchemy's `after_rollback` event, which comes just before it expires the objects.

        Apart from `follow_rollback`, SQLAlchemy also rolls back by itself, for example when a flush fails. If it has
        rolled back the whole transaction, the unit of work must fail, so that it cannot commit only the rest of its
        work. The rollback of a savepoint undoes only the writes made since that savepoint.
        """
        transaction = self._transaction
        savepoint = self._session.get_nested_transaction()
        if savepoint is not None:
            self._nested.prepare_rollback(savepoint)
        elif not self._is_following_rollback:
            self._stored.save_before_rollback(list(self._session.identity_map.values()))
        if self._is_following_rollback or transaction.is_waiting:
            return
        connection = transaction.connection
        # If only precompiled statements have written, SQLAlchemy does not know the connection, and has sent nothing.
        has_kept_writes = savepoint is None and connection.pending_writes > 0 and transaction.failure is None
        if has_kept_writes or (transaction.is_idle() and not connection.sqlalchemy.in_transaction()):
            message = "a session.begin() block raised, and the whole unit of work was rolled back; use savepoint()"
            transaction.fail(MeshStorageError(message))

    def save_undeleted(self, entity: Any) -> None:
        """Save the former values of an object whose deletion is being rolled back. It was not in the identity map."""
        self._stored.save_before_rollback([entity], is_final=not self._session.in_nested_transaction())

    def continue_after_rollback(self, restored: list[Any]) -> None:
        """Keep the objects usable in the rest of the block. `restored` are those that had come from outside."""
        if self._transaction.connection.closed:  # Nothing could load an expired attribute.
            self._session.expunge_all()
            self._stored.restore()
            return
        # Restoring has detached these objects. They rejoin the session, and are expired like all others.
        for entity in attach_restored(self._session, self._transaction.objects, restored):
            expire_stored(self._session, instance_state(entity))
        # The rollback has expired the primary keys too. Set them again, because under asyncio the caller needs
        # `node.id` to read the node again. They still count as expired, so `Session.get` checks that the row exists.
        for entity in self._session.identity_map.values():
            state = instance_state(entity)
            state.dict.update(zip(model_of(type(entity)).keys, state.identity or (), strict=True))

    def discard_edits(self) -> None:
        """Make the rollback undo the edits that are still pending too, because the block has raised."""
        self._discards_edits = True

    def detach(self) -> None:
        """Expunge objects so that they stay readable, because a rollback would expire all their attributes.

        The objects that the rollback has to restore stay: new, deleted and written ones, and the edited ones if the
        block has raised.
        """
        session = self._session
        transaction = self._transaction
        # An object that was read after a write may show a version that the rollback is about to undo.
        if transaction.connection.has_written:
            self._stored.void_unconfirmed_versions(session.identity_map.values())
        kept = self._stored.added_or_deleted
        kept.update(instance_state(entity) for entity in session.deleted)
        may_be_stored = transaction.failure is not None and transaction.failure.committed != "no"
        if self._discards_edits or may_be_stored:
            flag_all(change for change in self._tracker.sweep() if change[0] in session)
            kept.update(instance_state(entity) for entity in session.dirty)
            for entity in session.identity_map.values():
                # After `host.disks.remove(disk)`, SQLAlchemy remembers the disk as an orphan. A later write would
                # delete it, although the removal is discarded.
                parents_of(instance_state(entity)).clear()
        for entity in session.identity_map.values():
            if not self._stored.is_written(entity) and instance_state(entity) not in kept:
                expunge_alone(session, entity)

    def end(self) -> None:
        """Close the session when the block ends. Objects that a rollback has expired get their former values back."""
        self._nested.forget_all()
        self._session.close()
        if self._stored.is_used:
            self._stored.restore()
