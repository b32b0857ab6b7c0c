"""The ORM session of a unit of work, which joins the unit of work's transaction and tracks its outcome.

The class overrides SQLAlchemy's methods, and the listeners at the end of this file receive its events. Both pass the
work on to the parts that the constructor creates.

Session methods are synchronous. Under asyncio they run in SQLAlchemy's greenlet (see `call_sqlalchemy` and
`call_back`).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Self, cast

import sqlalchemy
from sqlalchemy import event
from sqlalchemy.exc import MissingGreenlet, ResourceClosedError
from sqlalchemy.orm import InstanceState, ORMExecuteState, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.util import object_state

from mesh_storage._adapters.sqlalchemy import (
    STATE,
    HookedSession,
    attach_alone,
    autobegin,
    expunge_alone,
    find_own_events,
    is_clean,
    is_in_ended_block,
)
from mesh_storage._adapters.sqlalchemy.flush import get_modified, get_new
from mesh_storage._adapters.sqlalchemy.object_state import undelete
from mesh_storage._mapping.allowlist import WRITES
from mesh_storage._mapping.mutation_tracking import changed_since_read
from mesh_storage._mapping.outside_objects.detached_objects import ARGUMENT, REJECTED
from mesh_storage._mapping.outside_objects.edit_listeners import watch_edits
from mesh_storage._mapping.related_objects import LoadedRelationships
from mesh_storage._mapping.session import attaching
from mesh_storage._mapping.session.arguments import hiding_omitted, list_doubtful
from mesh_storage._mapping.session.assignments import Assignments
from mesh_storage._mapping.session.bulk import check_bulk_versions, rename_labels
from mesh_storage._mapping.session.cascades import reload_cascades
from mesh_storage._mapping.session.conflicts import check_flush, check_row, list_read_values, lock_rows
from mesh_storage._mapping.session.load_filters import has_filters
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.queries import SessionQueries
from mesh_storage._mapping.session.session_class import SESSION_EVENTS
from mesh_storage._mapping.session.shared_values import copy_shared_documents
from mesh_storage._mapping.session.stored_values import StoredValues
from mesh_storage._mapping.session.tracker import SessionTracker, flag_all
from mesh_storage._util.nested_sizes import check_nested_size
from mesh_storage.aio._concurrency.primitives import call_back, check_awaited
from mesh_storage.aio._postgres.commit import commit
from mesh_storage.aio._postgres.transaction import AsyncTransaction, check_tenant
from mesh_storage.aio._session.flusher import AsyncFlusher
from mesh_storage.aio._session.lifecycle import AsyncSessionLifecycle
from mesh_storage.aio._session.nested import AsyncNestedTransactions
from mesh_storage.aio._session.rows import AsyncSessionRows
from mesh_storage.errors import MeshStorageError
from mesh_storage.models.shared_objects import check_not_shared

type _State = InstanceState[Any]


def session_of(transaction: AsyncTransaction) -> AsyncJoinedSession:
    """Return the transaction's session, creating it on first use."""
    if transaction.session is None:
        return transaction.open_session(AsyncJoinedSession)
    return cast("AsyncJoinedSession", transaction.session)


def keeping_versions(transaction: AsyncTransaction) -> AbstractContextManager[None]:
    """Surround the reads that a write makes, so that the caller's objects keep their stale versions."""
    if transaction.session is None:
        return nullcontext()
    return session_of(transaction).outdated.keeping_versions()


def _list_merged(entities: Iterable[Any]) -> list[_State]:
    """Return objects and those that the `merge` cascade reaches from them."""
    states = [object_state(entity) for entity in entities]
    cascades = (state.mapper.cascade_iterator("merge", state) for state in states)
    return [*states, *(member for cascade in cascades for _, _, member, _ in cascade)]


