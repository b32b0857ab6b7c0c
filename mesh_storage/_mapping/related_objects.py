"""Read the loaded relationships of objects, and find the changes that a write has to follow."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cache
from itertools import compress
from operator import not_
from typing import Any

from sqlalchemy.orm import InstanceState, RelationshipProperty
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.orm.collections import collection_adapter

from mesh_storage._adapters.sqlalchemy import STATE, originals_of, parents_of

_State = InstanceState[Any]
Loaded = tuple[_State, RelationshipProperty[Any]]
"""A relationship of one object."""


def is_query(relationship: RelationshipProperty[Any]) -> bool:
    """Return whether a collection is never loaded, and holds only its pending changes."""
    return relationship.lazy in ("dynamic", "write_only")


def list_related(attributes: Mapping[str, Any], relationship: RelationshipProperty[Any]) -> list[Any]:
    """Return the objects that a relationship holds in an object's `__dict__`, without loading any."""
    value = attributes.get(relationship.key)
    if value is None or is_query(relationship):
        return []
    return list(collection_adapter(value)) if relationship.uselist else [value]


def list_loaded(states: Iterable[_State]) -> list[Loaded]:
    return [(state, link) for state in states for link in list_loadable(state.mapper) if link.key in state.dict]


def list_members(loaded: Iterable[Loaded]) -> set[_State]:
    return {instance_state(member) for state, link in loaded for member in list_related(state.dict, link)}


def list_loadable(mapper: Any) -> list[RelationshipProperty[Any]]:
    return [link for link in mapper.relationships if not is_query(link)]


def list_cascade(roots: set[_State]) -> set[_State]:
    """Return these objects and the loaded ones that their delete cascades reach."""
    reached = set(roots)
    level = roots
    while level := list_members((state, link) for state, link in list_loaded(level) if link.cascade.delete) - reached:
        reached |= level
    return reached


def find_orphans(dirty: Iterable[Any]) -> set[_State]:
    """Return the objects that have lost their parent through the changes of these objects."""
    candidates = {*map(instance_state, dirty)}
    for state, link in list_loaded(candidates):
        if link.cascade.delete_orphan and link.key in originals_of(state):
            removed = state.attrs[link.key].history.deleted
            candidates.update(instance_state(entity) for entity in removed if entity is not None)
    return {state for state in candidates if False in parents_of(state).values()}


def correct_members(
    owner: _State, link: RelationshipProperty[Any], *, added: Collection[_State] = (), removed: Collection[_State] = ()
) -> None:
    """Correct what a relationship has loaded, but keep its pending changes and the collection that the caller holds."""

    def correct(members: list[Any]) -> list[Any]:
        kept = [member for member in members if instance_state(member) not in removed]
        return kept + [state.obj() for state in added]

    original = originals_of(owner).get(link.key)
    members = correct(list_related(owner.dict, link))
    set_committed_value(owner.obj(), link.key, members if link.uselist else next(iter(members), None))
    if link.uselist and original is not None:
        originals_of(owner)[link.key] = correct(original)


def changed_relationships(attributes: Mapping[str, Any]) -> list[str]:
    """Return the names of the relationships that the caller has modified on an object.

    The list is empty for a persistent object, because the object's session will flush the changes.
    """
    state = attributes.get(STATE)
    if state is None or (state.has_identity and state.session is not None):
        return []
    return [
        relationship.key
        for relationship in state.mapper.relationships
        if relationship.key in attributes
        and relationship.key in originals_of(state)
        and not relationship.viewonly
        and (state.has_identity or any(related is not None for related in state.attrs[relationship.key].history.added))
    ]


def with_related(given: list[Any]) -> list[Any]:
    """Return the given objects and all objects reachable through their modified relationships."""
    found = {id(entity): entity for entity in given}
    pending = list(given)
    while pending:
        state = instance_state(pending.pop())
        for name in changed_relationships(state.dict):
            for related in state.attrs[name].history.sum():
                if related is not None and id(related) not in found:
                    found[id(related)] = related
                    pending.append(related)
    return list(found.values())


def find_nested_changes(attribute_dicts: Iterable[dict[str, Any]]) -> list[Any]:
    """Return the detached objects with a modified relationship that a save-update cascade reaches from these objects.

    The search does not turn back from a parent to its other children. Otherwise, updating each of many children would
    take quadratic time.
    """
    pending: list[tuple[dict[str, Any], object]] = [(attributes, None) for attributes in attribute_dicts]
    seen = {id(attributes) for attributes, _ in pending}
    changed: list[Any] = []
    while pending:
        attributes, way_back = pending.pop()
        state = attributes.get(STATE)
        if state is None:
            continue
        for relationship in state.mapper.relationships:
            if relationship.key == way_back or relationship.viewonly or not relationship.cascade.save_update:
                continue
            members = list_related(attributes, relationship)
            dicts: list[dict[str, Any]] = list(map(vars, members))
            # Most members lead no further. Skip those without a Python loop, because every update visits all of them.
            is_end = _name_onward(relationship).isdisjoint
            for related, values in compress(zip(members, dicts, strict=True), map(not_, map(is_end, dicts))):
                if id(values) in seen or STATE not in values or values[STATE].session is not None:
                    continue
                seen.add(id(values))
                pending.append((values, relationship.back_populates))
                if values[STATE].has_identity and originals_of(values[STATE]) and changed_relationships(values):
                    changed.append(related)
    return changed


@cache
def _name_onward(relationship: RelationshipProperty[Any]) -> frozenset[str]:
    """Return the names of the related objects' relationships, except the one that leads back."""
    names = (onward.key for mapper in relationship.mapper.self_and_descendants for onward in mapper.relationships)
    return frozenset(name for name in names if name != relationship.back_populates)
