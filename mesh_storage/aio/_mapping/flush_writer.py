"""Execute `add`, `put` and `update` of any object with the flush of `uow.session`."""

from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any

from sqlalchemy.orm.attributes import flag_modified, instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import events_of, expunge_alone, originals_of
from mesh_storage._adapters.sqlalchemy.explicit_nulls import inserting_nulls
from mesh_storage._mapping import mutation_tracking
from mesh_storage._mapping.allowlist import has_insert_listener
from mesh_storage._mapping.column_values import Names, find_differences, preparer_of, record_omitted
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.precompiled_writes.new_objects import are_constructed
from mesh_storage._mapping.session import attaching
from mesh_storage._mapping.session.arguments import Arguments
from mesh_storage._mapping.session.assignments import discarding_on_error, list_assignments
from mesh_storage._mapping.session.load_filters import WHOLE, record_filter
from mesh_storage._mapping.session.put_targets import (
    Found,
    check_class,
    find_changed_values,
    find_restricted_table,
    find_stored,
    get_row_key,
    lock_differing,
    match_rows,
    skip_stored_links,
)
from mesh_storage._mapping.session.refreshing import list_unchanged_columns, load_columns
from mesh_storage._mapping.session.shared_values import copy_shared_documents
from mesh_storage.aio._mapping.statements import AsyncSessionCalls, fail_partial_call, naming_field
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._session.savepoint import savepoint
from mesh_storage.aio._session.session import AsyncJoinedSession, session_of
from mesh_storage.errors import (
    AlreadyExistsError,
    ConfigurationError,
    ConflictError,
    InvalidInputError,
    MeshStorageError,
)

_PUT_ATTEMPTS = 5


