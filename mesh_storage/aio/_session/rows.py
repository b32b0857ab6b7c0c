"""Give a Session the rows that repositories have read or written with their own SQL."""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import attach_loaded, autobegin, expunge_alone, originals_of
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.session.reloading import OutdatedObjects, list_unchanged_columns
from mesh_storage._mapping.session.stored_values import StoredValues
from mesh_storage._mapping.session.tracker import SessionTracker
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage.aio._postgres.transaction import AsyncTransaction

_State = InstanceState[Any]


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

    def join_loaded(self, model: ModelInfo[Any], entities: Iterable[Any], *, is_refresh: bool = False) -> list[Any]:
        """Return the session's object for each of these, which were just built from their rows.

        As in a query, a known object keeps its values unless they are expired or outdated, or `is_refresh` is true.
        """
        autobegin(self._session)
        built = [*entities]  # The states refer to them only weakly.
        joined = built.copy()
        new = {state.key: state for state in map(instance_state, joined)}
        if len(new) < len(joined) or not new.keys().isdisjoint(self._session.identity_map.keys()):
            for number, entity in enumerate(built):
                key: Any = instance_state(entity).key
                if (known := self._session.identity_map.get(key)) is None:
                    joined[number] = new[key].obj()
                else:
                    self._copy_row(entity, known, is_refresh=is_refresh)
                    joined[number] = known
                    new.pop(key, None)
        attach_loaded(self._session, new)
        for state in new.values():
            self.note_loaded(state)
            if (
                model.mapper in self._tracker.plain_mappers
                and not model.counts_versions
                and not self._transaction.savepoints.depth
            ):
                break  # There is nothing to note about the others.
        return joined

    def get_known(self, entity: Any) -> Any:
        """Return the session's object for the row of a stored object, or None."""
        return self._session.identity_map.get(cast("Any", instance_state(entity).key))

    def _copy_row(self, entity: Any, known: Any, *, is_refresh: bool) -> None:
        state = instance_state(known)
        values = instance_state(entity).dict
        names = values.keys() - state.dict.keys() - originals_of(state).keys()
        if is_refresh := is_refresh or state in self._outdated.columns:
            names |= list_unchanged_columns(state) & values.keys()
            self._outdated.note_read([state])
        for name in names:
            set_committed_value(known, name, values[name])
        if names:
            self.note_stored(known, names)

    def adopt(self, model: ModelInfo[Any], entities: Sequence[Any]) -> None:
        """Attach objects that were just inserted. They replace the objects of deleted rows with the same keys."""
        for entity in entities if self._session.identity_map else ():
            if (former := self.get_known(entity)) is not None:
                expunge_alone(self._session, former)
        self.join_loaded(model, entities)

    @contextmanager
    def collecting_loaded(self) -> Generator[set[_State]]:
        """Collect the objects that the queries of the block add to the session."""
        outer, self._loaded = self._loaded, set()  # A listener may call a repository.
        try:
            yield self._loaded
        finally:
            self._loaded = outer

    def read_again(self, statement: Statement, parameters: Parameters, rows: Sequence[Row]) -> None:
        """Refresh the session's objects whose rows a repository has written. A rollback undoes the refresh."""
        if not self._session.autoflush or not statement.written:
            return
        self._read_again(self._tracker.written(statement, parameters, rows))

    def read_keys_again(self, keys: Iterable[Any]) -> None:
        """Refresh the objects with these identity keys, whose rows a bulk update has written."""
        if not self._outdated.is_flushing:
            stored: Any = self._session.identity_map
            self._read_again([entity for entity in map(stored.get, keys) if entity is not None])

    def _read_again(self, written: list[Any]) -> None:
        if written:
            self._stored.note_written(written)
            self._tracker.read_again(written)
            self._outdated.note_read([*map(instance_state, written)])
        for entity in written if self._session.in_nested_transaction() else ():
            if entity not in self._session:
                self._transaction.objects.scopes.on_rollback(partial(self._session.add, entity))

    def note_stored(self, entity: Any, reloaded: Collection[str] | None = None) -> None:
        """Record an object's current state, or the `reloaded` attributes, as the state stored in the database."""
        self._tracker.note(entity, reloaded)
        if reloaded is not None:
            self.confirm_version(instance_state(entity))

    def confirm_version(self, state: _State) -> None:
        if state.mapper.version_id_generator:
            self._stored.note_version(state, is_committed=not self._transaction.connection.has_written)

    def note_loaded(self, state: InstanceState[Any]) -> None:
        """Record an object that a query has added to the session."""
        if state.mapper not in self._tracker.plain_mappers:
            self._tracker.note(state.obj())
        if self._loaded is not None:
            self._loaded.add(state)
        if self._outdated.read_in_savepoint is not None:
            self._outdated.read_in_savepoint.add(state)
        self.confirm_version(state)
