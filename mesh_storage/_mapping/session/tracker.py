"""Track what SQLAlchemy misses in a session: in-place JSON changes, and the rows that repositories write.

A *document* is a column value that can be changed in place: JSON, an array or an hstore. `node.data["key"] = 1`
triggers no event, so the tracker compares each document with the fingerprint of its last read or write (see
`mutation_tracking.py`). It then *flags* the changed attribute with `flag_modified`, and the flush writes it.

A commit and an explicit `flush()` compare all documents. An autoflush compares only those on which its query may
depend, because a loop of single-row reads would otherwise take quadratic time.
"""

import gc
import sys
from collections import defaultdict
from collections.abc import Collection, Container, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import date, datetime
from decimal import Decimal
from functools import cache, partial
from typing import Any
from uuid import UUID

from sqlalchemy import Column, event
from sqlalchemy.orm import InstanceState, Mapper, ORMExecuteState, Session
from sqlalchemy.orm.attributes import flag_modified, instance_state

from mesh_storage._adapters.sqlalchemy import (
    events_of,
    expunge_alone,
    listen_safely,
    originals_of,
)
from mesh_storage._adapters.sqlalchemy.flush import get_modified, get_new
from mesh_storage._adapters.sqlalchemy.mutable import MUTABLE_MODULE
from mesh_storage._mapping.column_codecs import stored_type
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.mutation_tracking import differs, get_documents, is_mutable_type, is_own, record_documents
from mesh_storage._mapping.session.document_scan import DocumentScan
from mesh_storage._mapping.session.refreshing import list_current_columns, load_columns, track_refreshed
from mesh_storage._mapping.session.shared_values import Attribute, SharedValues
from mesh_storage._mapping.session.statement_scope import (
    Catalog,
    is_concerned,
    list_columns_beside_key,
    list_identities,
    list_table_names,
    list_volatile_columns,
    may_read,
)
from mesh_storage._postgres import jsonb
from mesh_storage._postgres.statement import Identity, Parameters, Row, Statement
from mesh_storage.models.inspection import LABELS, is_labels
from mesh_storage.models.labels import copy_assigned_labels

_MIN_SWEEP_THRESHOLD = 1000
"""The minimum number of objects with JSON columns that are tracked before a cleanup runs.

The cleanup releases objects that are unchanged and no longer referenced by the application.
"""
_COLLECTION_THRESHOLD = 10_000
"""The number of tracked objects from which a cleanup runs the garbage collector.

Objects in a reference cycle, such as a parent and its children, would otherwise look referenced forever.
"""
_COMMITS_PER_SWEEP = 10
"""A sweep adds a quarter to the time of a commit that holds many objects."""
_MAX_ALWAYS_COMPARED = 32
"""Comparing this many objects adds a tenth to the time of a query, so it is not worth deciding whether to."""
_MIN_SCANNED = 4
"""Fewer objects are compared faster one by one."""
_SCALARS = {str, int, float, bool, bytes, type(None), Decimal, UUID, date, datetime}
_NO_OP = nullcontext()
type _State = InstanceState[Any]


