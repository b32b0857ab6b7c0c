"""Give a Session the rows that repositories have read or written with their own SQL."""

from collections.abc import Collection, Generator, Hashable, Iterable, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from sqlalchemy.orm import NO_VALUE, InstanceState, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import attach_loaded, autobegin, expunge_alone, originals_of
from mesh_storage._adapters.sqlalchemy.flush import mark_flushed, mark_inserted
from mesh_storage._mapping.allowlist import READS
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.mutation_tracking import changed_since_read, keep_equal_documents
from mesh_storage._mapping.precompiled_writes.put_queries import bind_search, index_by_position
from mesh_storage._mapping.session import bulk
from mesh_storage._mapping.session.conflicts import lock_rows
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.refreshing import list_unchanged_columns
from mesh_storage._mapping.session.stale_versions import StaleVersions, get_version, name_version
from mesh_storage._mapping.session.stored_values import StoredValues
from mesh_storage._mapping.session.tracker import SessionTracker
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage.aio._concurrency.primitives import call_back
from mesh_storage.aio._postgres.fast_path import may_bypass_session
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.models.inspection import LABELS

type _State = InstanceState[Any]


class AsyncSessionRows:
    """Keeps the objects of one Session in step with the rows that its transaction reads and writes."""

    def __init__(
        self,
        session: Session,
        transaction: AsyncTransaction,
        tracker: SessionTracker,
        outdated: OutdatedObjects,
        stored: StoredValues,
    ) -> None:
        self._session = session
        self._transaction = transaction
        self._tracker = tracker
        self._outdated = outdated
        self._stored = stored
        self._loaded: set[_State] | None = None
        """Inside `collecting_loaded`, the objects that have joined the session so far."""

    def join_loaded(self, model: ModelInfo[Any], entities: Iterable[Any], *, is_refresh: bool = False) -> list[Any]:
        """Return the session's object for each of these, which were just built from their rows.

        As in a query, a known object keeps its values unless they are expired or outdated, or `is_refresh` is true.
        """
        autobegin(self._session)
        built = list(entities)  # The states refer to them only weakly.
        joined = built.copy()
        states = [instance_state(entity) for entity in built]
        new = {state.key: state for state in states}
        # Usually, all objects are new. The loop is needed only if a row is repeated, or the session already has it.
        if len(new) < len(joined) or not new.keys().isdisjoint(self._session.identity_map.keys()):
            for number, entity in enumerate(built):
                key: Any = instance_state(entity).key
                known = self._session.identity_map.get(key)
                if known is None:
                    joined[number] = new[key].obj()
                else:
                    self._copy_row(entity, known, is_refresh=is_refresh)
                    joined[number] = known
                    new.pop(key, None)
        attach_loaded(self._session, new)
        self._tracker.track_built(model.mapper, new.values())
        for collected in (self._loaded, self._outdated.read_in_savepoint):
            if collected is not None:
                collected.update(new.values())
        if model.counts_versions:
            for state in new.values():
                self.confirm_version(state)
        return joined

    def search(self, model: ModelInfo[Any], keys: Mapping[str, Sequence[Any]], *, lock: bool) -> list[Any] | None:
        """Return the row or None for each key, given the values of each attribute, unless the Session has to read."""
        if model.computed or not may_bypass_session(self._transaction, model, READS):
            return None
        sent = [model.values[name].send_many(list(values)) for name, values in keys.items()]
        rows = call_back(self._transaction.fetch_all(*bind_search(model, tuple(keys), sent, locks=lock)))
        stored = index_by_position(model, rows)
        return [stored.get(position) for position in range(len(sent[0]))]

    def get_known(self, entity: Any) -> Any:
        """Return the session's object for the row of a stored object, or None."""
        return self._session.identity_map.get(cast("Any", instance_state(entity).key))

    def get_held(self, model: ModelInfo[Any], key: Sequence[Any]) -> Any:
        """Return the session's object that has its primary key in exactly this form, or None."""
        if not all(isinstance(part, Hashable) for part in key):
            return None
        return self._session.identity_map.get(model.mapper.identity_key_from_primary_key(tuple(key)))

    def prefer_held(self, model: ModelInfo[Any], key: Sequence[Any], found: Any, *, is_refresh: bool) -> Any:
        """Return the session's object for a key, instead of the second object that a query has built for its row.

        After `add(Job(id=text))`, the session knows the job by that text, whereas the query returns a `UUID`.
        """
        held = self.get_held(model, key)
        if held is None or found is None or held is found:
            return found
        self._copy_row(found, held, is_refresh=is_refresh)
        return held

    def _copy_row(self, entity: Any, known: Any, *, is_refresh: bool) -> None:
        """Give the session's object `known` the values of `entity`, which was just built from the same row."""
        state = instance_state(known)
        values = instance_state(entity).dict
        # Every query fills in the expired columns. A refresh also replaces all that have no pending change.
        names = values.keys() - state.dict.keys() - originals_of(state).keys()
        is_refresh = is_refresh or state in self._outdated.columns
        if is_refresh:
            names |= list_unchanged_columns(state) & values.keys()
        if LABELS in state.dict and state.dict[LABELS] == values.get(LABELS):  # The caller may hold this dict.
            names.discard(LABELS)
        if names:
            with self._outdated.comparing_versions([state]):
                for name in names:
                    set_committed_value(known, name, values[name])
            self.mark_stored(known, names)
        if is_refresh:
            self._outdated.mark_current([state])

    def adopt(self, model: ModelInfo[Any], entities: Sequence[Any], *, inserted: Collection[_State]) -> None:
        """Attach objects that were just written. They replace the objects of deleted rows with the same keys."""
        if self._session.identity_map:
            for entity in entities:
                if (former := self.get_known(entity)) is not None:
                    expunge_alone(self._session, former)
        self.join_loaded(model, entities)
        self._tracker.detect_inexact_keys(model, (instance_state(entity) for entity in entities))
        mark_inserted(self._session, inserted)
        # An inserted object shows no other write, so the rollback of a later savepoint need not expire it.
        if self._outdated.read_in_savepoint is not None:
            self._outdated.read_in_savepoint.difference_update(inserted)

    def remember_replaced(self, former: Mapping[_State, dict[str, Any]]) -> None:
        """Record the values that the rows of these objects had before a `put`. A rollback restores them."""
        self._stored.remember_former_rows(former)
        self._outdated.columns.update(former)  # A trigger may have stored other values than the objects show.

    def refresh_from(self, model: ModelInfo[Any], entity: Any, row: Row) -> None:
        """Refresh an object of the session from its row, whose values `model.read` has converted."""
        state = instance_state(entity)
        # Building an object takes time, so skip it if the row is as shown. That needs the types too, because 1 equals
        # True.
        values = state.dict
        shown = [values.get(name, NO_VALUE) for name in model.columns]
        is_equal = model.has_comparable_rows and row == tuple(shown)
        if is_equal and [type(value) for value in row] == [type(value) for value in shown]:
            self._outdated.mark_current([state])
        else:
            (current,) = model.build([row])
            self._copy_row(current, entity, is_refresh=True)

    def mark_deleted(self, model: ModelInfo[Any], entity: Any, rows: Sequence[Row]) -> None:
        """Mark an object as deleted after a repository's DELETE, and let it show the row that was read just before."""
        state = instance_state(entity)
        if rows:
            self.refresh_from(model, entity, rows[0])
        self._outdated.mark_current([state])
        self._stored.mark_deleted(state)
        mark_flushed(self._session, new=(), edited=[], deleted=[state])

    @contextmanager
    def collecting_loaded(self) -> Generator[set[_State]]:
        """Collect the objects that the queries of the block add to the session."""
        outer = self._loaded  # A listener may call a repository, whose read then runs inside this one.
        self._loaded = set()
        try:
            yield self._loaded
        finally:
            self._loaded = outer

    def list_versioned(self, statement: Statement, parameters: Parameters) -> list[Any]:
        """Return the objects with a version whose rows a repository statement may update."""
        if not statement.changes_versions or all(command == "DELETE FROM" for command, _ in statement.modifications):
            return []
        concerned = self._tracker.list_concerned(statement, parameters)
        return [entity for entity in concerned if get_version(instance_state(entity)) is not NO_VALUE]

    def lock_versions(self, entities: list[Any]) -> StaleVersions:
        """Lock the rows of these objects before a write, and return the versions that are stale by then."""
        rows = lock_rows(self._session, [instance_state(entity) for entity in entities])
        return self.compare_versions({state: row[name_version(state) or ""] for state, row in rows.items() if row})

    def lock_matching(self, model: ModelInfo[Any], criteria: Sequence[Any]) -> StaleVersions:
        """Like `lock_versions`, for a bulk update. It needs no statement unless the session has such an object."""
        if model.mapper.version_id_col is None or not model.can_lock or not self._tracker.has_loaded(model.mapper):
            return StaleVersions()
        states = [instance_state(entity) for entity in self._session.identity_map.values()]
        held = [state for state in states if state.mapper.common_parent(model.mapper)]
        if not held:
            return StaleVersions()
        stored = bulk.lock_versions(self._session, model, criteria)
        return self.compare_versions({state: stored[state.key] for state in held if state.key in stored})

    def compare_versions(self, stored: Mapping[_State, Any]) -> StaleVersions:
        """Return the versions of those objects that differ from the `stored` versions of their rows."""
        stale = StaleVersions()
        for state, version in stored.items():
            stale.compare(state, version, is_outdated=state in self._outdated.columns)
        return stale

    def refresh_written(
        self, statement: Statement, parameters: Parameters, rows: Sequence[Row], stale: StaleVersions | None
    ) -> None:
        """Refresh the session's objects whose rows a repository has written. A rollback undoes the refresh."""
        if statement.written:
            written = self._tracker.list_written(statement, parameters, rows)
            self._refresh_after_write(written, stale or StaleVersions())

    def refresh_written_keys(self, keys: Iterable[Any], stale: StaleVersions) -> None:
        """Refresh the objects with these identity keys, whose rows a bulk update has written."""
        stored: Any = self._session.identity_map
        held = [stored.get(key) for key in keys]
        self._refresh_after_write([entity for entity in held if entity is not None], stale)

    def _refresh_after_write(self, written: list[Any], stale: StaleVersions) -> None:
        # A flush listener has called the repository. A refresh would erase the changes that the flush is writing.
        if self._outdated.is_flushing:
            return
        # Without autoflush, an object may still have a pending change. It keeps that change and its old version, and so
        # conflicts when it is flushed.
        if not self._session.autoflush:
            written = [entity for entity in written if not _has_changes(entity) and entity not in self._session.deleted]
        if not written:
            return
        self._stored.remember_before_write(written)
        with self._outdated.keeping_versions(stale):
            self._tracker.refresh_or_expunge(written)
            self._outdated.mark_current([instance_state(entity) for entity in written])
        # The refresh has expunged the objects of deleted rows. If the savepoint fails, those rows exist again.
        if self._session.in_nested_transaction():
            for entity in written:
                if entity not in self._session:
                    self._transaction.objects.scopes.on_rollback(partial(self._session.add, entity))

    def mark_stored(self, entity: Any, refreshed: Collection[str] | None = None) -> None:
        """Record an object's current values, or only those of the `refreshed` attributes, as the stored ones."""
        if refreshed is not None:
            keep_equal_documents(instance_state(entity), refreshed)
        self._tracker.track(entity, refreshed)
        if refreshed is not None:
            self.confirm_version(instance_state(entity))

    def confirm_version(self, state: _State) -> None:
        """Record the version that was just read, which may be uncommitted if this transaction has written."""
        if state.manager.mapper.version_id_col is not None:
            self._stored.confirm_version(state, is_committed=not self._transaction.connection.has_written)

    def track_loaded(self, state: InstanceState[Any]) -> None:
        """Record an object that a query has added to the session."""
        mapper = state.manager.mapper  # The first use of `state.mapper` takes several times as long.
        if mapper not in self._tracker.plain_mappers:
            self._tracker.track(state.obj())
        if self._loaded is not None:
            self._loaded.add(state)
        if self._outdated.read_in_savepoint is not None:
            self._outdated.read_in_savepoint.add(state)
        if mapper.version_id_col is not None:
            self.confirm_version(state)


def _has_changes(entity: Any) -> bool:
    state = instance_state(entity)
    return bool(state.modified or changed_since_read(state))
