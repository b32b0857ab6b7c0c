"""Keep a written JSON value or array from being shared with the caller or with another row.

After `add(Event(before=document.data))`, both objects have the same dict. Because a commit stores in-place changes, the
next edit of `document.data` would rewrite the event too.

A flush cannot always replace a value with its copy, however. In `document.lines.append(roles.get(1).name)`, Python
takes the list from the attribute before the query flushes. Such a value is *borrowed* until the commit copies it.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from functools import cache
from typing import Any, cast

from sqlalchemy import TypeDecorator
from sqlalchemy.orm import NO_VALUE, InstanceState

from mesh_storage._adapters.sqlalchemy import STATE
from mesh_storage._adapters.sqlalchemy.mutable import get_owners, replace_value
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.mutation_tracking import (
    Document,
    binds_same,
    changed_since_read,
    copy_unchecked,
    copy_value,
    differs,
    fingerprint,
    fingerprint_unchecked,
    get_documents,
    is_own,
    record_documents,
    restore_value,
)
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.labels import TrackedLabels

type _State = InstanceState[Any]
type Attribute = tuple[_State, str]


class SharedValues:
    """Knows which value each dict or list of one Session belongs to."""

    def __init__(self) -> None:
        self._roots: dict[int, tuple[object, object, _State]] = {}
        """Maps the `id()` of a container to the container, which keeps that id in use, its value and its object."""
        self.unexplored: set[_State] = set()
        """The objects whose values are not yet in `_roots`. Few blocks need them there."""
        self.borrowed: dict[Attribute, dict[int, object]] = {}
        """The written containers of each attribute that the caller may still hold, by their `id()`."""
        self.inserted: set[Attribute] = set()
        """The attributes with a borrowed value whose objects are new. `session.flush()` copies those values."""
        self.replaced: dict[Attribute, tuple[object, object]] = {}
        """The values that `session.flush()` has replaced, each with its copy."""

    def keep_only(self, states: AbstractSet[_State]) -> None:
        """Forget the values that have been replaced, or whose objects have been freed."""
        self.unexplored.intersection_update(states)
        self.borrowed = {key: parts for key, parts in self.borrowed.items() if key[0] in states}
        self.inserted.intersection_update(self.borrowed)
        self.replaced = {key: value for key, value in self.replaced.items() if key[0] in states}
        if self._roots:
            current = {id(value) for state in states for value, _, _ in get_documents(state).values()}
            self._roots = {key: entry for key, entry in self._roots.items() if id(entry[1]) in current}

    def choose_borrowers(self, states: Iterable[_State]) -> Container[Attribute]:
        """Return the attributes that may keep their assigned values. Of those that share one, the first keeps it."""
        borrowers: dict[int, Attribute] = {}
        for state, name in _list_attributes(states):
            if not is_own(state, name) and self._is_unshared(state, name):
                borrowers.setdefault(id(state.dict[name]), (state, name))
        # After `a.data = outer` and `b.data = outer["part"]`, one value contains the other. Record the owners of all
        # whole values first, so that `outer` gets a copy of the part, whichever object comes first.
        values = {(state, name): state.dict[name] for state, name in borrowers.values()}
        self._roots.update((id(value), (value, value, state)) for (state, _), value in values.items())
        for (state, name), value in values.items():
            self._copy_shared_parts(state, value, _get_former(state, name))
        return values.keys()

    def check_reuse(self, states: Iterable[_State]) -> None:
        """Raise if a borrowed container has changed, and it is unclear for which of two objects.

        A loop may change one dict and assign it to each object, which must not rewrite the first one's row. Or a new
        object may have borrowed a part that the caller had put into another value, and still changes there.
        """
        list_changed = cache(self._list_changed_containers)
        for state, name in _list_attributes(states):
            for container in _list_containers(state.dict[name]):
                _, root, holder = self._roots.get(id(container), (None, None, state))
                if holder is state or not holder.persistent:
                    continue
                held = holder, _find_name(holder, root)
                if not self.borrowed.get(held):
                    continue
                is_same_column = holder.mapper.columns[held[1]] is state.mapper.columns[name]
                is_unclear = is_same_column or (held in self.inserted and is_own(state, name))
                if is_unclear and id(container) in list_changed(*held):
                    field = f"{state.class_.__name__}.{name}"
                    message = f"{field} shares a value that has changed since another object was written; assign a copy"
                    raise InvalidInputError(message, field=field)

    def _list_changed_containers(self, state: _State, name: str) -> set[int]:
        """Return the `id()` of each borrowed container, or part of one, that has changed since it was written."""
        value, form, _ = get_documents(state)[name]
        changed: set[int] = set()
        pending = [(value, restore_value(form), False)]
        while pending:
            container, stored, is_borrowed = pending.pop()
            if stored is NO_VALUE or container == stored:
                continue
            is_borrowed = is_borrowed or id(container) in self.borrowed[state, name]
            if is_borrowed:
                changed.add(id(container))
            former = dict(_list_parts(stored))
            pending += [(part, former[key], is_borrowed) for key, part in _list_parts(container) if key in former]
        return changed

    def untie(self, state: _State, name: str, *, may_borrow: bool = False) -> None:
        """Copy a value that was assigned. One that was changed in place stays, because the caller may still edit it."""
        value = state.dict[name]
        document = get_documents(state).get(name)
        if document is not None and document[0] is value:
            if any(_list_parts(value)) and fingerprint(value) != document[1]:
                self._explore()
                self._copy_shared_parts(state, value, value)
                gained = {id(part): part for part in _list_gained_parts(document)}
                self.borrowed.setdefault((state, name), {}).update(gained)
        elif may_borrow and self._is_unshared(state, name):
            # `choose_borrowers` has examined the value before the flush, but a flush listener may have changed it
            # since, so look for shared parts again.
            self._roots[id(value)] = value, value, state
            self._copy_shared_parts(state, value, _get_former(state, name))
            self.borrowed[state, name] = {id(value): value}
        else:
            _copy_assigned(state, name)

    def copy_for_commit(self) -> None:
        """Give the objects their own copies of all that they have borrowed, because the caller may now reuse it."""
        self.copy_borrowed(self.borrowed)
        self.replaced.clear()

    def copy_assigned(self, states: Iterable[_State]) -> None:
        """Copy the whole values that these objects have borrowed, but leave the parts that a value has gained."""
        for state, name in _list_attributes(states):
            if id(state.dict[name]) in self.borrowed.get((state, name), ()):
                self.copy_borrowed([(state, name)])

    def copy_borrowed(self, attributes: Iterable[Attribute]) -> None:
        for state, name in list(attributes):
            self.inserted.discard((state, name))
            containers = self.borrowed.pop((state, name), None)
            if not containers or not is_own(state, name) or name in changed_since_read(state):
                continue
            value = state.dict[name]
            if id(value) in containers:
                _copy_assigned(state, name)
                self.replaced[state, name] = value, state.dict[name]
            else:
                _copy_parts(value, containers)
            record_documents(state, [name])
            self.unexplored.add(state)

    def restore_replaced(self, state: _State, name: str) -> None:
        """Handle `flag_modified`, which may mean a change of the value that a flush has replaced with its copy."""
        replaced, copied = self.replaced.pop((state, name), (None, None))
        if replaced is copied or state.dict[name] is not copied or not is_own(state, name):
            return
        if not differs(replaced, get_documents(state)[name][1], state.mapper.columns[name].type):
            return
        if name in changed_since_read(state):
            field = f"{state.class_.__name__}.{name}"
            message = f"a flush has copied {field}, and both values have changed since; assign the one to store"
            raise InvalidInputError(message, field=field)
        replace_value(state, name, replaced)

    def _is_unshared(self, state: _State, name: str) -> bool:
        """Return whether the assigned value of an attribute belongs to no other attribute or object."""
        self._explore()
        value = state.dict[name]
        _, root, holder = self._roots.get(id(value), (value, value, state))
        if holder is not state or _find_name(state, root):
            return False
        return not isinstance(value, TrackedLabels) and set(get_owners(value)) <= {state}

    def _explore(self) -> None:
        """Record the owners of nested containers. A value that has changed since its read may have taken some."""
        documents = [(state, document) for state in self.unexplored for document in get_documents(state).values()]
        self.unexplored.clear()
        self._roots.update((id(value), (value, value, state)) for state, (value, _, _) in documents)
        changed: list[tuple[_State, Document]] = []
        for state, document in documents:
            value, form, _ = document
            if any(_list_parts(value)) and fingerprint_unchecked(value) == form:
                self._copy_shared_parts(state, value, value)
            elif any(_list_parts(value)):
                changed.append((state, document))
        # After `event.data["before"] = document.data["part"]`, two values contain one part. It belongs to the value
        # that was read with it, so each changed value claims its original parts before those that it has gained.
        claims = [(state, value, shallow_copy) for state, (value, _, shallow_copy) in changed]
        claims += [(state, value, value) for state, (value, _, _) in changed]
        for state, value, source in claims:
            for _, part in _list_parts(source):
                for container in _list_containers(part):
                    self._roots.setdefault(id(container), (container, value, state))

    def _copy_shared_parts(self, state: _State, value: object, former: object) -> None:
        """Copy the parts that belong to another object, as after `event.data["before"] = document.data`.

        Those of the attribute's `former` value are its own, as after `document.data = {**document.data}`.
        """
        seen = {id(value)}  # The flush has not checked the value yet, so it may repeat its parts or contain itself.
        pending = [value]
        while pending:
            container = pending.pop()
            for key, part in _list_parts(container):
                if id(part) in seen:
                    continue
                _, root, _ = self._roots.get(id(part), (part, value, state))
                if (root is value or root is former) and not isinstance(part, TrackedLabels):
                    self._roots[id(part)] = part, value, state
                    seen.add(id(part))
                    pending.append(part)
                else:
                    _set_part(container, key, copy_unchecked(part))


def _list_attributes(states: Iterable[_State]) -> Iterator[Attribute]:
    """Yield the attributes of these objects that have a JSON value or an array."""
    for state in states:
        for name in model_of(state.class_).documents:
            if state.dict.get(name) is not None:
                yield state, name


def _get_former(state: _State, name: str) -> object:
    document = get_documents(state).get(name)
    return None if document is None else document[0]


def _find_name(state: _State, value: object) -> str:
    """Return the attribute that still has this value as it was read or written, or an empty string."""
    documents = get_documents(state)
    return next((name for name in documents if state.dict.get(name) is value and is_own(state, name)), "")


def _list_containers(value: object) -> Iterator[object]:
    """Yield a value, and its dicts and lists on all levels."""
    seen: set[int] = set()  # A value that contains itself is refused only when it is sent.
    pending = [value]
    while pending:
        container = pending.pop()
        if id(container) not in seen:
            seen.add(id(container))
            yield container
            pending += [part for _, part in _list_parts(container)]


def _list_gained_parts(document: Document) -> list[object]:
    """Return the dicts and lists that the caller has put into a value since it was read or written."""
    value, form, shallow_copy = document
    stored = dict(_list_parts(restore_value(form)))
    known = {id(part): stored.get(key) for key, part in _list_parts(shallow_copy)}
    gained = [part for _, part in _list_parts(value) if id(part) not in known]
    # On the deeper levels, only a new key or index shows a new part. Recording them all would slow down every read.
    pending = [(part, known[id(part)]) for _, part in _list_parts(value) if id(part) in known]
    while pending:
        container, former = pending.pop()
        stored = _align_parts(former, container)
        for key, part in _list_parts(container):
            if key in stored:
                pending.append((part, stored[key]))
            else:
                gained.append(part)
    return gained


def _align_parts(former: Any, current: Any) -> dict[Any, object]:
    """Return the former parts of a container by their current keys. An insertion has moved those of a list."""
    parts = dict(_list_parts(former))
    if not all(isinstance(container, list) for container in (former, current)):
        return parts
    added = len(current) - len(former)
    first = next((index for index, (one, other) in enumerate(zip(former, current, strict=False)) if one != other), None)
    if added <= 0 or first is None or current[first + added :] != former[first:]:
        return parts
    return {index + added if index >= first else index: part for index, part in parts.items()}


def _copy_parts(value: object, ids: Container[int]) -> None:
    pending = [value]
    while pending:
        container = pending.pop()
        for key, part in _list_parts(container):
            if id(part) in ids:
                _set_part(container, key, copy_value(part))
            else:
                pending.append(part)


def _copy_assigned(state: _State, name: str) -> None:
    value = state.dict[name]
    # When a dict is assigned to a `MutableDict` column, SQLAlchemy wraps it in a shallow copy for this object alone.
    # Only the nested dicts and lists are then still shared with the caller.
    if list(get_owners(value)) == [state]:
        for key, part in _list_parts(value):
            _set_part(value, key, copy_value(part))
    else:
        _replace_with_copy(state, name)


def copy_shared_documents(state: InstanceState[Any], shared: Container[int]) -> None:
    """Give an object its own copy of each JSON value or array whose `id()` is in `shared`."""
    for name in model_of(state.class_).documents:
        if (value := state.dict.get(name)) is not None and id(value) in shared:
            was_own = is_own(state, name)
            _replace_with_copy(state, name, copy_unchecked)
            if was_own:
                record_documents(state, [name])


def record_copies(state: InstanceState[Any], names: Sequence[str]) -> None:
    """Give a new object its own copies of the values that have just been written, and record them as stored."""
    values = state.dict
    for name in names:
        if values[name] is not None:
            _replace_with_copy(state, name)
    record_documents(state, names)


def _replace_with_copy(state: InstanceState[Any], name: str, copy: Callable[[Any], Any] = copy_value) -> None:
    """Copy a value, unless it is a constant that its column type recognizes, or a mapped object."""
    value = state.dict[name]
    if hasattr(value, STATE):
        return
    copied = copy(value)
    kind = state.mapper.columns[name].type
    if type(value) in (dict, list) or not isinstance(kind, TypeDecorator) or binds_same(value, copied, kind):
        replace_value(state, name, copied)


def _list_parts(container: object) -> Iterator[tuple[Any, object]]:
    """Yield the dicts and lists that a value contains directly, with their keys or indexes."""
    items: list[tuple[Any, object]] = []
    if isinstance(container, dict):
        items = list(cast("dict[Any, object]", container).items())
    elif isinstance(container, list):
        items = list(enumerate(cast("list[object]", container)))
    return (item for item in items if isinstance(item[1], (dict, list)))


def _set_part(container: Any, key: Any, part: object) -> None:
    """Replace a part without the method of a `MutableDict` or `MutableList`, which would report a change."""
    base: Any = dict if isinstance(container, dict) else list
    base.__setitem__(container, key, part)