class SessionTracker:
    """Tracks the persistent objects of one session."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.has_documents = False
        """Whether any object with a document has been tracked."""
        self.mappers: set[Mapper[Any]] = set()
        """The models of the objects that the session has, or has had."""
        self._names: dict[type, tuple[str, ...]] = {}
        """The attributes of each of those models that can be changed in place."""
        self.plain_mappers: set[Mapper[Any]] = set()
        """Those of the mappers whose objects have no values to track."""
        self._kept: dict[_State, object] = {}
        """The objects that have such a value.

        SQLAlchemy holds only a weak reference to an object that it considers unchanged, even if its JSON was changed in
        place.
        """
        self._reporting: set[_State] = set()
        """Those of the objects whose values all report their changes to SQLAlchemy."""
        self._tracks_until_sweep = _MIN_SWEEP_THRESHOLD
        self._commits_until_sweep = 0
        self._scans = defaultdict[frozenset[type] | None, DocumentScan](DocumentScan)
        """The scan for the objects of some classes, and under None, for all objects."""
        self.sharing = SharedValues()
        self._compares_all = True
        """False inside `flushing_only`, where a flush compares only the documents of objects with other changes."""
        self.is_flush_explicit = True
        """False if another call causes the flush, perhaps in the middle of an expression that changes a new object."""
        self._next_query: ORMExecuteState | None = None
        self._has_inexact_keys = False
        """Whether a query may build a second object for the row of a tracked one, because its key has another form."""

    def track(self, entity: object, refreshed: Collection[str] | None = None) -> None:
        """Record an object's current JSON values, or only the `refreshed` ones, which must match the stored values."""
        state = instance_state(entity)
        names = self._names.get(state.class_)
        if names is None:
            names = self._add_model(state.mapper)
        if not names:
            return
        recorded = names if refreshed is None else [name for name in names if name in refreshed]
        documents = record_documents(state, recorded)
        if not documents:
            return
        # A flat `MutableDict` reports its own changes, so most flushes need not compare it. An application that has not
        # imported that extension has none.
        if self._reporting or MUTABLE_MODULE in sys.modules:
            if all(_reports_changes(value) for value, _, _ in documents.values()):
                self._reporting.add(state)
            else:
                self._reporting.discard(state)
        self.has_documents = True
        self._kept[state] = entity
        self.sharing.unexplored.add(state)
        self._tracks_until_sweep -= 1
        if self._tracks_until_sweep < 0:
            self.sweep(collects=len(self._kept) > _COLLECTION_THRESHOLD)

    def track_built(self, mapper: Mapper[Any], states: Collection[_State]) -> None:
        """Like `track`, for many objects whose values a precompiled statement has recorded."""
        if mapper.class_ not in self._names:
            self._add_model(mapper)
        if mapper in self.plain_mappers:
            return
        tracked = [state for state in states if get_documents(state)]
        self.has_documents |= bool(tracked)
        self._kept.update(zip(tracked, _get_objects(tracked), strict=True))
        self.sharing.unexplored.update(tracked)
        self._tracks_until_sweep -= len(tracked)
        if self._tracks_until_sweep < 0:
            self._sweep_older(len(tracked))

    def _sweep_older(self, added: int) -> None:
        if len(self._kept) > added:
            self.sweep(collects=len(self._kept) - added > _COLLECTION_THRESHOLD)
        else:  # The caller is about to receive all of these objects, so none could be released.
            self._tracks_until_sweep = added

    def has_new_values(self, entity: object) -> bool:
        """Return whether the flush that is ending may have written a JSON value, an array or labels."""
        state = instance_state(entity)
        originals = originals_of(state)
        names = _watch_mutable_attributes(state.manager.mapper)
        return LABELS in state.dict or any(name in originals or not is_own(state, name) for name in names)

    def detect_inexact_keys(self, model: ModelInfo[Any], states: Iterable[_State]) -> None:
        """Check whether the caller has given objects keys that the server may return in another form.

        A UUID may have been given in upper case, for example. A later query then builds a second object for the row.
        """
        if model.documents and not model.has_plain_key and not self._has_inexact_keys:
            self._has_inexact_keys = any(model.may_differ_from_stored(state.key) for state in states)

    def _add_model(self, mapper: Mapper[Any]) -> tuple[str, ...]:
        self.mappers.add(mapper)
        names = self._names[mapper.class_] = _watch_mutable_attributes(mapper)
        if not names:
            self.plain_mappers.add(mapper)
        return names

    def track_attached(self, entity: object) -> None:
        """Track an object from outside. The values that it has changed keep the fingerprints of their last read."""
        state = instance_state(entity)
        self.detect_inexact_keys(model_of(state.class_), [state])
        self.track(entity, state.dict.keys() - originals_of(state).keys())

    def track_written(self, entity: object, borrowers: Container[Attribute], *, is_new: bool = False) -> None:
        """Track an object that a flush has written, and untie its values from those that the caller may reuse."""
        state = instance_state(entity)
        copy_assigned_labels(entity)
        if state.manager.mapper in self.plain_mappers:
            return
        for name in _watch_mutable_attributes(state.manager.mapper):
            if (value := state.dict.get(name)) is not None:
                self.sharing.untie(state, name, may_borrow=(state, name) in borrowers)
                if is_new and (state, name) in borrowers:
                    self.sharing.inserted.add((state, name))
                elif is_new and self.is_flush_explicit:
                    self.sharing.replaced[state, name] = value, state.dict[name]
        self.detect_inexact_keys(model_of(state.class_), [state])
        self.track(entity)

    def sweep(self, *, collects: bool = False) -> list[tuple[object, str]]:
        """Return all in-place changes, and release unchanged objects that are no longer referenced elsewhere."""
        if not self.has_documents:
            return []
        changed = self._scan_objects(self._kept, self._scans[None])
        # Drop the references, and keep the objects that survive. `changed` keeps those alive that a flush has to write.
        states = list(self._kept)
        self._kept.clear()
        if collects:
            gc.collect()
        for state in states:
            if (entity := state.obj()) is not None:
                self._kept[state] = entity
        if self._reporting:
            self._reporting.intersection_update(self._kept.keys())
        self._commits_until_sweep = _COMMITS_PER_SWEEP
        if len(self._kept) < len(states):
            # The scans hold the values that they have compared, and would keep those of the released objects in memory.
            self._scans.clear()
        if self._tracks_until_sweep < 0 or len(self._kept) < len(states):
            self.sharing.keep_only(self._kept.keys())
            self._tracks_until_sweep = max(_MIN_SWEEP_THRESHOLD - len(self._kept), len(self._kept))
        return changed

    def find_all_changes(self, *, is_last: bool) -> list[tuple[object, str]]:
        """Return all in-place changes before a commit. If the block continues, some commits also sweep."""
        if not self._kept:
            return []
        self._commits_until_sweep -= 1
        if self._commits_until_sweep < 0 and not is_last:
            return self.sweep()
        return self._scan_objects(self._kept, self._scans[None])

    def find_silent_changes(self, classes: frozenset[type] | None = None) -> list[tuple[object, str]]:
        """Return the in-place changes that no value has reported to SQLAlchemy, perhaps only for some classes."""
        if len(self._reporting) == len(self._kept):
            return []
        states: Collection[_State] = self._kept
        if self._reporting:
            states = [state for state in states if state not in self._reporting]
        if classes is None or all(class_ in classes for class_, names in self._names.items() if names):
            return self._scan_objects(states, self._scans[None])
        return self._scan_objects([state for state in states if state.class_ in classes], self._scans[classes])

    def _scan_objects(self, states: Collection[_State], scan: DocumentScan) -> list[tuple[object, str]]:
        candidates = scan.list_suspects(states) if len(states) >= _MIN_SCANNED else states
        suspects = set(candidates)
        # The scan compares only the values that were read. After `node.data = {"on": 1}` replaces `{"on": True}`,
        # SQLAlchemy sees no change either, so an object with an assigned document is always compared.
        for state in get_modified(self._session):
            if not originals_of(state).keys().isdisjoint(get_documents(state)):
                suspects.add(state)
        return list(self.changed_in_place(_get_objects(suspects)))

    def changed_in_place(self, entities: Iterable[object]) -> Iterator[tuple[object, str]]:
        """Yield (object, attribute name) for each JSON value of these objects that was changed in place."""
        if not self.has_documents:
            return
        for entity in entities:
            values = vars(entity)
            state = instance_state(entity)
            if state not in self._kept:
                continue
            for name, (value, stored, _) in get_documents(state).items():
                # Also check attributes that have been reassigned. If a value is modified in place and an equal value is
                # then assigned, SQLAlchemy sees no change.
                if name not in values or (values[name] is not value and name not in originals_of(state)):
                    continue
                kind = state.manager.mapper.columns[name].type
                if differs(value, stored, kind) or _has_other_types(values[name], value):
                    # If a flush has replaced the caller's value with a copy, this change was made to the copy. A later
                    # `flag_modified` must then not bring the replaced value back.
                    self.sharing.replaced.pop((state, name), None)
                    yield entity, name

    def changed_ahead_of(
        self, statement: Statement, parameters: Parameters, catalog: Catalog
    ) -> list[tuple[object, str]]:
        """Return the in-place JSON changes of objects whose rows a repository statement may read or write."""
        if len(self._reporting) == len(self._kept):
            return []
        identities = list_identities(parameters)
        if statement.loaded_mapper is not None and self._may_read_other_tables(statement, identities, catalog):
            return self.find_silent_changes()
        if identities is not None:  # The statement names its rows, as `get` does, so only their objects matter.
            return list(self.changed_in_place(self._find_by_identities(statement, identities)))
        mappers = [mapper for mapper in self._list_mappers(statement) if mapper not in self.plain_mappers]
        if not mappers:
            return []
        is_large = len(self._kept) > _MAX_ALWAYS_COMPARED
        if is_large and not self._may_depend_on_documents(statement, mappers, catalog):
            return []
        classes = self._identity_classes(statement)
        changes = self.find_silent_changes(frozenset(mapper.class_ for mapper in mappers))
        return [(entity, name) for entity, name in changes if is_concerned(entity, classes, statement, parameters)]

    def _may_read_other_tables(self, statement: Statement, identities: object, catalog: Catalog) -> bool:
        """Return whether a query may depend on the documents of other models, through a view or a subquery."""
        others = [mapper for mapper in self.mappers - self.plain_mappers if mapper is not statement.loaded_mapper]
        if not others:
            return False
        if catalog.has_view(statement.read_tables):
            return True
        if identities is not None:
            return False
        if statement.compared_columns is None:
            return True
        mentioned = [mapper for mapper in others if not statement.read_tables.isdisjoint(list_table_names(mapper))]
        return not statement.compared_columns.isdisjoint(self._list_affected_columns(mentioned, catalog))

    def _may_depend_on_documents(self, statement: Statement, mappers: list[Mapper[Any]], catalog: Catalog) -> bool:
        """Return False if a statement neither filters nor sorts by a column that flushing a document may change."""
        # A query for a subclass without a discriminator, or for a key in another form, builds a second object for a row
        # that the session already has. That object must show the changes too, so they have to be flushed.
        builds_others = self._has_inexact_keys or any(mapper is not statement.loaded_mapper for mapper in mappers)
        if builds_others or statement.compared_columns is None:
            return True
        return not statement.compared_columns.isdisjoint(self._list_affected_columns(mappers, catalog))

    def _list_affected_columns(self, mappers: Iterable[Mapper[Any]], catalog: Catalog) -> set[str]:
        """Return the names of the columns that may change when an in-place change of these models is flushed."""
        affected: set[str] = set()
        for mapper in mappers:
            derived = (
                None if self._has_update_listeners(mapper) else catalog.list_derived_columns(list_table_names(mapper))
            )
            if derived is None:
                derived = list_columns_beside_key(mapper)
            affected |= derived | list_volatile_columns(mapper)
        return affected

    def _has_update_listeners(self, mapper: Mapper[Any]) -> bool:
        """Return whether a listener may change any column when it sees the flush of a JSON value."""
        flush = events_of(self._session)
        # The library has one listener for `after_flush` itself.
        if flush.before_flush or flush.after_flush_postexec or len(flush.after_flush) > 1:
            return True
        events = events_of(mapper)
        return bool(events.before_update or events.after_update)

    def expect_query(self, query: ORMExecuteState) -> None:
        """Record the ORM statement that is about to be executed, and will trigger the next autoflush."""
        self._next_query = query

    def wrap_autoflush(self, catalog: Catalog) -> AbstractContextManager[None]:
        """Check JSON values for in-place changes only if the next query may depend on them."""
        query = self._next_query
        self._next_query = None
        if query is None or not self.has_documents or not self._session.autoflush:
            return self.flushing_only(())
        return self.flushing_only(self.changed_ahead_of_query(query, catalog))

    def flushing_only(
        self, changed_json: Iterable[tuple[object, str]], *, is_explicit: bool = False
    ) -> AbstractContextManager[None]:
        """During this block, flush only the given in-place JSON changes instead of checking every object."""
        if not self.has_documents and not get_new(self._session):
            return _NO_OP
        flag_all(changed_json)
        return self._comparing_only_edited(is_explicit=is_explicit)

    @contextmanager
    def _comparing_only_edited(self, *, is_explicit: bool) -> Generator[None]:
        compared_all = self._compares_all
        was_explicit = self.is_flush_explicit
        self._compares_all = False
        self.is_flush_explicit = is_explicit
        try:
            yield
        finally:
            self._compares_all = compared_all
            self.is_flush_explicit = was_explicit

    def flag_ahead_of_flush(self) -> None:
        """Flag the in-place changes. A flush marks the values of dirty objects as saved, so those always count."""
        # Compare the edited objects here, apart from those that `find_silent_changes` covers below.
        remaining: Container[_State] = self._reporting if self._compares_all else self._kept
        if edited := [state for state in get_modified(self._session) if state in remaining]:
            flag_all(self._scan_objects(edited, DocumentScan()))
        if self._compares_all:
            flag_all(self.find_silent_changes())

    def changed_ahead_of_query(self, query: ORMExecuteState, catalog: Catalog) -> list[tuple[object, str]]:
        """Return the in-place JSON changes that a session query may depend on.

        Checking all objects before every query would make a loop of single-row reads take quadratic time.
        """
        affected = self._list_affected_columns(self.mappers - self.plain_mappers, catalog)
        return self.find_silent_changes() if may_read(query, affected, catalog) else []

    def list_written(self, statement: Statement, parameters: Parameters, rows: Sequence[Row]) -> list[Any]:
        """Return the session's objects whose rows a repository statement may have written.

        `rows` is the result of the statement.
        """
        if not self._session.identity_map:
            return []
        if statement.returned_identities is None:
            return self.list_concerned(statement, parameters)
        return self._find_by_identities(statement, statement.returned_identities(rows))

    def list_concerned(self, statement: Statement, parameters: Parameters) -> list[Any]:
        """Return the objects whose rows a repository statement may read or write."""
        identities = list_identities(parameters)
        if identities is not None:
            return self._find_by_identities(statement, identities)
        classes = self._identity_classes(statement)
        if not classes:
            return []
        may_write = statement.may_write
        stored = self._session.identity_map.keys()
        keys = [key for model, key, _ in stored if model in classes and (not may_write or may_write(parameters, key))]
        return self._find_by_identities(statement, keys)

    def has_loaded(self, mapper: Mapper[Any]) -> bool:
        """Return whether the session may have an object of this model, or of its base classes or subclasses."""
        return any(mapper.common_parent(loaded) for loaded in self.mappers)

    def _find_by_identities(self, statement: Statement, identities: Sequence[Identity]) -> list[Any]:
        if not identities:
            return []
        classes = self._identity_classes(statement)
        stored: Any = self._session.identity_map
        entities = (stored.get((model, identity, None)) for model in classes for identity in identities)
        return [entity for entity in entities if entity is not None]

    def _identity_classes(self, statement: Statement) -> set[type]:
        """Return the classes under which the session's identity map stores objects from a statement's tables."""
        return {mapper.identity_key_from_primary_key(())[0] for mapper in self._list_mappers(statement)}

    def _list_mappers(self, statement: Statement) -> list[Mapper[Any]]:
        return [mapper for mapper in self.mappers if not statement.tables.isdisjoint(list_table_names(mapper))]

    def refresh_or_expunge(self, entities: Collection[Any]) -> None:
        """Refresh all columns of these objects, even those with a pending change. Expunge those whose rows are gone."""
        for deleted in load_columns(self._session, entities, list_current_columns):
            expunge_alone(self._session, deleted)


