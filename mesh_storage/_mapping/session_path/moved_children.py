"""Protect a child that moves to another parent from the writes of its former parent.

A Session flushes both sides of a move together, whereas a repository may see each side in a separate call.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import ONETOMANY, RelationshipProperty, Session, aliased
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.relationship_changes import RelationshipChange, State
from mesh_storage._mapping.model_info import model_of
from mesh_storage.errors import InvalidInputError


def skip_moved_children(session: Session, given: Iterable[Any], reachable: Iterable[Any]) -> bool:
    """Discard the removal of each child whose row already has another parent, and return whether there was one.

    The flush would delete such a row as an orphan, or set its foreign key to NULL.
    """
    requested = set(map(instance_state, given))
    removals = defaultdict[RelationshipProperty[Any], dict[RelationshipChange, list[State]]](dict)
    for state in map(instance_state, reachable):
        for change in RelationshipChange.find_all(state):
            if change.relationship.direction is ONETOMANY and state.has_identity:
                orphans = [child for child in change.deleted if parents_of(child).get(id(change.relationship)) is False]
                if children := [child for child in orphans if child.has_identity and child not in requested]:
                    removals[change.relationship][change] = children
    has_skipped = False
    for relationship, group in removals.items():
        parent_keys = _read_parent_keys(session, relationship, [child for batch in group.values() for child in batch])
        for change, children in group.items():
            key = _get_key(change.state)
            if moved := [child for child in children if parent_keys[child] and key not in parent_keys[child]]:
                _forget_removal(change, moved)
                has_skipped = True
    return has_skipped


def check_cascade(session: Session, entity: Any) -> None:
    """Check that a delete cascade, which follows the stored rows, reaches no child that has left its parent in memory.

    Raises:
        InvalidInputError: The removal or move of a child has not been written.
    """
    pending = [instance_state(entity)]
    seen = set(pending)
    while pending:
        state = pending.pop()
        for relationship in state.mapper.relationships:
            if not relationship.cascade.delete or not state.has_identity:
                continue
            change = RelationshipChange(state, relationship)
            if _has_unwritten_removal(session, change):
                field = f"{state.class_.__name__}.{relationship.key}"
                raise InvalidInputError(
                    f"the cascade would delete an object that was removed from {field} only in memory; update its "
                    "new parent first, or pass the primary key to delete all stored children",
                    field=field,
                )
            pending += [child for child in change.unchanged if child not in seen]
            seen.update(change.unchanged)


def _has_unwritten_removal(session: Session, change: RelationshipChange) -> bool:
    kept: set[Any] = set()
    for child in change.current:
        # A detached child stays in its former parent's collection when it is assigned to another parent.
        parent = parents_of(child).get(id(change.relationship), change.state)
        if parent is not False and parent.key == change.state.key:
            kept.add(child.key)
    removed = [child for child in change.original if child.has_identity and child.key not in kept]
    if not removed:
        return False
    key = _get_key(change.state)
    return any(key in keys for keys in _read_parent_keys(session, change.relationship, removed).values())


def _forget_removal(change: RelationshipChange, children: list[State]) -> None:
    change.forget(children)
    for child in children:
        parents_of(child).pop(id(change.relationship), None)
        if change.backref is not None and child.dict.get(change.backref) is None:
            child.dict.pop(change.backref, None)
            originals_of(child).pop(change.backref, None)


def _read_parent_keys(
    session: Session, relationship: RelationshipProperty[Any], children: Collection[State]
) -> dict[State, set[Any]]:
    """Return the primary keys of each child's stored parents.

    The rows are not locked, because other writes lock a parent before its children and could deadlock with this one.
    """
    parent = model_of(relationship.parent.class_)
    target = model_of(relationship.mapper.class_)
    alias = aliased(parent.model, flat=True)
    child_key = target.key_attributes  # The child has no alias, because `text()` in the join may name its table.
    query = sa.select(*child_key, *(getattr(alias, name) for name in parent.keys))
    query = query.select_from(alias).join(getattr(alias, relationship.key).of_type(target.model))
    found = defaultdict[Any, set[Any]](set)
    for row in session.execute(query.where(target.has_any_key([child.identity or () for child in children]))):
        values: tuple[Any, ...] = tuple(row)
        found[target.canonical_key(values[: len(child_key)])].add(parent.canonical_key(values[len(child_key) :]))
    return {child: found[_get_key(child)] for child in children}


def _get_key(state: State) -> Any:
    return model_of(state.class_).canonical_key(state.identity or ())
