"""Copy related objects together with their pending changes."""

# pyright: reportPrivateUsage=false

from collections.abc import Callable, Iterable
from copy import copy
from typing import Any

from sqlalchemy.orm import LoaderCallableStatus, RelationshipProperty
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.orm.collections import collection_adapter

from mesh_storage._adapters.sqlalchemy.mutable import share_value
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange, State, is_query


def copy_objects(states: Iterable[State]) -> dict[State, Any]:
    """Return a copy of each object, with its pending changes. The copies are related to each other, like the originals.

    Unlike `Session.merge`, this keeps the histories, runs no validators, and needs no query.
    """
    copies = {state: state.manager.new_instance() for state in states}

    def convert(value: Any) -> Any:
        is_related = value is not None and not isinstance(value, LoaderCallableStatus)
        return copies.get(instance_state(value), value) if is_related else value

    for state, copied in copies.items():
        _copy_attributes(state, instance_state(copied))
    # The relationships need a second pass. A collection that is a dict or a set reads the columns of its members for
    # their keys or hashes, so all copies must have their columns first.
    for state, copied in copies.items():
        target = instance_state(copied)
        for link in state.mapper.relationships:
            _copy_relationship(state, target, link, convert)
        for key, parent in vars(state).get("parents", {}).items():
            target.parents[key] = instance_state(copies[parent]) if parent in copies else parent
        target.modified = bool(target.committed_state)
    return copies


def _copy_attributes(source: State, target: State) -> None:
    mapper = source.mapper
    # The relationships are copied later. A composite needs no copy, because SQLAlchemy builds it from its columns when
    # it is first read.
    skipped = {source.manager.STATE_ATTR, *mapper.relationships.keys(), *mapper.composites.keys()}
    for name in source.dict.keys() - skipped:
        share_value(source, target, name)
    pickled: Any = object.__getstate__(source.obj())
    if isinstance(pickled, tuple):  # pydantic keeps its private attributes in slots.
        for name, value in pickled[1].items():  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
            if name != "__dict__":
                object.__setattr__(target.obj(), name, copy(value))  # pyright: ignore[reportUnknownArgumentType]
    target.key = source.key
    target.committed_state.update(item for item in source.committed_state.items() if item[0] not in skipped)
    target.expired_attributes.update(source.expired_attributes)
    for name in vars(source).keys() & ("load_options", "load_path", "callables", "info"):
        setattr(target, name, vars(source)[name] if name == "load_path" else copy(vars(source)[name]))


def _copy_relationship(
    source: State, target: State, link: RelationshipProperty[Any], convert: Callable[[Any], Any]
) -> None:
    name = link.key
    is_changed = name in source.committed_state
    original = source.committed_state.get(name)
    if name in source.dict and not is_query(link):
        value = source.dict[name]
        members = [convert(member) for member in collection_adapter(value)] if link.uselist else convert(value)
        set_committed_value(target.obj(), name, members)
    elif is_changed and link.uselist:  # A collection that is not loaded holds only its pending changes.
        change = RelationshipChange(source, link)
        added, deleted = (
            [instance_state(convert(item.obj())) for item in items] for items in (change.added, change.deleted)
        )
        RelationshipChange(target, link).replace(deleted, added, is_loaded=False)
        return
    if is_changed and link.uselist and not isinstance(original, LoaderCallableStatus):
        target.committed_state[name] = [convert(member) for member in original or ()]
    elif is_changed:
        target.committed_state[name] = convert(original)