def _has_other_types(assigned: Any, stored: Any) -> bool:
    """Return whether an assigned JSON value is equal only in Python, where True equals 1."""
    is_equal = assigned is not stored and isinstance(assigned, (dict, list, int, float)) and assigned == stored
    return is_equal and not jsonb.same(assigned, stored)


def _get_objects(states: Iterable[_State]) -> list[Any]:
    """Return the object of each state, or None if it has been freed."""
    return [state.obj() for state in states]


def _reports_changes(value: Any) -> bool:
    """Return whether a value is a `MutableDict` or a `MutableList` without nested containers."""
    mutable = sys.modules.get(MUTABLE_MODULE)
    if mutable is None or not isinstance(value, (mutable.MutableDict, mutable.MutableList)):
        return False
    members: Iterable[object] = value.values() if hasattr(value, "values") else value
    return all(type(member) in _SCALARS for member in members)


@cache
def _watch_mutable_attributes(mapper: Mapper[Any]) -> tuple[str, ...]:
    """Return the attributes that can be changed in place, and listen for their refresh, which replaces the values."""
    names = tuple(
        attribute.key
        for attribute in mapper.column_attrs
        if isinstance(column := attribute.columns[0], Column)
        and is_mutable_type(stored_type(column.type))
        and not is_labels(column)
    )
    if names:
        event.listen(mapper, "refresh", track_refreshed, raw=True)
    for name in names:
        listen_safely(mapper.class_manager[name], "modified", partial(_before_flag, name), raw=True)
    return names


def _before_flag(name: str, state: _State, *_: object) -> None:
    if isinstance(tracker := getattr(state.session, "json_tracker", None), SessionTracker):
        tracker.sharing.restore_replaced(state, name)


def flag_all(changes: Iterable[tuple[object, str]]) -> None:
    """Make SQLAlchemy treat these in-place changes like assignments."""
    for entity, name in changes:
        flag_modified(entity, name)