class AsyncFlushWriter[M]:
    """Writes the objects of one call."""

    def __init__(self, transaction: AsyncTransaction, model: ModelInfo[M]) -> None:
        transaction.options.check_writable()
        transaction.require_transaction()
        self._transaction = transaction
        self._model = model
        self._can_restart = transaction.session is None and not transaction.objects.is_callers and transaction.is_idle()
        """Whether this is the first work of a direct call, which a rollback can undo without a savepoint."""
        self._session = session_of(transaction)
        self._write = AsyncSessionCalls(transaction, model).write

    async def add(self, entities: list[M]) -> list[M]:
        def add(session: AsyncJoinedSession) -> None:
            for entity in [entity for entity in entities if entity not in session]:
                attaching.prepare_new(session, entity)
            session.write(entities)

        if own := [entity for entity in entities if entity in self._session]:
            with self._session.outdated.keeping_versions():
                await self._write_own(own)
        with self._undoing_rejection(entities), _recording_omitted(entities):
            await self._write(add)
        return entities

    async def update(self, entity: M, *, is_precompiled: bool) -> M:
        """Write an object's changes, and return the session's object for its row."""
        state = instance_state(entity)
        if state.persistent and state.session is self._session:
            with self._session.outdated.keeping_versions():
                return await self._update_object(entity, is_precompiled=is_precompiled)
        async with self._copying([entity]) as (copied,):
            return await self._update_object(copied, is_precompiled=is_precompiled)

    async def patch(self, entity: M, values: dict[str, Any]) -> None:
        """Assign and write values. The caller has just read and locked the row of this object of the session."""
        model = model_of(entity.__class__)
        state = instance_state(entity)

        def patch(session: AsyncJoinedSession) -> None:
            session.flusher.flush_with([entity])
            with discarding_on_error(session, [state]), session.no_autoflush:
                for name, value in values.items():
                    setattr(entity, name, value)
                preparer_of(model).check_required(entity)
                session.write([entity])

        with naming_field(self._transaction, model, [values]):
            await self._write(patch)

    async def put(self, entities: list[M], by: Names, *, nulls_count: bool) -> list[M]:
        """Insert or update objects by a unique key, and return the session's objects for their rows."""
        # If its INSERT loses a race, a direct call may roll back and start again. That works only for constructed
        # objects, because a stored one would rejoin the session and be expired, and so lose the values to write.
        states = [instance_state(entity) for entity in entities]
        self._can_restart = self._can_restart and are_constructed(self._model, states, [state.dict for state in states])
        try:
            async with self._copying(entities) as copies:
                return await self._put_objects(copies, by, nulls_count=nulls_count)
        except _LostRaceError:
            self._can_restart = False
        await self._transaction.rollback()
        return await self.put(entities, by, nulls_count=nulls_count)

    @asynccontextmanager
    async def _copying(self, entities: list[M]) -> AsyncGenerator[list[M]]:
        """Yield the objects to write. A direct call needs no copies, because its session ends with it."""
        session = self._session
        objects = self._transaction.objects
        with session.outdated.keeping_versions():
            if not objects.is_callers or all(instance_state(entity).session is session for entity in entities):
                with _recording_omitted(entities):
                    yield entities
                return
            arguments = Arguments(session, objects, session.outdated, entities)
            if arguments.doubtful:
                await self._write(lambda session: session.check_outside_objects(arguments.doubtful))
            copies = [arguments.get_copy(entity) for entity in entities]
            with _recording_omitted([*entities, *copies]):
                yield copies
                arguments.show_results()

    async def _update_object(self, entity: M, *, is_precompiled: bool) -> M:
        """Lock the object's row, compare its version, and write the changes."""
        model = model_of(entity.__class__)
        preparer = preparer_of(model)
        state = instance_state(entity)
        with self._undoing_rejection([entity]):
            self._reject_new_keys([entity])
            if state.pending:
                await self._write(lambda session: session.write([entity]))
                return entity
            key = preparer.find_key(entity)
            parameters = model.key(key)
            expected = preparer.find_expected_version(entity)
            preparer.check_assigned(entity)
            preparer.check_required(entity)
            if not state.persistent and self._session.flusher.has_pending_changes():
                attaching.settle_backrefs(state)
                await self._write(lambda session: session.flusher.flush_with(()))
            # Lock and check the row before the flush. If it is gone or has another version, the error can then say
            # which, and the caller may continue, whereas a failed flush would abort the transaction.
            with self._session.no_autoflush:
                if is_precompiled and model is self._model:
                    rows = model.read(await self._transaction.fetch_all(*model.find_for_write.bound(parameters)))
                    row = dict(zip(model.columns, rows[0], strict=False)) if rows else None
                else:
                    (row,) = await self._write(
                        lambda session: find_stored(session, model, model.keys, [key], lock=True)
                    )
            if row is None:
                raise model.not_found(key)
            preparer.check_version(expected, row)
            return await self._write(lambda session: self._update(session, entity, row, expected))

    def _update(self, session: AsyncJoinedSession, entity: M, row: dict[str, Any], expected: object) -> M:
        """Write an object's changes to `row`, which is locked. `expected` is the version that the object relies on."""
        model = model_of(entity.__class__)
        state = instance_state(entity)
        columns = preparer_of(model).columns
        # The object was constructed, or has lost its version. Treat it like an argument of `put`, and write all values
        # that differ from the row.
        if not state.has_identity or (state.detached and columns.version is not None and expected is None):
            return self._replace(session, [(entity, row)])[0]
        has_assigned_version = columns.version in originals_of(state)
        if columns.version in columns.fixed and expected is not None and state.dict.get(columns.version) == expected:
            set_committed_value(entity, columns.version, expected)
        if not state.persistent:
            _flag_untracked_documents(entity, row)
            for name in row.keys() - state.dict.keys() - originals_of(state).keys():
                set_committed_value(entity, name, row[name])
            self._refresh_known(session, [entity])
        # Another client's change is no conflict without a version, or if the caller has assigned the current one.
        differing: dict[str, Any] = {}
        if columns.version is None or has_assigned_version:
            names = (originals_of(state).keys() | list_unchanged_columns(state)) & state.dict.keys() & row.keys()
            differing = find_differences(model, {name: state.dict[name] for name in names}, row)
        for name in differing.keys() & originals_of(state).keys() & columns.writable:
            if state not in session.outdated.columns and not state.attrs[name].history.has_changes():
                # The caller has assigned the value that it had read, but another client has changed the row since.
                # SQLAlchemy sees no change, and would leave the other client's value in place.
                flag_modified(entity, name)
        # Another client has changed a column that this write leaves alone, so the result has to show the row's value.
        is_outdated = not differing.keys() <= originals_of(state).keys()
        stored: M = session.write([entity], list_assignments([(entity, row)]))[0]
        if is_outdated:
            session.outdated.refresh_columns({instance_state(stored)})
        return stored

    async def _put_objects(self, entities: list[M], by: Names, *, nulls_count: bool) -> list[M]:
        stored = {id(entity): entity for entity in entities}
        for entity in entities:
            state = instance_state(entity)
            if state.session is not self._session:
                attaching.settle_backrefs(state)
        if own := [entity for entity in entities if entity in self._session]:
            await self._write_own(own)
        await self._transaction.connect()
        pending = [entity for entity in entities if entity not in self._session]
        writes_before = self._transaction.connection.pending_writes
        with self._undoing_rejection(pending):
            try:
                if pending:
                    await self._put(pending, by, stored, nulls_count=nulls_count)
            except Exception as error:
                if self._transaction.connection.pending_writes > writes_before:
                    fail_partial_call(self._transaction, error)
                raise
        return [stored[id(entity)] for entity in entities]

    async def _write_own(self, own: list[M]) -> None:
        """Write the session's own objects, and expunge those whose rows are gone, so that the call inserts them."""

        def write(session: AsyncJoinedSession) -> None:
            session.add_all(own)  # This cancels a pending deletion.
            unchanged = [entity for entity in own if not instance_state(entity).modified]
            session.write(own)
            for entity in load_columns(session, unchanged, lambda _: ()):
                expunge_alone(session, entity)
            states = [instance_state(entity) for entity in own]
            session.outdated.refresh_columns(session.outdated.columns.intersection(states))

        self._reject_new_keys(own)
        with self._undoing_rejection(own):
            await self._write(write)

    async def _put(self, pending: list[M], by: Names, stored: dict[int, M], *, nulls_count: bool) -> None:
        """Insert or update the objects, and record the session's object for each updated one in `stored`.

        Another transaction may insert or delete one of the rows after the search. The call then searches again.
        """

        def replace(session: AsyncJoinedSession, added: Sequence[M] = ()) -> None:
            with session.no_autoflush:
                locked, gone = lock_differing(session, existing)
                deleted[:] = gone
            joined = self._replace(session, locked, added)
            stored.update(zip((id(entity) for entity, _ in locked), joined, strict=True))

        def insert(session: AsyncJoinedSession) -> None:
            with inserting_nulls(attaching.find_explicit_nulls(new)):
                for entity in new:
                    _protect_documents(session, entity)
                    attaching.prepare_new(session, entity)
                if is_linked:
                    replace(session, new)
                else:
                    session.write(new)

        for attempts_left in reversed(range(_PUT_ATTEMPTS)):
            deleted: list[M] = []
            new, existing = await self._write(partial(self._match, entities=pending, by=by, nulls_count=nulls_count))
            # The new objects are normally inserted before any row is locked, which avoids deadlocks. With
            # relationships, however, a child may move between a new object and an existing one, and a single flush has
            # to see both sides of that move.
            is_linked = bool(new and existing) and not all(
                self._model.has_only_columns(vars(entity)) for entity in pending
            )
            if new:
                inserted = pending if is_linked else new
                if not await self._try_insert(insert, inserted, may_fail=attempts_left > 0):
                    continue
            if existing and not is_linked:
                await self._write(replace)
            if not deleted:
                return
            pending = deleted
        raise self._transaction.fail(await self._explain_missed_rows())

    async def _explain_missed_rows(self) -> MeshStorageError:
        """Return the error for rows that each search has found, but that were missing when the call locked them."""
        name = self._model.name
        if table := await self._write(lambda session: find_restricted_table(session, self._model)):
            return ConfigurationError(
                f"a row-level security policy on {table} lets this role read the {name}, but not update it; use a "
                "role or tenant that may update the row, or change the policy"
            )
        return ConflictError(
            f"a {name} was repeatedly deleted by another transaction during put; retry", retryable=True
        )

    def _match(
        self, session: AsyncJoinedSession, entities: list[M], by: Names, *, nulls_count: bool
    ) -> tuple[list[M], list[Found]]:
        """Return the new objects, and the others with their rows, which show all earlier changes of the session."""
        connection = self._transaction.connection
        session.flusher.flush_with(())
        while True:
            with session.no_autoflush:  # An autoflush would compare the JSON values of all objects.
                new, existing = match_rows(session, entities, by, nulls_count=nulls_count)
            # The session's objects for these rows may have in-place changes. If the flush writes any, search again.
            for pair in existing:
                self._use_held_key(*pair)
            known = (session.identity_map.get(get_row_key(*pair)) for pair in existing)
            writes_before = connection.session_writes
            session.flusher.flush_with([entity for entity in known if entity is not None])
            if connection.session_writes == writes_before:
                return new, existing

    async def _try_insert(
        self, insert: Callable[[AsyncJoinedSession], None], entities: list[M], *, may_fail: bool
    ) -> bool:
        """Call `insert`, and return False if another transaction has inserted one of the keys first."""
        try:
            if self._can_restart:
                await self._write(insert)
                return True
            async with savepoint(self._transaction, is_callers=False):
                with self._undoing_rejection(entities):
                    await self._write(insert)
        except AlreadyExistsError as error:
            if self._can_restart:
                raise _LostRaceError from error
            if not may_fail:
                raise
        else:
            return True
        if self._transaction.failure is None:
            return False
        raise self._transaction.failure

    def _replace(self, session: AsyncJoinedSession, found: list[Found], added: Sequence[M] = ()) -> list[M]:
        """Write the attributes that are set on objects to their rows, as `Session.merge` does."""
        entities = [entity for entity, _ in found]
        assigned = [attaching.list_assigned_collections(entity) for entity in entities]
        states = [instance_state(entity) for entity in entities]
        constructed = [state for state in states if not state.has_identity]
        assignments = list_assignments(found)
        for entity, row in found:
            check_class(entity, row)
            self._use_held_key(entity, row)
            values = find_changed_values(entity, row)
            preparer_of(model_of(entity.__class__)).check_for_session(entity, values)
            attaching.take_over(entity, row, values)
        self._refresh_known(session, entities)
        with session.no_autoflush:
            skip_stored_links(session, entities)
            for state in constructed:
                attaching.replace_single_children(session, state)
        joined = session.write([*entities, *added], assignments)[: len(entities)]
        # The collections of a constructed object replace the stored ones, so load those and remove the other members.
        wanted = {
            (instance_state(own), link): members
            for own, collections in zip(joined, assigned, strict=True)
            for link, members in collections
        }
        if wanted:
            session.outdated.reload_relationships(dict.fromkeys(wanted, WHOLE))
            for pair in wanted:
                record_filter(pair, WHOLE)
            attaching.remove_other_members(wanted)
            session.flusher.flush_with(())
        return joined

    def _use_held_key(self, entity: M, row: dict[str, Any]) -> None:
        """Give a row the key of an object if the session knows the row by that form, such as the text of a UUID."""
        model = self._model
        if not model.has_plain_key:
            key = preparer_of(model).find_key(entity)
            if self._session.session_rows.get_held(model, key) is not None:
                row.update(zip(model.keys, key, strict=True))

    def _refresh_known(self, session: AsyncJoinedSession, entities: list[M]) -> None:
        """Refresh the session's own objects for the rows of these, because they will receive the changes."""
        held = [session.session_rows.get_known(entity) for entity in entities]
        if known := [entity for entity in held if entity is not None]:
            session.flusher.flush_with(known)
            session.outdated.refresh_columns({instance_state(entity) for entity in known})

    @contextmanager
    def _undoing_rejection(self, entities: Sequence[Any]) -> Generator[None]:
        """Keep a later commit from storing the objects of a call that was rejected."""
        states = [instance_state(entity) for entity in entities]
        own = [state.obj() for state in states if state.persistent]
        scopes = self._transaction.objects.scopes
        scope = scopes.enter()
        try:
            for state in states:
                if state.session is not self._session:
                    scopes.admit(state)
                    attaching.unload_former_children(state)
            preparer_of(self._model).unset_omitted(entities)
            with naming_field(self._transaction, self._model, (entity.__dict__ for entity in entities)):
                yield
        except Exception:
            if not self._transaction.has_failed():  # Otherwise, the rollback restores them.
                scopes.undo(scope)
                for entity in own:
                    self._session.set_aside(entity)
            raise
        finally:
            scopes.keep(scope)  # This does nothing after `undo`.

    def _reject_new_keys(self, entities: Iterable[Any]) -> None:
        """Refuse stored objects whose key was changed. The caller wants a copy, not a new key for the row."""
        for entity in entities:
            state = instance_state(entity)
            if not state.has_identity:
                continue
            assigned = originals_of(state).keys() & self._model.keys
            moved = [name for name in assigned if state.attrs[name].history.deleted]
            if moved:
                field = f"{self._model.name}.{min(moved)}"
                raise InvalidInputError(
                    f"{field} was changed, but identifies the row. To copy the row, add a new {self._model.name}",
                    field=field,
                )


