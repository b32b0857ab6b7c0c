"""Write objects that include several reads of one row, although a Session can hold only one object per row.

One object represents each row, and receives the changes of its duplicates. `Session.merge` is no substitute: it would
overwrite rows with stale columns, and pass copies to the listeners.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from sqlalchemy.orm import ONETOMANY, RelationshipProperty
from sqlalchemy.orm.attributes import flag_modified, set_attribute
from sqlalchemy.orm.exc import StaleDataError

from mesh_storage._adapters.sqlalchemy import originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.relationship_changes import RelationshipChange, State
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.write_values import preparer_of
from mesh_storage.errors import InvalidInputError


class Duplicates(dict[State, State]):
    """The representative of each duplicate."""

    def merge(self, changes: Iterable[RelationshipChange]) -> None:
        """Give the representatives the changes of their duplicates, and put them in their place in relationships.

        Raises:
            InvalidInputError: Two objects for one row have contradictory changes.
        """
        involved = {*self, *self.values()}
        groups = defaultdict[tuple[State, RelationshipProperty[Any]], list[RelationshipChange]](list)
        owners = defaultdict[tuple[State, str | None], list[State]](list)
        for change in changes:
            if not involved.isdisjoint([change.state, *change.current, *change.deleted]):
                groups[self.get(change.state, change.state), change.relationship].append(change)
                for item in self._represent(change.added):
                    owners[item, change.backref].append(change.state)
        parents: dict[tuple[State, RelationshipProperty[Any]], State] = {}
        for (state, link), group in groups.items():
            target = RelationshipChange(state, link)
            if not (changed := [change for change in group if change.added or change.deleted or change.is_cleared]):
                target.settle(self._represent(target.current))
                continue
            combine = self._combine_collections if link.uselist else self._combine_scalars
            original, current = combine(target, changed, owners[state, link.key])
            target.replace(original, current, is_loaded=any(change.is_loaded for change in [target, *changed]))
            if link.direction is ONETOMANY or link.single_parent:
                for item in involved.intersection(original).difference(current):
                    parents_of(item)[id(link)] = False
                for item in self._represent(item for change in changed for item in change.added):
                    if parents.setdefault((item, link), state) is not state:
                        raise _contradiction(state, link.key)
        self._move_values(parents)

    def _move_values(self, parents: dict[tuple[State, RelationshipProperty[Any]], State]) -> None:
        for (item, link), state in parents.items():
            parents_of(item)[id(link)] = state
        for duplicate, representative in self.items():
            _copy_columns(duplicate, representative)
            parents_of(duplicate).clear()  # Otherwise, a later write would delete it as an orphan.

    def _represent(self, states: Iterable[State]) -> list[State]:
        return [*dict.fromkeys(self.get(state, state) for state in states)]

    def _combine_scalars(
        self, target: RelationshipChange, changes: list[RelationshipChange], owners: list[State]
    ) -> tuple[list[State], list[State]]:
        """Return the former and the new object. An assignment takes precedence over the None that a backref has set."""
        assigned = self._represent(item for change in changes for item in change.added)
        is_cleared = any(not change.current for change in changes)
        if not assigned:  # A flush may have erased the assignment from the session's object.
            assigned = self._represent(owners)
        if len(assigned) > 1 or (assigned and is_cleared and target.backref is None):
            raise _contradiction(target.state, target.relationship.key)
        return self._represent(item for change in (target, *changes) for item in change.original), assigned

    def _combine_collections(
        self, target: RelationshipChange, changes: list[RelationshipChange], owners: list[State]
    ) -> tuple[list[State], list[State]]:
        """Return the former and the new members. Exchanging one for another read of its row changes nothing."""
        added: set[State] = set()
        removed: set[State] = set()
        for change in changes:
            before = {*self._represent(change.original)}
            after = {*self._represent(change.current)}
            removed |= before - after
            # A backref cannot tell whether a many-to-many collection that is not loaded already has an item.
            if change.relationship.key in change.state.dict or change.relationship.secondary is None:
                added |= after - before
        added.difference_update(self._represent(item for change in changes for item in change.deleted))
        removed.difference_update(self._represent([*owners, *(item for change in changes for item in change.added)]))
        known = self._represent(item for change in (target, *changes) for item in (*change.current, *change.deleted))
        return [item for item in known if item not in added], [item for item in known if item not in removed]


def _copy_columns(source: State, target: State) -> None:
    columns = preparer_of(model_of(source.class_)).columns
    names = [name for name in columns.writable & originals_of(source).keys() if source.attrs[name].history.added]
    if names and (version := columns.version) and source.dict.get(version) != target.dict.get(version):
        raise StaleDataError(f"two {source.class_.__name__} objects for one row have different versions")
    for name in names:
        value = source.dict[name]
        if target.detached and name in originals_of(target) and target.dict.get(name, value) != value:
            raise _contradiction(target, name)
        set_attribute(target.obj(), name, value)
        flag_modified(target.obj(), name)


def _contradiction(state: State, name: str) -> InvalidInputError:
    field = f"{state.class_.__name__}.{name}"
    message = f"two changed objects for one row have different values of {field}; change only one of them"
    return InvalidInputError(message, field=field)
