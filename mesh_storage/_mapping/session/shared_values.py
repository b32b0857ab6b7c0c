"""Keep a written JSON value or array from being shared with the caller or with another row.

After `add(Event(before=document.data))`, both objects have the same dict. Because a commit stores in-place changes, the
next edit of `document.data` would rewrite the event too.
"""

from collections.abc import Container, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, cast

from sqlalchemy import TypeDecorator
from sqlalchemy.orm import InstanceState

from mesh_storage._adapters.sqlalchemy import STATE
from mesh_storage._adapters.sqlalchemy.mutable import get_owners, replace_value
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.mutation_tracking import (
    binds_same,
    copy_value,
    fingerprint,
    fingerprint_unchecked,
    get_documents,
    is_own,
    record_documents,
)
from mesh_storage.models.labels import TrackedLabels


class SharedValues:
    """Knows which value each dict or list of one Session belongs to."""

    def __init__(self) -> None:
        self._roots: dict[int, tuple[object, object]] = {}
        """Maps the `id()` of a container to the container, which keeps that id in use, and to its value."""
        self.unexplored: set[InstanceState[Any]] = set()
        """The objects whose values are not yet in `_roots`. Few blocks need them there."""

    def keep_only(self, states: AbstractSet[InstanceState[Any]]) -> None:
        """Forget the values that have been replaced, or whose objects have been freed."""
        self.unexplored.intersection_update(states)
        if self._roots:
            current = {id(value) for state in states for value, _ in get_documents(state).values()}
            self._roots = {key: pair for key, pair in self._roots.items() if id(pair[1]) in current}

    def untie(self, state: InstanceState[Any], name: str) -> None:
        """Copy a value that was assigned. One that was changed in place stays, because the caller may still edit it."""
        value = state.dict[name]
        owners = get_owners(value)
        if is_own(state, name):
            if fingerprint(value) != get_documents(state)[name][1] and any(_list_parts(value)):
                self._explore_unchanged()
                self._copy_borrowed_parts(value)
        elif [*owners] == [state]:  # SQLAlchemy has made this wrapper for the object, but shares the nested values.
            for key, part in _list_parts(value):
                _set_part(value, key, copy_value(part))
        else:
            _replace_with_copy(state, name)

    def _explore_unchanged(self) -> None:
        """Record the owners of nested containers. A value that has changed since its read may have borrowed some."""
        documents = [document for state in self.unexplored for document in get_documents(state).values()]
        self.unexplored.clear()
        self._roots.update((id(value), (value, value)) for value, _ in documents)
        for value, form in documents:
            if any(_list_parts(value)) and fingerprint_unchecked(value) == form:
                self._copy_borrowed_parts(value)

    def _copy_borrowed_parts(self, value: object) -> None:
        """Copy the parts that belong to another object, as after `event.data["before"] = document.data`."""
        pending = [value]
        while pending:
            container = pending.pop()
            for key, part in _list_parts(container):
                _, root = self._roots.setdefault(id(part), (part, value))
                if root is value and not isinstance(part, TrackedLabels):
                    pending.append(part)
                else:
                    _set_part(container, key, copy_value(part))


def copy_shared_documents(state: InstanceState[Any], shared: Container[int]) -> None:
    """Give an object its own copy of each JSON value or array whose `id()` is in `shared`."""
    for name in model_of(state.class_).documents:
        if (value := state.dict.get(name)) is not None and id(value) in shared:
            was_own = is_own(state, name)
            _replace_with_copy(state, name)
            if was_own:
                record_documents(state, [name])


def record_copies(state: InstanceState[Any], names: Sequence[str]) -> None:
    """Give a new object its own copies of the values that have just been written, and record them as stored."""
    values = state.dict
    for name in names:
        if values[name] is not None:
            _replace_with_copy(state, name)
    record_documents(state, names)


def _replace_with_copy(state: InstanceState[Any], name: str) -> None:
    """Copy a value, unless it is a constant that its column type recognizes, or a mapped object."""
    value = state.dict[name]
    if hasattr(value, STATE):
        return
    copied = copy_value(value)
    kind = state.mapper.columns[name].type
    if type(value) in (dict, list) or not isinstance(kind, TypeDecorator) or binds_same(value, copied, kind):
        replace_value(state, name, copied)


def _list_parts(container: object) -> Iterator[tuple[Any, object]]:
    """Yield the dicts and lists that a value contains directly, with their keys or indexes."""
    items: list[tuple[Any, object]] = []
    if isinstance(container, dict):
        items = [*cast("dict[Any, object]", container).items()]
    elif isinstance(container, list):
        items = [*enumerate(cast("list[object]", container))]
    return (item for item in items if isinstance(item[1], (dict, list)))


def _set_part(container: Any, key: Any, part: object) -> None:
    """Replace a part without the method of a `MutableDict` or `MutableList`, which would report a change."""
    base: Any = dict if isinstance(container, dict) else list
    base.__setitem__(container, key, part)
