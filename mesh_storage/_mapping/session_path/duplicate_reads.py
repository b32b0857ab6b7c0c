"""Flush objects that include several reads of one row, although a Session can hold only one object per row.

One object represents each row during the flush, and carries the relationship changes of all its duplicates.
`Session.merge` is no substitute: it would overwrite rows with stale columns, and pass copies to the listeners.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from itertools import chain
from typing import Any, NamedTuple

from sqlalchemy.orm import ONETOMANY, RelationshipProperty, Session
from sqlalchemy.orm.attributes import flag_modified, instance_state, set_committed_value
from sqlalchemy.orm.exc import StaleDataError

from mesh_storage._adapters.sqlalchemy import originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.relationship_changes import RelationshipChange, State
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.write_values import preparer_of
from mesh_storage.errors import InvalidInputError

_ABSENT = object()
_Owners = dict[State, bool]
"""The objects to which a row was assigned, and whether each has exchanged another read for the representative."""


class _MergedChange(NamedTuple):
    """The combined change of one relationship of one row, in terms of representatives."""

    target: RelationshipChange
    """The representative's own change, which the combined change replaces."""
    sources: list[RelationshipChange]
    original: list[State]
    current: list[State]
    assigned: list[State]
    """The items that were assigned to the relationship, even if it already had another read of them."""


class DuplicateReads:
    """The objects of one flush that share their identity key with another object."""

    def __init__(self, session: Session, given: Collection[Any], reachable: Iterable[Any]) -> None:
        """Choose each row's representative: the session's object, or else a given object, or else the first one."""
        self._session = session
        self._given = dict.fromkeys(map(instance_state, given))
        self._states = self._given | dict.fromkeys(map(instance_state, reachable))
        self._representatives: dict[State, State] = {}
        self._merged: list[_MergedChange] = []
        self._before: dict[State, tuple[Any, dict[str, Any]]] = {}
        """Each representative, which this keeps alive, and its values before the flush."""
        by_key: dict[Any, State] = {}
        for state in self._states:
            if state.key is not None:
                in_session = session.identity_map.get(state.key)
                first = by_key.setdefault(state.key, state if in_session is None else instance_state(in_session))
                if first is not state:
                    self._representatives[state] = first
                    self._before[first] = first.obj(), dict(first.dict)

    def merge(self, nested: Iterable[Any]) -> list[Any]:
        """Move the changes of duplicates to their representatives, and return the objects to add to the session.

        `nested` has the modified related objects, which no changed relationship may lead to.

        Raises:
            InvalidInputError: Two reads of one row have contradictory changes.
        """
        roots = self._represent([*self._given, *map(instance_state, nested)])
        if self._representatives:
            groups = self._group_changes()
            owners = self._find_new_owners(chain.from_iterable(groups.values()))
            self._merged = [
                self._combine(state, relationship, changes, owners[state, relationship.key])
                for (state, relationship), changes in groups.items()
            ]
            displaced = [state for state in self._given if state in self._representatives]
            for state in displaced:
                _check_columns(state, self._representatives[state])
            for state in displaced:
                _move_columns(state, self._representatives[state])
            for target, sources, original, current, _ in self._merged:
                target.replace(original, current, is_loaded=any(source.is_loaded for source in [target, *sources]))
                if target.relationship.cascade.save_update:
                    roots += [state for state in (*current, *original) if state in self._states]
            self._track_parents()
        return [state.obj() for state in roots if state.session is None or state in self._given]

    def settle(self) -> None:
        """Mark the merged changes as written, and pass the columns that the flush has set on to the duplicates."""
        for target, sources, _, current, _ in self._merged:
            for change in {target, *sources}:
                own = {self._representatives.get(item, item): item for item in change.current}
                change.settle(None if own.keys() == set(current) else [own.get(item, item) for item in current])
        for state, representative in self._representatives.items():
            parents_of(state).clear()
            parents_of(state).update(parents_of(representative))
            if representative.persistent:
                self._copy_written_columns(representative, state)
            state.modified = bool(originals_of(state))

    def _represent(self, states: Iterable[State]) -> list[State]:
        return [*dict.fromkeys(self._representatives.get(state, state) for state in states)]

    def _group_changes(self) -> dict[tuple[State, RelationshipProperty[Any]], list[RelationshipChange]]:
        """Return the changes that involve a row with duplicates, by representative and relationship."""
        involved = self._representatives.keys() | self._before.keys()
        groups = defaultdict[tuple[State, RelationshipProperty[Any]], list[RelationshipChange]](list)
        for state in self._states | dict.fromkeys(map(instance_state, chain(self._session.new, self._session.dirty))):
            for change in RelationshipChange.find_all(state):
                if not involved.isdisjoint([state, *change.current, *change.deleted]):
                    groups[self._representatives.get(state, state), change.relationship].append(change)
        return groups

    def _find_new_owners(self, changes: Iterable[RelationshipChange]) -> defaultdict[tuple[State, str], _Owners]:
        """Return the objects to which each row was assigned, by the row's representative and the name of its backref.

        The backref itself no longer records the assignment if an earlier call has flushed its object.
        """
        owners = defaultdict[tuple[State, str], _Owners](dict)
        for change in changes:
            if change.backref is not None:
                exchanged = {*change.added} & {*self._represent(change.deleted)}
                for item in self._represent(change.added):
                    owners[item, change.backref][change.state] = item in exchanged
        return owners

    def _combine(
        self,
        state: State,
        relationship: RelationshipProperty[Any],
        changes: list[RelationshipChange],
        owners: _Owners,
    ) -> _MergedChange:
        """Combine the changes of one relationship.

        Replacing an item with another read of its row removes the one and assigns the other, and backrefs repeat both
        steps on the other side. An assignment therefore takes precedence over a removal.
        """
        own = [change for change in changes if change.state is state]
        target = own[0] if own else RelationshipChange(state, relationship)
        assigned = self._represent(item for change in changes for item in change.added)
        deleted = self._represent(item for change in changes for item in change.deleted)
        if not relationship.uselist:
            is_cleared = any(not change.current for change in changes)
            if is_cleared and not assigned:  # A flush or rollback may have erased the assignment of the session's read.
                assigned = self._represent(owner for owner, has_exchanged in owners.items() if has_exchanged)
            if len(assigned) > 1 or (assigned and is_cleared and not relationship.back_populates):
                raise _contradiction(state, relationship.key)
            unchanged = self._represent(item for change in changes for item in change.unchanged)
            current = assigned or ([] if is_cleared else unchanged)
            return _MergedChange(target, changes, deleted or unchanged, current, assigned)
        added: set[State] = set()
        removed: set[State] = set()
        for change in changes:
            before = set(self._represent(change.original))
            after = set(self._represent(change.current))
            removed |= before - after
            # A backref cannot tell whether a many-to-many collection that is not loaded already has an item.
            if relationship.key in change.state.dict or relationship.secondary is None:
                added |= after - before
        added.difference_update(deleted)
        removed.difference_update(assigned, self._represent(owners))
        # A backref may have queued objects that this call does not write. Their own side still records the change.
        foreign = {item for item in added | removed if item not in self._states and item.session is None}
        known = self._represent(item for change in (target, *changes) for item in (*change.current, *change.deleted))
        original = [item for item in known if item not in added and item not in foreign]
        current = [item for item in known if item not in removed and item not in foreign]
        return _MergedChange(target, changes, original, current, assigned)

    def _track_parents(self) -> None:
        """Record which representatives have lost their parent, and so are deleted as orphans or get a NULL key."""
        tracked = [merged for merged in self._merged if _tracks_parents(merged.target.relationship)]
        for target, _, original, current, _ in tracked:
            for item in (set(original) - set(current)) & self._before.keys():
                parents_of(item)[id(target.relationship)] = False
        for target, _, _, _, assigned in tracked:
            for item in self._before.keys() & assigned:
                parents_of(item)[id(target.relationship)] = target.state

    def _copy_written_columns(self, representative: State, duplicate: State) -> None:
        """Update a duplicate's foreign keys, version and so on. A duplicate that was stale keeps its old version."""
        entity, before = self._before[representative]
        model = model_of(duplicate.class_)
        overwritten = preparer_of(model).columns.overwritten
        for name, column in model.columns.items():
            value = duplicate.dict.get(name, _ABSENT)
            is_written = representative.dict.get(name, _ABSENT) is not before.get(name, _ABSENT)
            if duplicate in self._given:
                originals_of(duplicate).pop(name, None)
                is_outdated = is_written or name in overwritten or value is _ABSENT or is_sql(value.__class__)
            else:
                is_comparable = is_written and name in before and name in duplicate.dict
                is_outdated = is_comparable and column.type.compare_values(value, before[name]) is True
                is_outdated = is_outdated and name not in originals_of(duplicate)
            if is_outdated and name not in model.unlisted:
                set_committed_value(duplicate.obj(), name, getattr(entity, name))


