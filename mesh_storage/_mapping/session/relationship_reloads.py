"""Reload the relationships of a Session's objects, and keep the collections that the caller may hold.

A query skips a relationship that is already loaded. A reload therefore takes it from its object first. If the query
then finds the same members, the object gets its former collection back, so `disks = host.disks` stays usable.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from sqlalchemy.orm import InstanceState, RelationshipProperty, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.loader_options import (
    forget_polymorphic_options,
    inherit_load_options,
    watching_lookups,
)
from mesh_storage._adapters.sqlalchemy.object_state import retire
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.related_objects import Loaded, list_members, list_related
from mesh_storage._mapping.session.load_filters import WHOLE, LoadFilter
from mesh_storage._mapping.session.reader import fetch_unique, list_entities, load_whole, sort_collections

type _State = InstanceState[Any]


class UnloadedRelationships:
    """The relationships that have been taken from their objects, so that a query loads them again."""

    def __init__(self, loaded: Iterable[Loaded] = ()) -> None:
        self._former: dict[Loaded, tuple[Any, Any]] = {}
        self.unload(loaded)

    def unload(self, loaded: Iterable[Loaded]) -> None:
        """Take those of the relationships that have no pending change."""
        for state, link in loaded:
            if link.key in state.dict and link.key not in originals_of(state):
                self._former[state, link] = state.obj(), state.dict.pop(link.key)

    def list_different(self) -> list[Loaded]:
        """Return the relationships for which the query has found other objects."""
        return [
            (state, link)
            for (state, link), (_, former) in self._former.items()
            if link.key in state.dict
            and identify_members(state.dict, link) != identify_members({link.key: former}, link)
        ]

    def restore(self) -> None:
        """Restore the relationships that the query has not loaded, and a collection if it has the same members."""
        for (state, link), (entity, former) in self._former.items():
            if state.dict.setdefault(link.key, former) is not former and link.uselist:
                _keep_or_retire(entity, link, former)
            forget_polymorphic_options(list_members([(state, link)]))
        self._former.clear()


def identify_members(attributes: Mapping[str, Any], link: RelationshipProperty[Any]) -> set[Any]:
    return {instance_state(member).key for member in list_related(attributes, link)}


def reload_relationships(session: Session, filters: Mapping[Loaded, LoadFilter]) -> None:
    """Load relationships with their filters, with one query for all objects that have the same class and filter."""
    groups = defaultdict[tuple[Any, RelationshipProperty[Any], LoadFilter | None], dict[_State, LoadFilter]](dict)
    for (state, link), load_filter in filters.items():
        if state.persistent and state.obj() is not None and link.key not in originals_of(state):
            # A filter that lists its members belongs to one object. `_reload_members` combines all of those.
            shared = load_filter if load_filter.members is None else None
            groups[state.class_, link, shared][state] = load_filter
    for (_, link, shared), group in groups.items():
        unloaded = UnloadedRelationships((state, link) for state in group)
        try:
            if shared is None:
                _reload_members(session, link, group)
            else:
                _load(session, link, list(group), shared)
        finally:
            unloaded.restore()


def _load(session: Session, link: RelationshipProperty[Any], parents: list[_State], load_filter: LoadFilter) -> None:
    model = model_of(parents[0].class_)
    narrowed = link.class_attribute.and_(*load_filter.criteria) if load_filter.criteria else link
    loader = load_whole(narrowed)
    query = model.entities.where(model.has_any_key([state.identity or () for state in parents]))
    query = query.options(loader, *load_filter.options).execution_options(**load_filter.execution_options)
    new_keys: set[Any] = set()

    def collect_new(key: Any, found: Any) -> None:
        if found is None:
            new_keys.add(key)

    with session.no_autoflush, watching_lookups(session, collect_new):
        rows = fetch_unique(session.execute(query))
    sort_collections(list_entities(rows), [link])
    # The reload may have found children that the session did not have. They inherit the options of the parent's query,
    # such as `with_loader_criteria`, so that their own lazy loads are filtered too.
    for parent in parents:
        for member in list_members([(parent, link)]):
            if member.key in new_keys:
                inherit_load_options(member, parent, link)


def _reload_members(session: Session, link: RelationshipProperty[Any], group: dict[_State, LoadFilter]) -> None:
    """Load those of the known members that still belong to their parents, in their former order."""
    identities = [key[1] for load_filter in group.values() for key in load_filter.members or ()]
    if identities and link.entity.is_aliased_class:
        _load(session, link, list(group), WHOLE)
    elif identities:
        _load(session, link, list(group), LoadFilter((model_of(link.mapper.class_).has_any_key(identities),)))
    for state, load_filter in group.items():
        if link.key in state.dict or not identities:
            found = {instance_state(member).key: member for member in list_related(state.dict, link)}
            members = [found[key] for key in load_filter.members or () if key in found]
            value = members if link.uselist else next(iter(members), None)
            set_committed_value(state.obj(), link.key, value)


def _keep_or_retire(entity: Any, link: RelationshipProperty[Any], former: Any) -> None:
    """Give an object its former collection back if a reload has found the same members. Otherwise, retire that one."""
    attributes = entity.__dict__
    members = list_related(attributes, link)
    before = [id(member) for member in list_related({link.key: former}, link)]
    now = [id(member) for member in members]
    has_same_keys = not hasattr(former, "keys") or former.keys() == attributes[link.key].keys()
    has_same_members = before == now if link.order_by else set(before) == set(now)
    if has_same_keys and has_same_members:
        attributes[link.key] = former
        return
    retire(former)
    # A member that another transaction has moved here may still be recorded under its former parent. SQLAlchemy makes a
    # child an orphan only if it leaves the recorded parent, so it would ignore a removal from this collection.
    for member in members:
        parents = parents_of(instance_state(member))
        if (parent := parents.get(id(link))) and link.key not in originals_of(parent):
            del parents[id(link)]