class _Block:
    """The result of `session.begin()`. The unit of work has always begun, so the block only ends its transaction."""

    nested = False
    is_active = True

    def __init__(self, session: AsyncJoinedSession, transaction: AsyncTransaction, *, has_earlier_work: bool) -> None:
        self.session = session
        self._transaction = transaction
        self._has_earlier_work = has_earlier_work
        self._begun = session.get_transaction()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._begun, name)

    def commit(self) -> None:
        self._check_active()
        self.session.commit()
        self.is_active = False

    def rollback(self) -> None:
        self._check_active()
        self.is_active = False
        self.session.rollback()
        if self._has_earlier_work:  # The caller may think that only the block was rolled back.
            message = "a session.begin() block also rolled back the work before it; use savepoint()"
            self._transaction.fail(MeshStorageError(message))

    def _check_active(self) -> None:
        if not self.is_active:
            raise ResourceClosedError("This transaction is closed")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if not self.is_active:  # The caller has committed or rolled back inside the block.
            return
        if kind is not None:
            self.rollback()
            return
        try:
            self.commit()
        except Exception as error:
            # If the work may be stored, a rollback would let the rest of the unit of work report that it is not.
            failure = self._transaction.failure
            is_unstored = failure is None or failure.committed == "no"
            if is_unstored and not self.session.lifecycle.is_listener_at_fault(error):
                self.rollback()
            raise


