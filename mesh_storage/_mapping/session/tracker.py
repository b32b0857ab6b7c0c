"""Track what SQLAlchemy misses in a session: in-place JSON changes, rows that repositories write, and old values."""

from __future__ import annotations

import gc
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date, datetime
from decimal import Decimal
from functools import cache, cached_property
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Column, ColumnClause, TextClause, event
from sqlalchemy.orm import InstanceState, LoaderCallableStatus, LoaderCriteriaOption, Mapper, ORMExecuteState, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import expunge_alone, options_of, originals_of, populates_existing
from mesh_storage._mapping.column_codecs import stored_type
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.mutation_tracking import differs, fingerprint, is_mutable_type, record_fingerprints
from mesh_storage._mapping.related_objects import list_loadable, list_related
from mesh_storage._mapping.session.reloading import list_current_columns, note_refresh, reload_columns
from mesh_storage._mapping.write_values import preparer_of
from mesh_storage._postgres import jsonb
from mesh_storage._postgres.statement import IDENTITIES, Identity, Parameters, Row, Statement
from mesh_storage.models.inspection import is_labels

_MIN_SWEEP_THRESHOLD = 1000
"""The minimum number of objects with JSON columns that are tracked before a cleanup runs.

The cleanup releases objects that are unchanged and no longer referenced by the application.
"""
_COLLECTION_THRESHOLD = 10_000
"""The number of tracked objects from which a cleanup runs the garbage collector.

Objects in a reference cycle, such as a parent and its children, would otherwise look referenced forever.
"""
_SCALARS = {str, int, float, bool, bytes, type(None), Decimal, UUID, date, datetime}
_State = InstanceState[Any]


class SessionTracker:
    """Tracks the persistent objects of one session."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.has_documents = False
        """Whether any object with a value that can be changed in place has been noted."""
        self._mappers: set[Mapper[Any]] = set()
        self.plain_mappers: set[Mapper[Any]] = set()
        """Those of the mappers whose objects have no values to track."""
        self._kept: list[object] = []
        """Strong references to the tracked objects.

        SQLAlchemy holds only a weak reference to an object that it considers unchanged, even if its JSON was changed in
        place.
        """
        self._sweep_threshold = _MIN_SWEEP_THRESHOLD
        self._volatile_columns: set[str] = set()
        """The names of the columns that may change when an in-place JSON change is flushed."""

    @cached_property
    def _documents(self) -> WeakKeyDictionary[InstanceState[Any], dict[str, tuple[Any, bytes]]]:
        """The last stored JSON values of each object, by its state, because a dataclass may be unhashable."""
        return WeakKeyDictionary()

    @cached_property
    def _silent(self) -> WeakSet[InstanceState[Any]]:
        """Those of the objects that have a value which does not report its changes to SQLAlchemy."""
        return WeakSet()

    def note(self, entity: object, reloaded: Collection[str] | None = None) -> None:
        """Record an object's current JSON values, or only the `reloaded` ones, which must match the stored values."""
        values = vars(entity)
        state = instance_state(entity)
        self._mappers.add(state.mapper)
        names = _follow_mutable_attributes(state.mapper)
        if not names:
            self.plain_mappers.add(state.mapper)
            return
        documents = {} if reloaded is None else self._documents.get(state, {})
        for name in names:
            if values.get(name) is not None and (reloaded is None or name in reloaded):
                documents[name] = values[name], fingerprint(values[name])
        if documents:
            self._documents[state] = documents
            self.has_documents = True
            # Record the fingerprints for repositories too, because the object may later be passed to a repository.
            record_fingerprints(entity, {name: form for name, (_, form) in documents.items()})
            self._volatile_columns |= _volatile_columns(state.mapper)
            if not all(_reports_changes(value) for value, _ in documents.values()):
                self._silent.add(state)
            self._kept.append(entity)
            if len(self._kept) > self._sweep_threshold:
                self.sweep(collects=len(self._kept) > _COLLECTION_THRESHOLD)

    def sweep(self, *, collects: bool = False) -> list[tuple[object, str]]:
        """Return all in-place changes, and release unchanged objects that are no longer referenced elsewhere."""
        if not self.has_documents:
            return []
        changed = list(self.changed_in_place(self._kept))
        self._kept.clear()
        if collects:
            gc.collect()
        self._kept += _list_objects(self._documents)
        self._sweep_threshold = max(_MIN_SWEEP_THRESHOLD, 2 * len(self._kept))
        return changed

    def changed_in_place(self, entities: Iterable[object] | None = None) -> Iterator[tuple[object, str]]:
        """Yield (object, attribute name) for each JSON value mutated in place. By default, check silent ones."""
        if not self.has_documents:
            return
        for entity in _list_objects(self._silent) if entities is None else entities:
            values = vars(entity)
            for name, (value, stored) in self._documents.get(instance_state(entity), {}).items():
                # Also check attributes that have been reassigned. If a value is modified in place and an equal value is
                # then assigned, SQLAlchemy sees no change.
                is_current = values.get(name) is value or name in originals_of(instance_state(entity))
                if is_current and name in values and (differs(value, stored) or _has_other_types(values[name], value)):
                    yield entity, name

    def changed_ahead_of(self, statement: Statement, parameters: Parameters) -> list[tuple[object, str]]:
        """Return the in-place JSON changes of objects whose rows a repository statement may read or write."""
        is_needed = self.has_documents and self._silent
        return [*self.changed_in_place(self.concerned(statement, parameters))] if is_needed else []

    def changed_ahead_of_query(self, query: ORMExecuteState) -> list[tuple[object, str]]:
        """Return the in-place JSON changes that a session query may depend on.

        Checking all objects before every query would make a loop of single-row reads take quadratic time.
        """
        return [*self.changed_in_place()] if self._silent and _may_read(query, self._volatile_columns) else []

    def written(self, statement: Statement, parameters: Parameters, rows: Sequence[Row]) -> list[Any]:
        """Return the session's objects whose rows a repository statement may have written.

        `rows` is the result of the statement.
        """
        if not self._session.identity_map:
            return []
        if statement.returned_identities is None:
            return self.concerned(statement, parameters)
        return self._with_identities(statement, statement.returned_identities(rows))

    def concerned(self, statement: Statement, parameters: Parameters) -> list[Any]:
        """Return the objects whose rows a repository statement may read or write."""
        identities = _identities(parameters)
        if identities is not None:
            return self._with_identities(statement, identities)
        classes = self._identity_classes(statement)
        may_write = statement.may_write
        stored = self._session.identity_map.keys()
        keys = (key for model, key, _ in stored if model in classes and (not may_write or may_write(parameters, key)))
        return self._with_identities(statement, list(keys))

    def _with_identities(self, statement: Statement, identities: Sequence[Identity]) -> list[Any]:
        classes = self._identity_classes(statement) if identities else ()
        stored: Any = self._session.identity_map
        entities = (stored.get((model, identity, None)) for model in classes for identity in identities)
        return [entity for entity in entities if entity is not None]

    def _identity_classes(self, statement: Statement) -> set[type]:
        """Return the classes under which the session's identity map stores objects from a statement's tables."""
        mappers = (known for known in self._mappers if any(table.name in statement.tables for table in known.tables))
        return {model for model, _, _ in (mapper.identity_key_from_primary_key(()) for mapper in mappers)}

    def read_again(self, entities: Collection[Any]) -> None:
        """Reload the objects' columns, and expunge objects whose rows have been deleted."""
        for deleted in reload_columns(self._session, entities, list_current_columns):
            expunge_alone(self._session, deleted)


