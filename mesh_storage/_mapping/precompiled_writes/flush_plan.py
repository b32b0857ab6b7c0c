"""Plan a flush that has only plain rows to write, in the order in which SQLAlchemy would write them.

Such a flush inserts objects, changes columns, and deletes objects that no relationship has to follow. The only changes
of relationships that it makes are those that give a new object its parent.

Without listeners, the writes of all models travel together. Otherwise, each model is written between its events.
"""

from collections.abc import Callable, Collection, Iterator
from functools import lru_cache
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from operator import attrgetter
from typing import Any, NamedTuple

from sqlalchemy.orm import MANYTOONE, ONETOMANY, InstanceState, Mapper, RelationshipProperty, Session, UOWTransaction
from sqlalchemy.orm.attributes import set_attribute

from mesh_storage._adapters.sqlalchemy import events_of, originals_of
from mesh_storage._adapters.sqlalchemy.explicit_nulls import has_explicit_nulls
from mesh_storage._adapters.sqlalchemy.flush import get_deleted, get_flush_order, get_modified, get_new, mark_flushed
from mesh_storage._adapters.sqlalchemy.flush_events import executing, reset_late_edits
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange, is_query
from mesh_storage._mapping.allowlist import WRITES, allowlist_of
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.precompiled_writes.listened_rows import Execute, ListenedRows, has_after_flush_listeners
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel, find_plain_model
from mesh_storage._mapping.precompiled_writes.row_binding import (
    Change,
    UpdateWrite,
    Write,
    bind_deletes,
    bind_inserts,
    bind_updates,
)
from mesh_storage._mapping.session.statement_scope import Catalog

type _State = InstanceState[Any]

_get_key = attrgetter("key")


class _NotPlainError(Exception):
    """The flush needs SQLAlchemy's unit of work."""


class _Link(NamedTuple):
    """A new object's foreign key, whose value the parent may get only from its own INSERT."""

    child: _State
    name: str
    parent: _State
    parent_name: str


class _ModelChanges:
    """The objects of one model that a flush writes."""

    def __init__(self, plain: PlainModel) -> None:
        self.plain = plain
        self.new: list[_State] = []
        self.edited: list[_State] = []
        self.deleted: list[_State] = []
        self.links: list[_Link] = []
        self.updates: list[Change] = []

    def copy_parent_keys(self) -> None:
        for child, name, parent, parent_name in self.links:
            set_attribute(child.obj(), name, getattr(parent.obj(), parent_name))


