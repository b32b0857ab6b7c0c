"""Read the loaded relationships of objects, and find the changes that a write has to follow."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from itertools import compress
from operator import not_
from typing import Any

from sqlalchemy.orm import RelationshipProperty
from sqlalchemy.orm.collections import collection_adapter

from mesh_storage._adapters.sqlalchemy import STATE, originals_of


def list_related(attributes: Mapping[str, Any], relationship: RelationshipProperty[Any]) -> list[Any]:
    """Return the objects that a relationship holds in an object's `__dict__`, without loading any."""
    value = attributes.get(relationship.key)
    if value is None or relationship.lazy in ("dynamic", "write_only"):
        return []
    return list(collection_adapter(value)) if relationship.uselist else [value]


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