def _tracks_parents(relationship: RelationshipProperty[Any]) -> bool:
    return relationship.direction is ONETOMANY or relationship.single_parent


def _check_columns(given: State, in_session: State) -> None:
    """Check that a given object's column changes can be written together with those of the session's object."""
    model = model_of(given.class_)
    changed = originals_of(in_session).keys() & model.columns.keys()
    for name in changed & originals_of(given).keys():
        if model.columns[name].type.compare_values(given.dict.get(name), in_session.dict.get(name)) is not True:
            raise _contradiction(given, name)
    version = preparer_of(model).columns.version
    if version in given.dict and version not in originals_of(given):
        assert version is not None
        if not changed and given.dict[version] != in_session.dict.get(version) and in_session.session is not None:
            in_session.session.refresh(in_session.obj(), model.columns.keys() - model.unlisted)
        if given.dict[version] != getattr(in_session.obj(), version):
            raise _contradiction(given, version) if changed else StaleDataError


def _move_columns(given: State, in_session: State) -> None:
    for name in originals_of(given).keys() & model_of(given.class_).columns.keys():
        in_session.dict[name] = given.dict.get(name)
        flag_modified(in_session.obj(), name)
        originals_of(in_session)[name] = originals_of(given)[name]


def _contradiction(state: State, name: str) -> InvalidInputError:
    field = f"{state.class_.__name__}.{name}"
    return InvalidInputError(
        f"two changed objects for one row have different values of {field}; change only one of them", field=field
    )
