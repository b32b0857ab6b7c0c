"""Save, restore and set the state of an object, including the pending changes of its relationships.

SQLAlchemy's public calls for this discard pending changes, or fire attribute events and backrefs.
"""

# pyright: reportPrivateUsage=false

from collections.abc import Iterable, Iterator, Mapping
from copy import copy
from functools import cache
from typing import Any, NoReturn

from sqlalchemy.orm import (
    InstanceState,
    LoaderCallableStatus,
    Mapper,
    PassiveFlag,
    RelationshipProperty,
    make_transient,
)
from sqlalchemy.orm.attributes import flag_dirty, get_history, instance_state, set_committed_value
from sqlalchemy.orm.collections import CollectionAdapter, collection_adapter

from mesh_storage._adapters.sqlalchemy import STATE
from mesh_storage.errors import InvalidInputError

type _State = InstanceState[Any]
_NOTHING: Mapping[Any, Any] = {}

type State = InstanceState[Any]
_WITHOUT_LOADING = PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS


def is_query(relationship: RelationshipProperty[Any]) -> bool:
    """Return whether a collection is never loaded, and holds only its pending changes."""
    return relationship.lazy in ("dynamic", "write_only")


def list_edited(state: _State) -> list[str]:
    """Return the attributes that have a net change, without loading any."""
    return [name for name in state.committed_state if get_history(state.obj(), name, _WITHOUT_LOADING).has_changes()]


def is_edited(entity: object) -> bool:
    """Like `Session.is_modified`, which fails for a subclass with concrete table inheritance."""
    return bool(list_edited(instance_state(entity)))


def mark_stored(state: _State, key: Any) -> None:
    """Make an object outside a session stand for the row with this identity key, which has all its values."""
    state.key = key
    state.committed_state.clear()
    state.modified = False


def set_changes(state: _State, key: Any, stored: Mapping[str, Any], originals: Mapping[str, Any]) -> None:
    """Make an object outside a session stand for a row, of whose `stored` columns only `originals` are changed."""
    state.key = key
    for name in state.committed_state.keys() & stored.keys():
        del state.committed_state[name]
    state.committed_state.update(originals)
    state.expired_attributes.difference_update(stored)
    state.modified = bool(state.committed_state)


def fire_set(state: _State, name: str, value: Any) -> None:
    """Call the validators and `set` listeners of a column, without assigning the value."""
    implementation: Any = state.manager[name].impl
    former = state.dict.get(name, LoaderCallableStatus.NO_VALUE)
    implementation.fire_replace_event(state, state.dict, value, former, None)


def is_copy(state: _State) -> bool:
    """Return whether a stored object is a deep copy or was unpickled. Only that and a query set its identity token."""
    return "identity_token" in vars(state) and "runid" not in vars(state)


def undelete(state: _State) -> None:
    """Revive an object whose deletion was rolled back after it had left its session."""
    if state.was_deleted and state.obj() is not None:
        key = state.key
        make_transient(state.obj())
        state.key = key


class _ReplacedAdapter(CollectionAdapter):
    __slots__ = ()

    def _warn_invalidated(self) -> NoReturn:
        field = f"{self.owner_state.class_.__name__}.{self._key}"
        raise InvalidInputError(f"a read has replaced this collection; change the current {field}", field=field)


def retire(collection: Any) -> None:
    """Reject changes of a collection that its object no longer has. SQLAlchemy would only warn, and lose them."""
    adapter = collection_adapter(collection)
    adapter.__class__ = _ReplacedAdapter
    adapter.invalidated = True


