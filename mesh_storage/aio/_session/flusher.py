"""Flush a Session: validate its changes, and record the outcome in its transaction.

`session.flush()` first flags the in-place changes, and then calls `flush_changes`, which checks the objects and starts
SQLAlchemy's flush. After the `before_flush` listeners, that flush calls `flush_plain_rows`, which also emits the
remaining events. SQLAlchemy's unit of work runs only if that method declines.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from itertools import chain, groupby, takewhile
from operator import attrgetter
from typing import Any

import psycopg
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import InstanceState, Session, UOWTransaction
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.exc import FlushError, StaleDataError

from mesh_storage._adapters.sqlalchemy import FlushedEarly, events_of, is_clean, list_mappers, originals_of
from mesh_storage._adapters.sqlalchemy.flush import abort_flush, list_changes
from mesh_storage._adapters.sqlalchemy.flush_events import listening_last
from mesh_storage._adapters.sqlalchemy.object_state import is_edited
from mesh_storage._mapping.allowlist import FLUSHES
from mesh_storage._mapping.column_values import forget_omitted, mark_replacements, preparer_of
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.outside_objects.deep_copies import check_collections
from mesh_storage._mapping.precompiled_writes.flush_plan import plan_flush
from mesh_storage._mapping.precompiled_writes.row_binding import Write
from mesh_storage._mapping.session.conflicts import check_assigned_versions, check_flush
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.shared_values import Attribute
from mesh_storage._mapping.session.stale_versions import get_version
from mesh_storage._mapping.session.stored_values import StoredValues
from mesh_storage._mapping.session.tracker import SessionTracker, flag_all
from mesh_storage._postgres.adapters.sqlalchemy_events import report_conversion_error
from mesh_storage._postgres.query_plans import IndexPlans
from mesh_storage._postgres.statement import Parameters, Statement
from mesh_storage.aio._concurrency.primitives import call_back, check_awaited
from mesh_storage.aio._postgres.fast_path import may_write_rows
from mesh_storage.aio._postgres.pipelines import send_batches
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import ConflictError, InvalidInputError, MeshStorageError, StaleVersionError
from mesh_storage.models.table_names import TABLES

_MAX_FLUSHES = 100


class AsyncFlusher:
    """Writes the changes of one Session. `inherited` has the methods of the application's Session class."""

    def __init__(
        self,
        session: Session,
        inherited: Session,
        transaction: AsyncTransaction,
        *,
        tracker: SessionTracker,
        outdated: OutdatedObjects,
        stored: StoredValues,
    ) -> None:
        self._session = session
        self._inherited = inherited
        self._transaction = transaction
        self._tracker = tracker
        self._outdated = outdated
        self._stored = stored
        self._flushed: Sequence[Any] = ()
        """The changed objects of the running flush, whose JSON values have to be recorded as stored afterwards."""
        self._is_refused = False
        """Whether a conflict has stopped the running flush before it wrote anything."""
        self._bystanders: Container[InstanceState[Any]] | None = None
        """During a repository's write, the objects whose changes it flushes only because they were pending."""
        self._borrowers: Container[Attribute] = ()
        """The attributes whose assigned values the running flush leaves in place (see `shared_values.py`)."""

    def may_have_changes(self) -> bool:
        """Return whether a flush may write something, including in-place changes that nobody has looked for yet."""
        return self._tracker.has_documents or self.has_pending_changes()

    def has_pending_changes(self) -> bool:
        """Return whether a flush may have something to write, apart from in-place JSON changes."""
        return not is_clean(self._session)

    def is_busy(self) -> bool:
        """Return whether a write has to go through the session, because of its other changes or a failed flush."""
        return not is_clean(self._session) or not self._session.is_active

    def flush_ahead_of(self, statement: Statement, parameters: Parameters) -> None:
        """Autoflush pending changes before a repository statement, as SQLAlchemy does before a query."""
        if self._session.autoflush and not self._transaction.options.read_only:
            changed_json = self._tracker.changed_ahead_of(statement, parameters, self)
            if changed_json or self.has_pending_changes():
                with self._tracker.flushing_only(changed_json):
                    self._session.flush()

    def list_derived_columns(self, tables: frozenset[str]) -> frozenset[str] | None:
        """Return the columns that the server may compute in an UPDATE of these tables, or None if it may set any."""
        transaction = self._transaction
        return call_back(transaction.perform(transaction.connection.list_derived_columns, tables))

    def has_view(self, tables: frozenset[str]) -> bool:
        """Return whether any of these relations may be a view, whose rows can depend on any table."""
        tables = tables.difference(TABLES)
        if not tables:
            return False
        inspected = self._inspect(tables)
        return inspected is None or not inspected.views.isdisjoint(tables)

    def has_write_trigger(self, tables: frozenset[str]) -> bool:
        inspected = self._inspect(tables)
        return inspected is None or any(inspected.has_write_trigger(table) for table in tables)

    def _inspect(self, tables: frozenset[str]) -> IndexPlans | None:
        transaction = self._transaction
        return call_back(transaction.perform(lambda: transaction.connection.inspect_tables(tables)))

    def flush_all(self, is_explicit: bool) -> None:  # noqa: FBT001 - it is called in a greenlet
        """Flush all changes, including those in place. `is_explicit` tells whether the caller has asked for that."""
        with self._tracker.flushing_only(self._tracker.find_silent_changes(), is_explicit=is_explicit):
            self._session.flush()

    def flush_written(self, entities: Iterable[Any], bystanders: Container[InstanceState[Any]]) -> None:
        """Like `flush_with`, for the objects of a repository's write. `bystanders` were pending before that call."""
        self._bystanders = bystanders
        try:
            self.flush_with(entities)
        finally:
            self._bystanders = None

    def flush_with(self, entities: Iterable[Any]) -> None:
        """Flush, but look for in-place JSON changes only in these objects and in those that have other changes."""
        changed_json = list(self._tracker.changed_in_place(entities))
        if changed_json or self.has_pending_changes():
            with self._tracker.flushing_only(changed_json):
                self._session.flush()

    def autoflush_with(self, entities: Iterable[Any]) -> None:
        """Like `flush_with`, unless the caller has disabled autoflush, or the unit of work is read-only."""
        if self._session.autoflush and not self._transaction.options.read_only:
            self.flush_with(entities)

    def flush_until_clean(self) -> None:
        """Flush until `after_flush` listeners stop adding or changing objects, as `Session.commit` does."""
        for _ in range(_MAX_FLUSHES):
            if not self.has_pending_changes():
                return
            self._session.flush()
        raise FlushError(
            f"Over {_MAX_FLUSHES} subsequent flushes have occurred, because a listener keeps changing objects"
        )

    def flush_changes(self, objects: Sequence[Any] | None) -> None:
        """Check and write the pending changes. If a check fails, nothing is sent, and the caller may continue."""
        session = self._session
        if session.in_nested_transaction():
            # Under asyncio, a lazy load without `await` may autoflush. That flush would fail, and SQLAlchemy would
            # forget the savepoint without rolling it back.
            check_awaited()
        new, changed, deleted = list_changes(session)
        self._record_changes(new, changed, deleted)

        # Read the versions now, because the flush replaces them, and a failed flush expires them.
        changed_states = [instance_state(entity) for entity in changed]
        deleted_states = [instance_state(entity) for entity in deleted]
        versions = {state: get_version(state) for state in changed_states}
        compared = [(state.key, version) for state, version in versions.items()]
        compared += [(state.key, get_version(state)) for state in deleted_states]

        was_flushing = self._outdated.set_flushing(True)
        autoflush = session.autoflush
        session.autoflush = False  # A listener may call a repository, which must not start another flush.
        has_listeners = bool(events_of(session).before_flush)
        try:
            # This includes objects without a net change, because an equal assignment replaces a JSON value too.
            self._flushed = changed
            self._borrowers = self._choose_borrowers(new, changed)
            if has_listeners:  # They may still convert or assign values, so the checks come last.
                with listening_last(session, self._check_after_listeners):
                    self._inherited.flush(objects)
            else:
                self._check(new, changed, deleted)
                self._inherited.flush(objects)
            for entity in self._flushed:
                self._tracker.track_written(entity, self._borrowers)
            self._outdated.refresh_other_classes(versions, self._tracker.mappers)
        except BaseException as error:
            failure = error
            if isinstance(error, StaleDataError):
                failure = StaleVersionError(str(error), frozenset(compared))
            self._record_failed_flush(failure)
            if failure is error:
                raise
            raise failure from error
        finally:
            self._flushed = ()
            self._borrowers = ()
            self._is_refused = False
            self._outdated.set_flushing(was_flushing)
            if not self._transaction.is_waiting:
                self._transaction.connection.is_flushing = was_flushing
            session.autoflush = autoflush

    def _choose_borrowers(self, new: list[Any], changed: list[Any]) -> Container[Attribute]:
        """Spare the values that the caller may be changing through their attributes, and has not asked to write."""
        if self._tracker.sharing.borrowed:
            self._tracker.sharing.check_reuse(instance_state(entity) for entity in [*changed, *new])
        if self._transaction.commits.is_last:
            return ()
        # After `session.add(Report(lines=lines))` and `session.flush()`, the caller may reuse its list.
        entities = changed if self._tracker.is_flush_explicit else [*changed, *new]
        states = [instance_state(entity) for entity in entities]
        if self._bystanders is not None:
            states = [state for state in states if state in self._bystanders]
        return self._tracker.sharing.choose_borrowers(states)

    def track_inserted(self, entity: Any) -> None:
        self._tracker.track_written(entity, self._borrowers, is_new=True)

    def flush_plain_rows(self, context: UOWTransaction | None = None) -> bool:
        """Write the checked changes with precompiled statements, or return False if they need SQLAlchemy's flush."""
        session = self._session
        transaction = self._transaction
        if not session.is_active or transaction.has_failed() or transaction.options.read_only or is_clean(session):
            return False
        plan = plan_flush(session, lambda model: may_write_rows(transaction, model, FLUSHES))
        if plan is None:
            return False
        try:
            if session.in_nested_transaction() and transaction.session and transaction.session.is_exposed:
                session.connection()  # This sends SQLAlchemy's own SAVEPOINT, to which closing the session rolls back.
            plan.execute(self._execute, self, context)
            self._flushed = [entity for entity in self._flushed if self._tracker.has_new_values(entity)]
            plan.finish(self)
        except BaseException:
            abort_flush(session)  # Leave the session as SQLAlchemy's own failed flush would.
            raise
        return True

    def _execute(self, bind: Callable[[], Sequence[Write]]) -> Sequence[Write]:
        """Send and fill the writes that `bind` returns, and return them."""
        try:
            writes = bind()
        except Exception as error:
            wrapped = report_conversion_error(self._transaction.pool.offline_engine, error)
            if isinstance(error, InvalidInputError):  # The library's own error already names the column and the remedy.
                raise
            raise wrapped from error
        if writes:
            call_back(self._send(writes))  # type: ignore[func-returns-value, unused-ignore]
        return writes

    async def _send(self, writes: Sequence[Write]) -> None:
        """Execute writes, and raise the errors of SQLAlchemy, which an application's `except` clauses expect."""
        transaction = self._transaction
        try:
            error = await send_batches(transaction, writes)
        except BaseException as interrupt:
            if not isinstance(interrupt, Exception) and not transaction.is_waiting:
                await transaction.connection.discard()  # Like SQLAlchemy, do not wait for a ROLLBACK.
            raise
        connection = transaction.connection
        if connection.closed:
            await connection.discard()
        else:  # A flush would not have sent the statement that follows a stale row, so that error comes first.
            for write in takewhile(attrgetter("is_complete"), writes):
                write.check()
                write.fill()
        if isinstance(error, psycopg.Error):
            sql = next((write.statement.sql.decode() for write in writes if not write.is_complete), None)
            options: dict[str, Any] = {"hide_parameters": True, "connection_invalidated": connection.closed}
            raise DBAPIError.instance(sql, {}, error, psycopg.Error, **options) from error
        if error is not None:
            raise error

    def _record_changes(self, new: list[Any], changed: list[Any], deleted: list[Any]) -> None:
        """Refuse the changes of a read-only unit of work. Otherwise, remember what a rollback has to restore."""
        options = self._transaction.options
        if options.read_only:
            edited = (entity for entity in changed if is_edited(entity))
            for entity in chain(new, deleted, edited):
                options.check_writable(entity)
        self._stored.remember_before_write(changed)
        for entity in changed:
            forget_omitted(instance_state(entity))
        if new or deleted:
            self._stored.added_or_deleted.update([instance_state(entity) for entity in chain(new, deleted)])
            mark_replacements(new, deleted)

    def _check_after_listeners(self, _session: Session, context: UOWTransaction, objects: object) -> None:
        flag_all(self._tracker.changed_in_place(self._session.dirty))
        new, changed, deleted = list_changes(self._session)
        self._flushed = changed  # A listener may have changed further objects.
        self._check(new, changed, deleted)
        if not objects and self.flush_plain_rows(context):
            raise FlushedEarly

    def _check(self, new: list[Any], changed: list[Any], deleted: list[Any]) -> None:
        """Raise if a value is invalid, or if a change relies on a value that the row no longer has."""
        outdated = self._outdated
        for class_, entities in groupby(chain(new, changed), type):
            preparer = preparer_of(model_of(class_))
            for entity in entities:
                preparer.check_assigned(entity, in_flush=True)
        # Most models need neither of these checks, which would add a twentieth to the time of a large flush.
        states = [instance_state(entity) for entity in changed]
        mappers = list_mappers(states)
        if any(mapper.relationships for mapper in mappers):
            check_collections(states)
        if deleted or any(mapper.version_id_col is not None for mapper in mappers):
            check_assigned_versions(self._session, outdated, chain(changed, deleted))
        # These are empty until the block commits and continues, or an object joins from outside.
        if outdated.columns or outdated.relationships or outdated.unverified:
            try:
                check_flush(self._session, outdated, changed, deleted)
            except ConflictError:
                self._is_refused = True
                raise

    def _record_failed_flush(self, failure: BaseException) -> None:
        """Fail the transaction, unless the caller can catch the error and continue without losing a write."""
        # A check has stopped the flush before it wrote anything.
        if self._session.is_active and (self._is_refused or isinstance(failure, InvalidInputError)):
            return
        # Inside the caller's `begin_nested()`, SQLAlchemy has rolled back only that savepoint.
        if not self._transaction.savepoints.depth and self._session.in_nested_transaction():
            return
        # This comes first, because after a lazy load without `await`, `call_back` raises before it records anything.
        fail_if_inactive(self._session, self._transaction)
        call_back(self._transaction.record_failure(failure))

    def check_listener_edits(self) -> None:
        """In `after_flush`, raise if a `before_update` listener has changed JSON in place, too late to be written."""
        if events_of(self._session).before_flush:  # A listener may have changed further objects.
            self._flushed = list(self._session.dirty)
        if self._tracker.has_documents:
            listened = (entity for entity in self._flushed if events_of(instance_state(entity).mapper).before_update)
            for entity, name in self._tracker.changed_in_place(listened):
                if name not in originals_of(instance_state(entity)):
                    field = f"{type(entity).__name__}.{name}"
                    message = f"a before_update listener has changed {field} in place; call flag_modified there"
                    raise InvalidInputError(message, field=field)


def fail_if_inactive(session: Session, transaction: AsyncTransaction) -> bool:
    """Return whether SQLAlchemy has discarded the session's changes, and if so, prevent a commit of the rest."""
    if session.is_active:
        return False
    assert transaction.session is not None, "this is the session of the transaction"
    if transaction.failure is None and transaction.session.lifecycle.is_listener_at_fault(None):
        message = "the last commit is stored, but its after_commit listener failed; open another unit of work"
        transaction.fail(MeshStorageError(message, committed="unknown"))
    elif transaction.failure is None:
        message = "a write of the session failed, or a lazy load without `await` interrupted its flush; roll back"
        transaction.fail(MeshStorageError(message))
    return True
