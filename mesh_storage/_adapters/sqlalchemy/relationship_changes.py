"""Read and replace the pending change of a relationship, without firing attribute events or backrefs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from copy import copy
from typing import Any, TypeAlias

from sqlalchemy.orm import InstanceState, LoaderCallableStatus, PassiveFlag, RelationshipProperty
from sqlalchemy.orm.attributes import flag_dirty, get_history, instance_state, set_committed_value

State: TypeAlias = InstanceState[Any]
_WITHOUT_LOADING = PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS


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
        # A state refers to its object weakly, so the history must stay alive.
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