class AsyncJoinedSession(HookedSession):
    """An ORM session that joins its unit of work's transaction when it first needs the database."""

    _commit_unit: Callable[[], Any] | None = None
    is_exposed = False
    """Whether the caller has accessed the session, and so may have changed server session settings."""
    _bind: Any = None

    def __init__(self, transaction: AsyncTransaction, **options: Any) -> None:
        self._joined = transaction
        super().__init__(**options)
        inherited = cast("Session", super())
        stored = StoredValues()
        self.json_tracker = tracker = SessionTracker(self)
        self.outdated = outdated = OutdatedObjects(self)
        self.queries = SessionQueries(self, outdated)
        self.session_rows = AsyncSessionRows(self, transaction, tracker, outdated, stored)
        self.flusher = AsyncFlusher(self, inherited, transaction, tracker=tracker, outdated=outdated, stored=stored)
        self.nested_transactions = AsyncNestedTransactions(self, inherited, transaction, tracker, outdated)
        self.lifecycle = AsyncSessionLifecycle(
            self,
            inherited,
            transaction,
            tracker=tracker,
            outdated=outdated,
            stored=stored,
            rows=self.session_rows,
            flusher=self.flusher,
            nested=self.nested_transactions,
        )

    @property
    def bind(self) -> Any:
        """The connection of the unit of work, as `get_bind` returns it."""
        return self._bind or self._connect()

    @bind.setter
    def bind(self, given: Any) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        if given is not None and given is not self._joined.pool.offline_engine:
            self._check_bind(given)
            self._bind = given if isinstance(given, sqlalchemy.Connection) else None

    def _check_bind(self, given: Any) -> None:
        pool = self._joined.pool
        if given.engine.url is not pool.offline_engine.url:
            pool.sessions.check_binds(pool.server.connect.get("dbname"), [given])

    def expose(self, commit_unit: Callable[[], Any]) -> None:
        """Record that the application has accessed `uow.session`, and may commit through it."""
        self.is_exposed = True
        self._commit_unit = commit_unit

    def fallback_reasons(self, call: str) -> Iterator[str]:
        """Yield this session's listeners and options that prevent a repository from bypassing the session."""
        connection = self._joined.connection
        if self.is_exposed:
            for name in find_own_events(self, SESSION_EVENTS):
                if call in SESSION_EVENTS[name]:
                    yield f"{name} session listener"
            if is_in_ended_block(self):  # SQLAlchemy has to refuse the call before it writes anything.
                yield "begin_nested() block that has ended"
        if connection.is_shared and connection.sqlalchemy.get_execution_options().get("schema_translate_map"):
            yield "schema_translate_map"
        if getattr(self, "execution_options", None):
            yield "session option execution_options"

    def set_aside(self, entity: Any) -> None:
        """Detach an object whose write was rejected, so that no flush stores it unless it is edited again.

        If `update(node)` raises for an invalid port and the caller continues, every later flush would raise too. After
        `node.port = 80`, the object rejoins the session.
        """
        flag_all(self.json_tracker.changed_in_place([entity]))
        expunge_alone(self, entity)
        objects = self._joined.objects
        objects.watch_detached(instance_state(entity), REJECTED)
        if objects.detached is not None:
            objects.detached.rejoin_on_edit(instance_state(entity), self._rejoin)

    def _rejoin(self, state: _State) -> None:
        if state.detached and self.session_rows.get_known(state.obj()) is None:
            attach_alone(self, state)

    def begin(self, nested: bool = False) -> SessionTransaction:  # noqa: FBT001, FBT002 - SQLAlchemy's signature
        """Begin a savepoint eagerly, or return a block that ends the unit of work's transaction."""
        if nested:
            return self.nested_transactions.begin_for_caller()
        self._joined.savepoints.check_none_open()
        has_work = self._joined.connection.has_written or self.flusher.has_pending_changes()
        autobegin(self)
        return cast("SessionTransaction", _Block(self, self._joined, has_earlier_work=has_work))

    def _close_with(self, close: Callable[[], None]) -> None:
        self.nested_transactions.close_with(close)

    def _choose_listener(
        self, statement: Any, parameters: object, execution_options: object
    ) -> Callable[[ORMExecuteState], Any] | None:
        """Return the listener for one statement, or None if it needs none, as most do."""
        may_write_rows = parameters and not getattr(statement, "is_select", False)
        if may_write_rows or self.json_tracker.has_documents or self.queries.is_needed(statement, execution_options):
            return self._execute_statement
        return None

    def _execute_statement(self, executed: ORMExecuteState) -> Any:
        self.json_tracker.expect_query(executed)
        if executed.parameters and not executed.is_select:
            rename_labels(executed)
            check_bulk_versions(executed)
        return self.queries.execute(executed)

    def _is_current(self, state: _State) -> bool:
        """Refresh an outdated object that `get` or a lazy load has found. Return False if its row is gone."""
        if self._joined.binding is not None:
            check_tenant(self._joined, self._joined.binding)
        if state not in self.outdated.columns or self.outdated.is_flushing or self.outdated.is_refreshing:
            return True
        with suppress(MissingGreenlet):  # Under asyncio, a known parent stays readable without `await`.
            check_awaited()
            self.outdated.refresh({state})
            return state not in self.outdated.columns
        return True

    def _wrap_autoflush(self) -> AbstractContextManager[None]:
        return self.json_tracker.wrap_autoflush(self.flusher)

    def _flush_plain_rows(self) -> bool:
        return self.flusher.flush_plain_rows()

    def flush(self, objects: Sequence[Any] | None = None) -> None:
        """Flush the session.

        If the flush fails, SQLAlchemy rolls back, and the unit of work must be rolled back too.
        """
        if self.json_tracker.has_documents:
            self.json_tracker.flag_ahead_of_flush()
        # In these cases, SQLAlchemy does nothing, or refuses a listener's nested flush.
        if is_clean(self) or self.outdated.is_flushing:
            super().flush(objects)
        else:
            self.flusher.flush_changes(objects)
        sharing = self.json_tracker.sharing
        if sharing.inserted and self.json_tracker.is_flush_explicit:
            sharing.copy_borrowed(sharing.inserted)

    def write(self, entities: Sequence[Any], assignments: Mapping[_State, Assignments] | None = None) -> list[Any]:
        """Attach and flush objects, and return the session's object for each, with its generated values."""
        objects = self._joined.objects
        states = [instance_state(entity) for entity in entities]
        related = [LoadedRelationships(entity) for entity in entities] if attaching.has_relationships(states) else []
        inserted = {state for state in states if state.key is None}
        pending = {*get_new(self), *get_modified(self)}
        # If the session already has an object for a row, that one receives the changes, and is written instead.
        copies, stored = self._attach(entities, assignments or {})
        own_of = {id(copy): own for copy, own in copies}
        joined = [own_of.get(id(entity), entity) for entity in entities]
        joined_states = [instance_state(entity) for entity in joined]
        self.flusher.flush_written(joined, pending.difference(joined_states))
        attaching.load_generated(self, [entity for entity in joined if entity in self], inserted)
        for entity in joined:
            self.json_tracker.track(entity)
        # A query may have flushed the object, so that this call had nothing to do.
        if self.json_tracker.sharing.borrowed:
            self.json_tracker.sharing.copy_assigned(joined_states)
        if stored and objects.is_callers:  # These objects were read elsewhere, so the next query has to refresh them.
            self.outdated.mark_outdated(stored)
        self._release_duplicates(copies)
        # If the caller has changed `gateway.site_id`, the loaded `gateway.site` no longer matches, so unload it.
        for loaded in related:
            if loaded.entity in self and (untrue := loaded.find_untrue()):
                self.expire(loaded.entity, [relationship.key for relationship in untrue])
        return joined

    def _attach(self, entities: Sequence[Any], assignments: Mapping[_State, Assignments]) -> attaching.Attached:
        states = [instance_state(entity) for entity in entities]
        scopes = self._joined.objects.scopes
        if not assignments and attaching.stand_alone(self, states):  # This saves a tenth of the time of a large write.
            stored = [state for state in states if state.key is not None]
            for state in stored:
                scopes.admit(state)
            self.add_all(entities)
            return [], stored
        linked = attaching.list_linked_by_backrefs(self, entities)
        if not linked and all(state.persistent for state in states):
            return [], []
        # Concurrent direct calls may share an unchanged parent, so it stays outside. That is not possible with a
        # listener, which may edit the parent.
        is_plain_call = not self._joined.objects.is_callers and not any(self._joined.pool.sessions.by_call[WRITES])
        with self.no_autoflush:
            return attaching.attach(self, scopes, [*entities, *linked], assignments, skips_parents=is_plain_call)

    def check_outside_objects(self, states: list[_State]) -> None:
        """Raise `ConflictError` if a column that the caller has changed differs from its last read or write."""
        expected = {state: list_read_values(state, self.outdated) for state in states}
        expected = {state: values for state, values in expected.items() if values}
        if not expected:
            return
        # The session's own objects for these rows may have pending changes, which the comparison has to see.
        known = (self.session_rows.get_known(state.obj()) for state in expected)
        self.flusher.flush_with([entity for entity in known if entity is not None])
        for state, row in lock_rows(self, expected).items():
            check_row(self, state, expected[state], row)

    def add(self, instance: object, *args: Any, **kwargs: Any) -> None:
        """Add an object. If it refers to an argument of `put` or `update`, link it to the session's object instead."""
        detached = self._joined.objects.detached
        if detached is not None and hasattr(instance, STATE) and instance_state(instance).mapper.relationships:
            _, *related = attaching.traverse(self, [instance_state(instance)])
            if any(state in detached and self.session_rows.get_known(state.obj()) is not None for state in related):
                copies, _ = self._attach([instance], {})
                self._release_duplicates(copies)
                return
        super().add(instance, *args, **kwargs)

    def _release_duplicates(self, copies: list[tuple[Any, Any]]) -> None:
        """Give each duplicate the stored values of the session's object, and make the commit refuse its later edits."""
        for copy, own in copies:
            attaching.show_stored(copy, own)
            attaching.unload_changed_relationships(instance_state(copy))
            self._joined.objects.watch_detached(instance_state(copy), ARGUMENT, is_written=True)

    def merge[T](self, instance: T, *, load: bool = True, **options: Any) -> T:
        """Merge an object, but copy its JSON values. SQLAlchemy would share them with the merged object."""
        merge = partial(super().merge, instance, load=load, **options)
        (merged,) = self._merge_with(lambda: [merge()], [instance], load=load)
        return merged

    def merge_all[T](self, instances: Iterable[T], *, load: bool = True, **options: Any) -> Sequence[T]:
        """Like `merge`, which SQLAlchemy's method does not call."""
        entities = list(instances)
        return self._merge_with(partial(super().merge_all, entities, load=load, **options), entities, load=load)

    def _merge_with[T](self, merge: Callable[[], Sequence[T]], entities: list[T], *, load: bool) -> Sequence[T]:
        given = _list_merged(entities)
        objects = self._joined.objects
        outside = [state for state in given if state.session is not self]
        if load:
            self.check_outside_objects(list_doubtful(objects, self.outdated, outside))
        else:  # The merge records the values as stored, although no write has checked their sizes.
            for state in outside:
                for name in changed_since_read(state):
                    check_nested_size([state.dict[name]], f"{state.class_.__name__}.{name}")
        # SQLAlchemy finds the changes by comparing with the session's objects, so those must show the current rows.
        if load and self.outdated.columns:
            keys = (member.key or member.mapper.identity_key_from_instance(member.obj()) for member in given)
            known = (self.identity_map.get(key) for key in keys)
            self.outdated.refresh({instance_state(entity) for entity in known if entity is not None})
        with hiding_omitted(outside if load else ()):
            merged = merge()
        shared = {id(value) for state in outside for value in state.dict.values()}
        for state in _list_merged(merged):
            copy_shared_documents(state, shared)
            # Without `load`, SQLAlchemy replaces the values without a public event.
            if not load and not any(self.json_tracker.changed_in_place([state.obj()])):
                self.session_rows.mark_stored(state.obj())
        # `merge` has copied the edits of a watched object, so the commit has to refuse only its later ones.
        if load and objects.detached is not None:
            for state in outside:
                if state in objects.detached:
                    objects.watch_detached(state, ARGUMENT)
        return merged

    def refresh(
        self, instance: object, attribute_names: Iterable[str] | None = None, *args: Any, **kwargs: Any
    ) -> None:
        """Refresh an object. Unlike in SQLAlchemy, its relationships keep their filters."""
        refreshes_all = attribute_names is None and instance in self
        filters = self.queries.keep_filters([instance] if refreshes_all else ())
        super().refresh(instance, attribute_names, *args, **kwargs)
        # SQLAlchemy has loaded the eager relationships again, but without their filters.
        self.outdated.reload_relationships(
            {(state, link): chosen for (state, link), chosen in filters.items() if link.key in state.dict}
        )

    def expire(self, instance: object, attribute_names: Iterable[str] | None = None) -> None:
        """Expire an object. A relationship loses its filter only if `attribute_names` has it."""
        if attribute_names is None and instance in self:
            self.queries.keep_filters([instance])
        super().expire(instance, attribute_names)

    def expire_all(self) -> None:
        """Expire all objects, but keep the filters of their relationships."""
        self.queries.keep_filters(self.identity_map.values())
        super().expire_all()

    def delete(self, instance: object, *args: Any, **kwargs: Any) -> Any:
        """Mark an object as deleted, without cascading to the children that have left it since the last commit."""
        (instance,) = self._prepare_deletion([instance])
        return super().delete(instance, *args, **kwargs)  # The application's class may take further arguments.

    def delete_all(self, instances: Iterable[object], *args: Any, **kwargs: Any) -> Any:
        """Like `delete`, which SQLAlchemy's method does not call."""
        return super().delete_all(self._prepare_deletion(instances), *args, **kwargs)

    def _prepare_deletion(self, given: Iterable[Any]) -> list[Any]:
        """Return the objects to delete. An argument of `put` or `update` stands for the session's object."""
        if self._joined.binding is not None:
            check_tenant(self._joined, self._joined.binding)
        entities = list(given)
        detached = self._joined.objects.detached
        for number, entity in enumerate(entities):
            is_argument = detached is not None and hasattr(entity, STATE) and instance_state(entity) in detached
            if is_argument and (own := self.session_rows.get_known(entity)) is not None:
                entities[number] = own
        states = {instance_state(entity) for entity in entities if hasattr(entity, STATE)}
        # The loaded children of an object from outside may be of any age, so the cascade needs the current ones.
        outside = {state for state in states if state.detached and not state.was_deleted}
        if outside:
            self.add_all(state.obj() for state in outside)
            reload_cascades(self, self.outdated, outside, only_outdated=False)
        # The same applies to children that were loaded before the last commit.
        if self.outdated.relationships:
            reload_cascades(self, self.outdated, states, only_outdated=True)
        # After a rollback, an object shows only its key. Once its row is gone, it could never load its other columns.
        if self.is_active:
            self.outdated.refresh_columns({state for state in states if state.expired})
        return entities

    def bulk_save_objects(self, objects: Iterable[object], *args: Any, **kwargs: Any) -> None:
        """Compare the outdated objects with their rows before the write, after which they would conflict with it."""
        entities = list(objects)
        unverified = [
            entity for entity in entities if entity in self and instance_state(entity) in self.outdated.unverified
        ]
        if unverified:
            check_flush(self, self.outdated, unverified, [])
            # With `update_changed_only=False`, SQLAlchemy writes the other columns too.
            self.outdated.refresh_keeping_versions({instance_state(entity) for entity in unverified})
        super().bulk_save_objects(entities, *args, **kwargs)

    def commit(self) -> None:
        """Commit the whole unit of work, including changes made through repositories."""
        self.lifecycle.commit_for_session(self._commit_unit or partial(commit, self._joined))

    def rollback(self) -> None:
        """Roll back the whole unit of work, including changes made through repositories."""
        self.lifecycle.roll_back_for_session()

    def track_attached(self, entity: Any) -> None:
        """Start to track a detached object that has joined the session."""
        state = instance_state(entity)
        self.json_tracker.track_attached(entity)
        if has_filters(state):
            self.queries.expect_filters()
        detached = self._joined.objects.detached
        if detached is not None and state in detached.written:  # The block may have written its row again since.
            self.outdated.mark_outdated([state], needs_check=True)

    def prepare_attach(self, state: InstanceState[Any]) -> None:
        """Let a rollback restore a new or detached object that is about to join the session."""
        self._joined.check_open()  # After the block, no flush would store the object.
        check_not_shared(state)
        watch_edits(state.mapper)
        objects = self._joined.objects
        objects.scopes.restore_on_rollback(state, is_inserted=state.key is None)
        if objects.detached is not None:  # From now on, a flush stores its edits, so the commit need not refuse them.
            objects.detached.forget(state)

    def undelete_on_rollback(self, state: _State) -> None:
        self._joined.objects.scopes.on_rollback(partial(undelete, state))

    def get_bind(self, *arguments: Any, clause: Any = None, **keywords: Any) -> sqlalchemy.Connection:
        """Return the unit of work's connection, or an `OfflineEngine` if an asyncio caller cannot wait for it.

        SQLAlchemy calls this method before each statement.
        """
        if clause is not None and clause.is_dml:
            self._joined.options.check_writable()
        if self._joined.pool.sessions.may_choose_bind:
            self._check_bind(super().get_bind(*arguments, clause=clause, **keywords))
        # `AsyncSession.get_bind` always passes `bind`. A lazy load would begin a transaction before it fails.
        return self._connect(needs_await=clause is not None and "bind" not in keywords)

    def _connect(self, *, needs_await: bool = False) -> sqlalchemy.Connection:
        if not self.is_active and self.lifecycle.awaits_rollback():
            self.lifecycle.check_not_rolling_back()
            return cast("sqlalchemy.Connection", self._joined.pool.offline_engine)  # SQLAlchemy raises its own error.
        try:
            connection = call_back(self._joined.perform(self._joined.share))
        except MissingGreenlet:  # Under asyncio, callers ask for the dialect without `await`.
            if needs_await:
                raise
            return cast("sqlalchemy.Connection", self._joined.pool.offline_engine)
        self._joined.connection.is_flushing = self.outdated.is_flushing
        # The session connects for the first time inside `uow.savepoint()` (see `AsyncBeginListeners`).
        if self._joined.savepoints.on_bind is not None:
            self._joined.savepoints.on_bind(self)
        if (nested := self.get_nested_transaction()) is not None:
            self.nested_transactions.record_writes_before(nested)
        return connection