class FlushPlan:
    """The writes of one flush. Creating a plan has no side effect, so the caller can still leave it to SQLAlchemy."""

    _context: UOWTransaction | None = None
    """The object that the listeners get, if there are any."""

    def __init__(self, session: Session, is_allowed: Callable[[ModelInfo[Any]], bool]) -> None:
        self._session = session
        self._is_allowed = is_allowed
        self._by_mapper: dict[Mapper[Any], _ModelChanges] = {}
        self._pending = get_new(session)
        self._new = list(self._pending)
        self._deleted = list(get_deleted(session))
        self._edited = list(get_modified(session).difference(self._deleted))
        self._expiring: list[UpdateWrite] = []
        self._has_listeners = has_after_flush_listeners(session)
        for state in self._edited:
            self._add_edited(state)
        for state in self._new:
            self._add_new(state)
        for state in self._deleted:
            self._add_deleted(state)
        self._ordered = list(self._by_mapper.values())
        if self._new or len(self._edited) + len(self._deleted) > 1:
            for changes in self._ordered:
                self._check_keys(changes)
            self._ordered = self._sort_models()

    def execute(self, execute: Execute, catalog: Catalog, context: UOWTransaction | None) -> None:
        """Write the rows, and emit the events up to `after_flush`. `context` is the one that `before_flush` has had."""
        if not self._has_listeners:
            stages = self._bind_stages()
            while execute(lambda: next(stages, ())):
                pass
            return
        self._context = context = context or UOWTransaction(self._session)
        with executing(context, saved=[*self._new, *self._edited], deleted=self._deleted):
            for changes in self._ordered:
                changes.copy_parent_keys()
                if states := [*changes.new, *changes.edited]:
                    ListenedRows(changes.plain, context, execute, catalog).save(states)
            for changes in self._ordered:
                if changes.deleted:
                    ListenedRows(changes.plain, context, execute, catalog).delete(changes.deleted)
        events_of(self._session).after_flush(self._session, context)

    def _bind_stages(self) -> Iterator[list[Write]]:
        """Yield the writes that can travel together. The caller must execute and fill each list before the next."""
        writes: list[Write] = []
        for changes in self._ordered:
            # A child needs the key that its new parent's INSERT returns, so the earlier writes have to be sent first.
            if writes and any(link.parent.key is None for link in changes.links):
                yield writes
                writes = []
            changes.copy_parent_keys()
            if changes.updates:
                updates = bind_updates(changes.plain, changes.updates)
                self._expiring += [write for write in updates if write.expired or write.returned_early]
                writes += updates
            if changes.new:
                writes += bind_inserts(changes.plain, [state.dict for state in changes.new])
        for changes in self._ordered:
            if changes.deleted:
                writes.append(bind_deletes(changes.plain, changes.deleted))
        if writes:
            yield writes

    def finish(self, catalog: Catalog) -> None:
        """Tell the session that its objects are written."""
        if self._context is not None:
            self._finish_with_events(self._context)
            return
        mark_flushed(self._session, new=self._new, edited=self._edited, deleted=self._deleted)
        entities: dict[int, object] = {}
        for write in self._expiring:
            if expired := write.list_expired(catalog):
                entities = entities or {id(state.dict): state.obj() for state in self._edited}
                for row in write.rows:
                    self._session.expire(entities[id(row)], expired)

    def _finish_with_events(self, context: UOWTransaction) -> None:
        session = self._session
        keys = {name for changes in self._ordered for name in changes.plain.model.keys}
        if all(keys.isdisjoint(originals_of(state)) for state in self._edited):
            mark_flushed(session, new=self._new, edited=self._edited, deleted=self._deleted)
        else:  # A listener may have changed a primary key.
            context.finalize_flush_changes()
        reset_late_edits(session)
        events_of(session).after_flush_postexec(session, context)

    def _admit(self, state: _State) -> _ModelChanges:
        """Return the changes of an object's model, unless the model or the object needs SQLAlchemy's flush."""
        changes = self._by_mapper.get(state.manager.mapper)
        if changes is None:
            model = model_of(state.class_)
            if not self._is_allowed(model) or (plain := find_plain_model(model)) is None:
                raise _NotPlainError
            changes = self._by_mapper[model.mapper] = _ModelChanges(plain)
            self._has_listeners |= plain.has_delete_listeners() or allowlist_of(model).blocks(WRITES, model.mapper)
        # After `host.disks.remove(disk)`, the disk's parent is recorded as False. With `delete-orphan`, the flush then
        # has to delete it, which only SQLAlchemy's unit of work does.
        if "parents" in vars(state) and False in state.parents.values():
            raise _NotPlainError
        return changes

    def _add_edited(self, state: _State) -> None:
        changes = self._admit(state)
        plain = changes.plain
        changes.edited.append(state)
        # `ListenedRows` finds the changes itself, after the `before_update` listeners, and hands those that are not
        # plain to SQLAlchemy. Without relationships, no change of a column can concern another object.
        if self._has_listeners and not plain.is_related:
            return
        if (changed := plain.list_changed(state)) is None:
            raise _NotPlainError
        if changed:
            changes.updates.append(Change(state.identity or (), state.dict, changed))
        # The remaining edits are assignments of equal values, which need no write, or changes of relationships.
        if len(changed) < len(originals_of(state)):
            self._add_relationships(state, plain)

    def _add_new(self, state: _State) -> None:
        changes = self._admit(state)
        if has_explicit_nulls(state):
            raise _NotPlainError
        values: dict[str, object] = state.dict
        for value in values.values():
            kind: type = type(value)
            if is_sql(kind):
                raise _NotPlainError
        self._add_relationships(state, changes.plain)
        changes.new.append(state)

    def _add_deleted(self, state: _State) -> None:
        changes = self._admit(state)
        plain = changes.plain
        # The deletion has to cascade or unlink children, or the caller has also changed the object's key.
        if not plain.deletes_alone(state) or not originals_of(state).keys().isdisjoint(plain.model.keys):
            raise _NotPlainError
        changes.deleted.append(state)

    def _add_relationships(self, state: _State, plain: PlainModel) -> None:
        for name, link in plain.links.items():
            if name in originals_of(state):
                self._add_relationship(state, link)

    def _add_relationship(self, state: _State, link: RelationshipProperty[Any]) -> None:
        """Accept a changed relationship if it only connects new objects with their parents."""
        is_new = state.key is None
        if link.secondary is not None or is_query(link) or not (is_new or link.uselist):
            raise _NotPlainError
        change = RelationshipChange(state, link)
        if change.deleted or change.has_none or any(member.mapper is not link.mapper for member in change.added):
            raise _NotPlainError
        if link.direction is ONETOMANY:
            for child in change.added:
                self._link(child, state, link)
        elif change.added:
            self._link(state, change.added[0], link)
        elif any(state.dict.get(name) is not None for name, _ in _list_copied(link)):
            # In `Disk(host=None, host_id=1)`, the relationship contradicts the foreign key, which SQLAlchemy's flush
            # would then clear.
            raise _NotPlainError

    def _link(self, child: _State, parent: _State, link: RelationshipProperty[Any]) -> None:
        if child not in self._pending or parent.session_id != child.session_id or parent.was_deleted:
            raise _NotPlainError
        for name, parent_name in _list_copied(link):
            if parent.key is not None and parent_name not in parent.dict:
                raise _NotPlainError
            self._admit(child).links.append(_Link(child, name, parent, parent_name))

    def _check_keys(self, changes: _ModelChanges) -> None:
        """Leave missing, duplicate and unsortable keys to SQLAlchemy, which has its own errors for them."""
        plain = changes.plain
        model = plain.model
        linked = {(link.child, link.name) for link in changes.links}
        # The same foreign key of a new object would be copied from two different parents.
        if len(linked) < len(set(changes.links)):
            raise _NotPlainError
        # A new object takes its primary key from its parent, so it may get that of an object which this flush deletes.
        # SQLAlchemy turns such a pair into one UPDATE.
        if changes.deleted and any(name in model.keys for _, name in linked):
            raise _NotPlainError
        try:
            changes.edited.sort(key=_get_key)
            changes.deleted.sort(key=_get_key)
            for state in changes.new:
                key = [state.dict.get(name) for name in model.keys]
                missing = {name for name, value in zip(model.keys, key, strict=True) if value is None}
                if any((state, name) not in linked for name in missing - plain.generated_keys):
                    raise _NotPlainError
                if not missing and model.mapper.identity_key_from_primary_key(tuple(key)) in self._session.identity_map:
                    raise _NotPlainError
        except TypeError as error:
            raise _NotPlainError from error

    def _sort_models(self) -> list[_ModelChanges]:
        states = (*self._new, *self._edited, *self._deleted)
        if len(states) == 1 and not any(changes.links for changes in self._by_mapper.values()):
            return list(self._by_mapper.values())
        order = _find_order(frozenset(changes.plain for changes in self._by_mapper.values()))
        # SQLAlchemy sorts single objects, and not models, if related objects are deleted or form a tree.
        if order is None or (self._deleted and order.are_related):
            raise _NotPlainError
        if self._has_listeners and not order.is_certain:
            raise _NotPlainError
        if order.recursive:
            for state in states:
                if not order.recursive.isdisjoint((*state.dict, *originals_of(state))):
                    raise _NotPlainError
        return [self._by_mapper[mapper] for mapper in order.mappers]