def _has_other_types(assigned: Any, stored: Any) -> bool:
    """Return whether an assigned JSON value is equal only in Python, where True equals 1."""
    is_equal = assigned is not stored and isinstance(assigned, (dict, list, int, float)) and assigned == stored
    return is_equal and not jsonb.same(assigned, stored)


def _list_objects(states: Iterable[InstanceState[Any]]) -> list[object]:
    return [entity for state in list(states) if (entity := state.obj()) is not None]


def _reports_changes(value: Any) -> bool:
    """Return whether a value is a `MutableDict` or a `MutableList` without nested containers."""
    mutable = sys.modules.get("sqlalchemy.ext.mutable")  # Importing it would add a listener to all mappers.
    if mutable is None or not isinstance(value, (mutable.MutableDict, mutable.MutableList)):
        return False
    return _SCALARS.issuperset(map(type, value.values() if hasattr(value, "values") else value))


@cache
def _follow_mutable_attributes(mapper: Mapper[Any]) -> tuple[str, ...]:
    """Return the attributes that can be changed in place, and listen for their reloading, which replaces the values."""
    names = tuple(
        attribute.key
        for attribute in mapper.column_attrs
        if isinstance(column := attribute.columns[0], Column)
        and is_mutable_type(stored_type(column.type))
        and not is_labels(column)
    )
    if names:
        event.listen(mapper, "refresh", note_refresh, raw=True)
    return names


@cache
def _volatile_columns(mapper: Mapper[Any]) -> frozenset[str]:
    """Return the names of a model's JSON columns and of the columns that change on every update."""
    return frozenset(
        column.name
        for column in mapper.columns
        if isinstance(column, Column)
        and (
            is_mutable_type(stored_type(column.type))
            or column.onupdate
            or column.server_onupdate
            or column is mapper.version_id_col
        )
    )