event.listen(AsyncJoinedSession, "before_attach", AsyncJoinedSession.prepare_attach, raw=True)
event.listen(AsyncJoinedSession, "detached_to_persistent", AsyncJoinedSession.track_attached)
event.listen(AsyncJoinedSession, "persistent_to_deleted", AsyncJoinedSession.undelete_on_rollback, raw=True)


@event.listens_for(AsyncJoinedSession, "loaded_as_persistent", raw=True)
def _after_load(session: AsyncJoinedSession, state: _State) -> None:
    session.session_rows.track_loaded(state)


@event.listens_for(AsyncJoinedSession, "pending_to_persistent")
def _after_insert(session: AsyncJoinedSession, entity: Any) -> None:
    session.flusher.track_inserted(entity)


@event.listens_for(AsyncJoinedSession, "deleted_to_persistent")
def _after_undelete(session: AsyncJoinedSession, entity: Any) -> None:
    session.lifecycle.save_undeleted(entity)


@event.listens_for(AsyncJoinedSession, "after_flush")
def _after_flush(session: AsyncJoinedSession, _context: object) -> None:
    session.flusher.check_listener_edits()


@event.listens_for(AsyncJoinedSession, "after_commit", insert=True)
def _after_commit(session: AsyncJoinedSession) -> None:
    session.lifecycle.refuse_local_commit()


@event.listens_for(AsyncJoinedSession, "after_rollback")
def _after_rollback(session: AsyncJoinedSession) -> None:
    session.queries.keep_filters(session.identity_map.values())
    session.lifecycle.handle_session_rollback()


@event.listens_for(AsyncJoinedSession, "after_transaction_end")
def _after_transaction_end(session: AsyncJoinedSession, ended: SessionTransaction) -> None:
    session.nested_transactions.leave_scope(ended)