class Snapshot:
    """An object's values and pending changes."""

    # Most snapshots keep these defaults, and a batch takes one for each object.
    has_joined = False
    """Whether the object has been passed to a write, or has joined the session."""
    is_inserted = False
    is_edited_by_work = False
    """Whether the thread or task of the transaction has edited the object."""
    assigned_by_others: Mapping[str, Any] = _NOTHING
    """The column values that other threads or tasks have assigned since the snapshot."""
    info: Mapping[Any, Any] = _NOTHING
    _queued: Mapping[Any, Any] = _NOTHING
    _members: Mapping[Any, Any] = _NOTHING

    def __init__(self, state: _State) -> None:
        self.values = values = state.dict.copy()
        # A scope stores this snapshot under a weak reference to the state, which a strong one here would keep alive.
        del values[STATE]
        self._key = state.key
        self._originals = state.committed_state.copy()
        self._expired = tuple(state.expired_attributes)
        own = vars(state)  # Reading the next two as attributes would create them.
        self._parents = own["parents"].copy() if "parents" in own else _NOTHING
        if queued := own.get("_pending_mutations"):
            self._queued = {name: _copy_queue(queue) for name, queue in queued.items()}
        for name, is_loadable in _list_collections(state.manager.mapper):
            if is_loadable and name in values:
                self._members = {**self._members, name: list(collection_adapter(values[name]))}
            elif not is_loadable and name in self._originals:
                self._originals[name] = _copy_queue(self._originals[name])

    def copy_as_inserted(self) -> Snapshot:
        """Return the snapshot for a new object that had the same values, and that a write has inserted."""
        copied = object.__new__(Snapshot)
        vars(copied).update(vars(self), is_inserted=True, assigned_by_others=_NOTHING)
        return copied

    def revert(self, name: str, member: Any, *, is_removal: bool) -> None:
        """Leave out a change that precedes its event, as with `pop` and in a collection that is never loaded."""
        queue: Any = self._originals.get(name)
        if hasattr(queue, "added_items"):
            if is_removal and member not in queue.deleted_items:
                queue.added_items.add(member)
            else:
                (queue.deleted_items if is_removal else queue.added_items).discard(member)
            if not (queue.added_items or queue.deleted_items):
                del self._originals[name], self.values[name]
        elif is_removal and name in self._members and not any(member is known for known in self._members[name]):
            self._members[name].append(member)

    def keep_assignment(self, name: str, value: Any) -> None:
        """Make `restore` keep an assignment that followed the snapshot."""
        self._originals.setdefault(name, self.values.get(name, LoaderCallableStatus.NO_VALUE))
        self.values[name] = value

    def restore(self, state: _State) -> None:
        make_transient(state.obj())  # Unlike `expunge`, this does not cascade, and it also revives a deleted object.
        pairs: list[tuple[Any, Any]] = [
            (state.dict, {**self.values, state.manager.STATE_ATTR: state}),
            (state.committed_state, self._originals),
            (state.parents, self._parents),
            (state._pending_mutations, self._queued),
        ]
        for live, saved in pairs:
            live.clear()
            live.update(saved)
        state.key = self._key
        state.modified = bool(self._originals)
        state.expired = False
        state.expired_attributes.update(self._expired)

    def restore_members(self, state: _State) -> None:
        """Call this after restoring all objects, because a dict or a set reads the columns of its members."""
        attributes = state.dict
        for name, members in self._members.items():
            collection = attributes[name]
            # After `host.disks = [...]`, SQLAlchemy has unlinked the former collection, so the object needs a new one.
            if (adapter := getattr(collection, "_sa_adapter", None)) is None:
                del attributes[name]
                set_committed_value(state.obj(), name, members)
                continue
            adapter.invalidated = False
            if isinstance(collection, list):  # The methods of an `OrderingList` would renumber its members.
                list.__setitem__(collection, slice(None), members)  # pyright: ignore[reportUnknownMemberType]
            else:
                adapter.clear_without_event()
                adapter.append_multiple_without_event(members)
        state.committed_state.update(self._originals)


def _copy_queue(queue: Any) -> Any:
    copied = copy(queue)
    copied.added_items = queue.added_items.__class__(queue.added_items)
    copied.deleted_items = queue.deleted_items.__class__(queue.deleted_items)
    return copied


@cache
def _list_collections(mapper: Mapper[Any]) -> list[tuple[str, bool]]:
    return [(link.key, not is_query(link)) for link in mapper.relationships if link.uselist]