def _may_read(query: ORMExecuteState, columns: Collection[str]) -> bool:
    """Return whether the result of a query may depend on any of the named columns.

    Merely loading an object does not count, because a query does not overwrite the attributes of an object that is
    already in the session.
    """
    statement: Any = query.statement
    if not (query.is_select and query.is_orm_statement):
        return True
    if query.execution_options.get("populate_existing") or populates_existing(query):
        return True
    if any(isinstance(option, LoaderCriteriaOption) for option in options_of(statement)):
        return True
    computed = (column for mapper in query.all_mappers for column in mapper.columns if not isinstance(column, Column))
    return any(_mentions(element, columns) for part in (statement, *computed) for element in visitors.iterate(part))


def _mentions(element: object, columns: Collection[str]) -> bool:
    if isinstance(element, ColumnClause):
        return element.name not in ("*", "1") if element.is_literal else element.name in columns
    return isinstance(element, TextClause)


def _identities(parameters: Parameters) -> Sequence[Identity] | None:
    """Return the primary keys of the rows that a repository statement affects, or None if the rows are unknown."""
    if IDENTITIES in parameters:
        identities: Sequence[Identity] | None = parameters[IDENTITIES]
        return identities
    # The primary key is in the `id` parameter if there is one, and otherwise in `key`. When a statement has both
    # parameters, `key` is a delivery's ordering key.
    keys = parameters.get("id", parameters.get("key"))
    if keys is None or "limit" in parameters:
        return None
    return [(keys,)] if isinstance(keys, (str, int)) else [(key,) for key in keys]


class StoredValues:
    """The values that objects had before a transaction changed them. They stay readable after its rollback."""

    def __init__(self) -> None:
        self._confirmed = WeakKeyDictionary[_State, object]()
        """The version counters that cannot come from an uncommitted write."""
        self._before_write = WeakKeyDictionary[_State, dict[str, Any]]()
        self._before_rollback = WeakKeyDictionary[_State, dict[str, Any]]()
        self._has_flushed = False

    def note_written(self, entities: Iterable[Any]) -> None:
        """Remember the stored values of objects that are about to be written or refreshed."""
        self._has_flushed = True
        for state in map(instance_state, entities):
            values = {**state.dict, **originals_of(state)}
            stored = {name: values[name] for name in values.keys() & state.mapper.column_attrs.keys()}
            self._before_write[state] = stored | self._before_write.get(state, {})

    def is_written(self, entity: Any) -> bool:
        return instance_state(entity) in self._before_write

    def save(self, entities: Collection[Any], *, is_final: bool = True) -> None:
        """Keep the values that objects had when they were read, before a rollback expires them.

        After a flush, the former contents of a relationship are no longer known, so it stays unloaded.
        """
        self.void_unconfirmed_versions(entities if is_final else ())
        for state in map(instance_state, entities):
            attributes = state.dict
            values = {name: attributes[name] for name in attributes.keys() & state.mapper.column_attrs.keys()}
            for link in () if self._has_flushed else list_loadable(state.mapper):
                if link.key in attributes:
                    values[link.key] = list_related(attributes, link) if link.uselist else attributes[link.key]
            values |= {name: value for name, value in originals_of(state).items() if name in values}
            values |= self._before_write.pop(state, {})
            known = {name: value for name, value in values.items() if not isinstance(value, LoaderCallableStatus)}
            self._before_rollback.setdefault(state, {}).update(known)

    def restore(self) -> None:
        """Make the objects that a rollback has expired readable again. Call this after detaching them."""
        saved = [(state.obj(), state, values) for state, values in [*self._before_rollback.items()]]
        for is_relationship in (False, True):  # A dict or a set reads the columns of its members.
            for entity, state, values in saved:
                if entity is not None and state.detached:
                    for name in values.keys() - state.dict.keys():
                        if (name in state.mapper.relationships) is is_relationship:
                            set_committed_value(entity, name, values[name])
        self._before_rollback.clear()

    def note_version(self, state: _State, *, is_committed: bool) -> None:
        if (name := _name_counter(state)) and (is_committed or state not in self._confirmed):
            self._confirmed[state] = state.dict.get(name) if is_committed else None

    def list_detached(self) -> list[Any]:
        """Return the objects that have left the session with a version that a rollback may undo."""
        return [
            state.obj()
            for state in {*self._confirmed, *self._before_write}
            if state.detached and state.obj() is not None
        ]

    def void_unconfirmed_versions(self, entities: Iterable[Any]) -> None:
        """Give version 0 to the objects whose version is being rolled back, because another writer may get it next."""
        for state in map(instance_state, entities):
            if (name := _name_counter(state)) and name in state.dict:
                stored = self._before_write.get(state, {})
                if stored.get(name, originals_of(state).get(name, state.dict[name])) != self._confirmed.get(state):
                    set_committed_value(state.obj(), name, 0)
                    stored.pop(name, None)


def _name_counter(state: _State) -> str | None:
    if state.mapper.version_id_col is None or not (model := model_of(state.class_)).counts_versions:
        return None
    return preparer_of(model).columns.version