def plan_flush(session: Session, is_allowed: Callable[[ModelInfo[Any]], bool]) -> FlushPlan | None:
    """Return the plan for a session's pending changes, or None if SQLAlchemy has to write them.

    `is_allowed` tells whether precompiled statements may write a model.
    """
    try:
        return FlushPlan(session, is_allowed)
    except _NotPlainError:
        return None


class _Order(NamedTuple):
    """The order in which a flush writes some models."""

    mappers: list[Mapper[Any]]
    are_related: bool
    recursive: frozenset[str]
    """The names of the relationships from a model to itself."""
    is_certain: bool
    """False if SQLAlchemy may order unrelated models differently, depending on which relationships are loaded."""


@lru_cache(256)
def _find_order(models: Collection[PlainModel]) -> _Order | None:
    """Sort parents before their children, and otherwise by name. Return None if the order is not that simple."""
    by_base = {plain.model.mapper.base_mapper: plain for plain in models}
    parents: dict[Mapper[Any], set[Mapper[Any]]] = {base: set() for base in by_base}
    recursive: set[str] = set()
    are_related = False
    for base, plain in by_base.items():
        for link in plain.links.values():
            other = link.mapper.base_mapper
            are_related |= other in by_base
            if other is base:
                recursive.add(link.key)
            elif other in by_base and link.direction is MANYTOONE:
                parents[base].add(other)
            elif other in by_base and link.direction is ONETOMANY:
                parents[other].add(base)
    if len(by_base) < len(models) or any(_has_undeclared_parent(base, parents) for base in by_base):
        return None
    sorter = TopologicalSorter(parents)
    try:
        sorter.prepare()
    except CycleError:
        return None
    ordered: list[Mapper[Any]] = []
    while level := sorter.get_ready():
        ordered += sorted(level, key=get_flush_order)
        sorter.done(*level)
    # SQLAlchemy writes a model one step later if an object has loaded a relationship to a model outside this flush, to
    # its own model, or through an association table. Listeners would notice that order, so it is certain only without
    # such relationships, or if each model is the parent of the next.
    are_links_known = all(
        link.secondary is None and link.mapper.base_mapper in by_base.keys() - {base}
        for base, plain in by_base.items()
        for link in plain.links.values()
    )
    is_chain = all(earlier in parents[later] for earlier, later in pairwise(ordered))
    mappers = [by_base[base].model.mapper for base in ordered]
    return _Order(mappers, are_related, frozenset(recursive), is_certain=are_links_known or is_chain)


def _has_undeclared_parent(child: Mapper[Any], parents: dict[Mapper[Any], set[Mapper[Any]]]) -> bool:
    """Return whether a foreign key without a relationship makes the flush rely on the exact order of SQLAlchemy."""
    others = parents.keys() - parents[child] - {child}
    tables: list[Any] = [other.tables[0] for other in others]
    return any(key.references(table) for key in child.tables[0].foreign_keys for table in tables)


@lru_cache(1000)
def _list_copied(link: RelationshipProperty[Any]) -> list[tuple[str, str]]:
    """Return the attributes of the child that a flush copies from the parent, each with that of the parent."""
    if link.direction is ONETOMANY:
        parent, child = link.parent, link.mapper
    else:
        parent, child = link.mapper, link.parent
    return [
        (child.get_property_by_column(target).key, parent.get_property_by_column(source).key)
        for source, target in link.synchronize_pairs
    ]
