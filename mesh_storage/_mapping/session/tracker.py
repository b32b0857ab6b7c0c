"""Track what SQLAlchemy misses in a session: in-place JSON changes, and the rows that repositories write."""

from __future__ import annotations

import gc
import sys
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import date, datetime
from decimal import Decimal
from functools import cache, cached_property
from typing import Any
from uuid import UUID
from weakref import WeakSet

from sqlalchemy import Column, ColumnClause, TextClause, event
from sqlalchemy.orm import InstanceState, LoaderCriteriaOption, Mapper, ORMExecuteState, Session
from sqlalchemy.orm.attributes import flag_modified, instance_state
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import expunge_alone, options_of, originals_of, populates_existing
from mesh_storage._mapping.column_codecs import stored_type
from mesh_storage._mapping.mutation_tracking import differs, get_documents, is_mutable_type, record_documents
from mesh_storage._mapping.session.reloading import list_current_columns, note_refresh, reload_columns
from mesh_storage._mapping.session.shared_values import SharedValues
from mesh_storage._postgres import jsonb
from mesh_storage._postgres.statement import IDENTITIES, Identity, Parameters, Row, Statement
from mesh_storage.models.inspection import is_labels
from mesh_storage.models.labels import copy_assigned_labels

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
        self._sharing = SharedValues()
        self._compares_all = True
        self._next_query: ORMExecuteState | None = None
        self._volatile_columns: set[str] = set()
        """The names of the columns that may change when an in-place JSON change is flushed."""

    @cached_property
    def _tracked(self) -> WeakSet[InstanceState[Any]]:
        """The states of the objects that have such a value. The objects themselves may be unhashable."""
        return WeakSet()

    @cached_property
    def _silent(self) -> WeakSet[InstanceState[Any]]:
        """Those of the objects that have a value which does not report its changes to SQLAlchemy."""
        return WeakSet()

    def note(self, entity: object, reloaded: Collection[str] | None = None) -> None:
        """Record an object's current JSON values, or only the `reloaded` ones, which must match the stored values."""
        state = instance_state(entity)
        self._mappers.add(state.mapper)
        names = _follow_mutable_attributes(state.mapper)
        if not names:
            self.plain_mappers.add(state.mapper)
            return
        documents = record_documents(state, names if reloaded is None else filter(reloaded.__contains__, names))
        if documents:
            self._tracked.add(state)
            self.has_documents = True
            self._volatile_columns |= _volatile_columns(state.mapper)
            for value, form in documents.values():
                self._sharing.add(value, form)
                if not _reports_changes(value):
                    self._silent.add(state)
            self._kept.append(entity)
            if len(self._kept) > self._sweep_threshold:
                self.sweep(collects=len(self._kept) > _COLLECTION_THRESHOLD)

    def note_attached(self, entity: object) -> None:
        """Record an object from outside. The values that it has changed keep the fingerprints of their last read."""
        state = instance_state(entity)
        self.note(entity, state.dict.keys() - originals_of(state).keys())

    def note_written(self, entity: object) -> None:
        """Record an object that a flush has written, and untie its values from those that the caller may reuse."""
        state = instance_state(entity)
        for name in _follow_mutable_attributes(state.mapper):
            if state.dict.get(name) is not None:
                self._sharing.untie(state, name)
        copy_assigned_labels(entity)
        self.note(entity)

    def sweep(self, *, collects: bool = False) -> list[tuple[object, str]]:
        """Return all in-place changes, and release unchanged objects that are no longer referenced elsewhere."""
        if not self.has_documents:
            return []
        changed = list(self.changed_in_place(self._kept))
        self._kept.clear()
        if collects:
            gc.collect()
        self._kept += _list_objects(self._tracked)
        self._sharing.keep_only(map(instance_state, self._kept))
        self._sweep_threshold = max(_MIN_SWEEP_THRESHOLD, 2 * len(self._kept))
        return changed

    def changed_in_place(self, entities: Iterable[object] | None = None) -> Iterator[tuple[object, str]]:
        """Yield (object, attribute name) for each JSON value mutated in place. By default, check silent ones."""
        if not self.has_documents:
            return
        for entity in _list_objects(self._silent) if entities is None else entities:
            values = vars(entity)
            state = instance_state(entity)
            if state not in self._tracked:
                continue
            for name, (value, stored) in get_documents(state).items():
                # Also check attributes that have been reassigned. If a value is modified in place and an equal value is
                # then assigned, SQLAlchemy sees no change.
                if name not in values or (values[name] is not value and name not in originals_of(state)):
                    continue
                if differs(value, stored, state.mapper.columns[name].type) or _has_other_types(values[name], value):
                    yield entity, name

    def changed_ahead_of(self, statement: Statement, parameters: Parameters) -> list[tuple[object, str]]:
        """Return the in-place JSON changes of objects whose rows a repository statement may read or write."""
        is_needed = self.has_documents and self._silent
        return [*self.changed_in_place(self.concerned(statement, parameters))] if is_needed else []

    def expect_query(self, query: ORMExecuteState) -> None:
        """Record the ORM statement that is about to be executed, and will trigger the next autoflush."""
        self._next_query = query

    def wrap_autoflush(self) -> AbstractContextManager[None]:
        """Check JSON values for in-place changes only if the next query may depend on them."""
        query, self._next_query = self._next_query, None
        if not self.has_documents:
            return nullcontext()
        return self.flushing_only(self.changed_ahead_of_query(query) if query and self._session.autoflush else ())

    @contextmanager
    def flushing_only(self, changed_json: Iterable[tuple[object, str]]) -> Generator[None]:
        """During this block, flush only the given in-place JSON changes instead of checking every object."""
        flag_all(changed_json)
        compared_all, self._compares_all = self._compares_all, False
        try:
            yield
        finally:
            self._compares_all = compared_all

    def flag_ahead_of_flush(self) -> None:
        """Flag the in-place changes. A flush marks the values of dirty objects as saved, so those always count."""
        flag_all(self.changed_in_place(self._session.dirty))
        if self._compares_all:
            flag_all(self.changed_in_place())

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

    def has_loaded(self, mapper: Mapper[Any]) -> bool:
        """Return whether the session may have an object of this model, or of its base classes or subclasses."""
        return any(map(mapper.common_parent, self._mappers))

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


def flag_all(changes: Iterable[tuple[object, str]]) -> None:
    for entity, name in changes:
        flag_modified(entity, name)
