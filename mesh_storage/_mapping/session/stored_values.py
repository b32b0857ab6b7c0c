"""Keep the objects of a Session readable after a rollback, which expires them.

If a block raises after `node.port = 80`, the caller may still log `node.name`, although the node can no longer load
anything. Three steps give it the values that it was read with:

1. `remember_before_write` copies them before a flush replaces them.
2. `save_before_rollback` adds the values of all other objects, just before SQLAlchemy expires them.
3. `restore` puts them back, once the objects have left the Session.

This module also voids version counters. If a rolled-back write has made version 4, the next writer makes version 4 too,
so an object that kept it would overwrite that writer's change without a conflict.
"""

from collections.abc import Collection, Iterable, Mapping
from functools import cache, cached_property
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy.orm import NO_VALUE, InstanceState, LoaderCallableStatus, Mapper
from sqlalchemy.orm.attributes import instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import group_by_mapper, originals_of
from mesh_storage._mapping.column_values import preparer_of
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.mutation_tracking import get_documents, record_documents, restore_value
from mesh_storage._mapping.related_objects import list_loadable, list_related

type _State = InstanceState[Any]


class _FormerDocument(NamedTuple):
    """The fingerprint from which a rollback restores a value that was changed in place."""

    form: bytes


class StoredValues:
    """The values that objects had before a transaction changed them. They stay readable after its rollback."""

    def __init__(self) -> None:
        self.is_used = False
        """Whether anything has been recorded. Most blocks only read, and then need none of the weak collections."""
        self._has_flushed = False
        """Whether the transaction has written, after which the former members of a relationship are unknown."""
        self._committed: dict[_State, object] = {}
        """Like `_confirmed`, for the objects that the session had at its last commit."""

    @cached_property
    def _confirmed(self) -> WeakKeyDictionary[_State, object]:
        """The version counters that cannot come from an uncommitted write."""
        self.is_used = True
        return WeakKeyDictionary()

    @cached_property
    def _before_write(self) -> WeakKeyDictionary[_State, dict[str, Any]]:
        """The column values that objects had before this transaction first wrote them."""
        self.is_used = True
        return WeakKeyDictionary()

    @cached_property
    def _before_rollback(self) -> WeakKeyDictionary[_State, dict[str, Any]]:
        """The values that `restore` puts back."""
        self.is_used = True
        return WeakKeyDictionary()

    @cached_property
    def added_or_deleted(self) -> WeakSet[_State]:
        """The objects that a flush has inserted or deleted. Only the Session's rollback can restore them."""
        return WeakSet()

    def forget(self) -> None:
        """Begin the next transaction after a commit."""
        vars(self).clear()  # This drops the cached properties.
        self.is_used = self._has_flushed = False
        self._committed = {}

    def remember_committed_versions(self, states: Collection[_State], mappers: Iterable[Mapper[Any]]) -> None:
        """Record the objects' version counters right after a commit, when none of them can be rolled back."""
        with_counters = [mapper for mapper in mappers if _name_counter(mapper)]
        for mapper, group in group_by_mapper(states, with_counters):
            name = _name_counter(mapper) or ""
            self._committed.update((state, state.dict.get(name)) for state in group)
            self.is_used = True

    def remember_before_write(self, entities: Iterable[Any]) -> None:
        """Remember the stored values of objects that are about to be written or refreshed."""
        self.is_used = self._has_flushed = True
        for entity in entities:
            state = instance_state(entity)
            stored = state.dict | originals_of(state) | _list_former_documents(state)
            for name in stored.keys() - _list_columns(state.manager.mapper):
                del stored[name]
            earlier = self._before_write.setdefault(state, stored)
            # If the transaction has written the object before, a rollback returns to the values before that write.
            if earlier is not stored:
                self._before_write[state] = stored | earlier

    def remember_former_rows(self, rows: Mapping[_State, dict[str, Any]]) -> None:
        """Remember the rows of objects that have joined the session after a write."""
        self.is_used = self._has_flushed = True
        self._before_write.update(rows)

    def mark_deleted(self, state: _State) -> None:
        self.is_used = self._has_flushed = True
        self.added_or_deleted.add(state)

    def list_written(self) -> list[_State]:
        return list(self._before_write)

    def is_written(self, entity: Any) -> bool:
        return instance_state(entity) in self._before_write

    def save_before_rollback(self, entities: Collection[Any], *, is_final: bool = True) -> None:
        """Keep the values that objects had when they were read, before a rollback expires them.

        After a flush, the former contents of a relationship are no longer known, so it stays unloaded. `is_final` is
        False if only a savepoint is rolled back.
        """
        if is_final:
            self.void_unconfirmed_versions(entities)
        for entity in entities:
            state = instance_state(entity)
            attributes = state.dict
            values = {name: attributes[name] for name in attributes.keys() & state.mapper.column_attrs.keys()}
            for link in list_loadable(state.mapper):
                if link.key in attributes and not self._has_flushed:
                    values[link.key] = list_related(attributes, link) if link.uselist else attributes[link.key]
            # Go back in time: first undo the pending assignments, and then the in-place changes and the flushed ones.
            values |= {name: value for name, value in originals_of(state).items() if name in values}
            values |= _list_former_documents(state) | self._before_write.pop(state, {})
            # If an attribute was assigned without having been loaded, its history has only a marker such as `NO_VALUE`.
            known = {name: value for name, value in values.items() if not isinstance(value, LoaderCallableStatus)}
            self._before_rollback.setdefault(state, {}).update(known)

    def restore(self) -> None:
        """Make the objects that a rollback has expired readable again. Call this after detaching them."""
        saved = [(state.obj(), state, values) for state, values in list(self._before_rollback.items())]
        detached = [(entity, state, values) for entity, state, values in saved if entity is not None and state.detached]
        for entity, state, values in detached:
            names = (values.keys() - state.dict.keys()).difference(state.mapper.relationships.keys())
            for name in names:
                value = values[name]
                if isinstance(value, _FormerDocument):
                    value = restore_value(value.form)
                    if value is NO_VALUE:  # The fingerprint cannot be turned back into a value.
                        continue
                set_committed_value(entity, name, value)
            if documents := model_of(state.class_).documents:
                record_documents(state, names.intersection(documents))
        # The relationships come last, because a dict or a set reads the columns of its members.
        for entity, state, values in detached:
            for name in (values.keys() - state.dict.keys()).intersection(state.mapper.relationships.keys()):
                set_committed_value(entity, name, values[name])
        self._before_rollback.clear()

    def confirm_version(self, state: _State, *, is_committed: bool) -> None:
        """Record the last version of an object that is known to be committed, because the object was just read."""
        name = _name_counter(state.manager.mapper)
        if not name:
            return
        if is_committed:
            self._confirmed[state] = state.dict.get(name)
        elif state not in self._confirmed:
            # The transaction has already written, so this read may show a version that a rollback will undo. Only the
            # version from the last commit is certain.
            self._confirmed[state] = self._committed.get(state)

    def list_detached(self) -> list[Any]:
        """Return the objects that have left the session with a version that a rollback may undo."""
        return [
            state.obj()
            for state in {*self._confirmed, *self._committed, *self._before_write}
            if state.detached and state.obj() is not None
        ]

    def void_unconfirmed_versions(self, entities: Iterable[Any]) -> None:
        """Give version 0 to the objects whose version is being rolled back, because another writer may get it next."""
        for entity in entities:
            state = instance_state(entity)
            name = _name_counter(state.mapper)
            if name and name in state.dict:
                stored = self._before_write.get(state, {})
                confirmed = self._confirmed.get(state, self._committed.get(state))
                after_rollback = stored.get(name, originals_of(state).get(name, state.dict[name]))
                if after_rollback != confirmed:
                    set_committed_value(state.obj(), name, 0)
                    stored.pop(name, None)


@cache
def _name_counter(mapper: Mapper[Any]) -> str | None:
    """Return the name of a model's version attribute if it is SQLAlchemy's counter, and otherwise None."""
    if mapper.version_id_col is None or not (model := model_of(mapper.class_)).counts_versions:
        return None
    return preparer_of(model).columns.version


@cache
def _list_columns(mapper: Mapper[Any]) -> frozenset[str]:
    return frozenset(mapper.column_attrs.keys())


def _list_former_documents(state: _State) -> dict[str, _FormerDocument]:
    originals = originals_of(state)
    return {name: _FormerDocument(form) for name, (_, form, _) in get_documents(state).items() if name in originals}