class RelationshipChange:
    """The history of one relationship of one object. It lists instance states, because objects may be unhashable."""

    def __init__(self, state: State, relationship: RelationshipProperty[Any]) -> None:
        self.state = state
        self.relationship = relationship
        self._name = relationship.key
        self._entity: Any = state.obj()
        self._value = state.dict.get(self._name)
        self._is_query = relationship.lazy in ("dynamic", "write_only")
        self.is_loaded = self._name in state.dict and not self._is_query
        # The lists below have only states, which refer to their objects weakly. The history keeps those objects alive,
        # including a removed child that the caller has dropped.
        self._history = get_history(self._entity, self._name, _WITHOUT_LOADING)
        self.added, self.unchanged, self.deleted = (
            [instance_state(item) for item in items or () if item is not None] for items in self._history
        )

    @classmethod
    def find_all(cls, state: State) -> Iterator[RelationshipChange]:
        """Yield the change of each modified relationship of an object."""
        for relationship in state.mapper.relationships:
            if relationship.key in state.committed_state and not relationship.viewonly:
                yield cls(state, relationship)

    @property
    def backref(self) -> str | None:
        """The name of the relationship in the opposite direction, if there is one."""
        name = self.relationship.back_populates
        return name if isinstance(name, str) else None

    @property
    def is_cleared(self) -> bool:
        """Whether None was assigned, even if the former object is unknown."""
        return self.is_loaded and self._value is None and self._name in self.state.committed_state

    @property
    def has_none(self) -> bool:
        """Whether None was put into a collection, which the other attributes leave out."""
        return bool(self.relationship.uselist) and len(self._history.added) > len(self.added)

    @property
    def current(self) -> list[State]:
        """The related objects after the change."""
        return [*self.unchanged, *self.added]

    @property
    def original(self) -> list[State]:
        """The related objects before the change."""
        return [*self.unchanged, *self.deleted]

    def replace(self, original: list[State], current: list[State], *, is_loaded: bool) -> None:
        """Give the object another change. The caller's collection is not modified."""
        committed = self.state.committed_state
        self._drop_queued()
        if not self.relationship.uselist:
            self._set(current)
            committed[self._name] = original[0].obj() if original else LoaderCallableStatus.NO_VALUE
        elif is_loaded:
            self._set(current)
            committed[self._name] = _objects(original)
        else:
            self._queue(added=_without(current, original), deleted=_without(original, current))
        flag_dirty(self._entity)

    def mark_stored(self, items: list[State]) -> None:
        """Treat some of the added items of a collection as unchanged."""
        if self.is_loaded:
            self.state.committed_state[self._name] = _objects([*self.original, *items])
        else:
            self._queue(added=_without(self.added, items), deleted=self.deleted)

    def forget(self, items: list[State]) -> None:
        """Discard the removal of some items and, if the collection is not loaded, their addition."""
        if not self.relationship.uselist:
            self.state.committed_state[self._name] = None
        elif self.is_loaded:
            self.state.committed_state[self._name] = _objects(_without(self.original, items))
        else:
            self._queue(added=_without(self.added, items), deleted=_without(self.deleted, items))

    def settle(self, current: list[State] | None) -> None:
        """Mark the change as written. The attribute gets the objects in `current`, or else the caller's value back."""
        self._drop_queued()
        self.state.committed_state.pop(self._name, None)
        if not self.is_loaded:
            self.state.dict.pop(self._name, None)
        elif current is None:
            self.state.dict[self._name] = self._value
        else:
            self._set(current)

    def exchange(self, former: State, other: State) -> None:
        """Put another object in the place of a related one, without an event or a history."""
        if not self.is_loaded or former not in self.current:
            return
        if isinstance(self._value, list):
            # After `disks = host.disks`, the caller holds this list, so change it in place instead of replacing it.
            members: list[Any] = self._value  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
            position = [instance_state(member) for member in members].index(former)
            list.__setitem__(members, position, other.obj())  # pyright: ignore[reportUnknownMemberType]
        else:
            self._set([other if state is former else state for state in self.current])

    def _set(self, items: list[State]) -> None:
        objects = _objects(items)
        set_committed_value(
            self._entity, self._name, objects if self.relationship.uselist else next(iter(objects), None)
        )

    def _queue(self, *, added: list[State], deleted: list[State]) -> None:
        """Record a change of a collection that is not loaded. SQLAlchemy's public ways to do this fire events."""
        state: Any = self.state
        if self._is_query:
            history = state.manager[self._name].impl._modified_event(state, state.dict)
            queue = state.committed_state[self._name] = copy(history)
        else:
            state.committed_state[self._name] = LoaderCallableStatus.NO_VALUE
            queue = state._get_pending_mutation(self._name)
        queue.added_items = queue.added_items.__class__(_objects(added))
        queue.deleted_items = queue.deleted_items.__class__(_objects(deleted))

    def _drop_queued(self) -> None:
        self.state._pending_mutations.pop(self._name, None)  # pyright: ignore[reportPrivateUsage]


def _objects(states: Iterable[State]) -> list[Any]:
    return [state.obj() for state in states]


def _without(states: list[State], others: list[State]) -> list[State]:
    excluded = set(others)
    return [state for state in states if state not in excluded]