class _LostRaceError(Exception):
    """An INSERT of a direct `put` has found its key taken, perhaps since the search."""


@contextmanager
def _recording_omitted(entities: Sequence[Any]) -> Generator[None]:
    """Surround a write that fills in the columns which the caller has not set."""
    omitted: list[set[str]] = []
    for entity in entities:
        preparer = preparer_of(model_of(entity.__class__))
        preparer.unset_omitted([entity])
        omitted.append(preparer.list_omitted(entity))
    yield
    for entity, names in zip(entities, omitted, strict=True):
        record_omitted(instance_state(entity), names)


def _protect_documents(session: AsyncJoinedSession, entity: Any) -> None:
    """Give the listeners of an INSERT copies of the JSON values and arrays.

    If `put` loses a race, a rollback restores the attributes, but cannot undo `entity.log.append(item)`. The next
    attempt would store that item twice.
    """
    state = instance_state(entity)
    if has_insert_listener(state.mapper) or events_of(session).before_flush:
        copy_shared_documents(state, {id(value) for value in state.dict.values()})


def _flag_untracked_documents(entity: Any, row: dict[str, Any]) -> None:
    """Find the in-place changes of an object that has no fingerprints, such as one that another Session has read.

    Raises:
        ConflictError: A value differs from the row, and no version tells whether the row has changed instead.
    """
    model = model_of(entity.__class__)
    state = instance_state(entity)
    untracked = set(model.documents) - mutation_tracking.get_documents(state).keys() - originals_of(state).keys()
    values = {name: state.dict[name] for name in untracked if state.dict.get(name) is not None}
    for name in find_differences(model, values, row):
        if model.mapper.version_id_col is None:
            raise ConflictError(
                f"{model.name}.{name} differs from its row, and this library has not read the object, so it cannot "
                "tell which of the two has changed; read the object again, or call flag_modified to store this value"
            )
        flag_modified(entity, name)
