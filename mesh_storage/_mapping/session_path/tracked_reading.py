"""Read the objects of `uow.session` for a repository, in a unit of work that tracks changes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import has_criteria
from mesh_storage._mapping.criteria_cache import cached
from mesh_storage._mapping.fast_path.eager_loading import find_relationship
from mesh_storage._mapping.model_info import M, ModelInfo, model_of
from mesh_storage._mapping.related_objects import list_related
from mesh_storage._mapping.session_path.reading import (
    Reader,
    fetch_unique,
    list_entities,
    load_deferred_columns,
    load_subclass_columns,
    sort_collections,
    start_loading,
)
from mesh_storage._mapping.session_path.tracked_objects import TrackedObjects
from mesh_storage._mapping.sql_aliases import internal


@dataclass
class TrackedReader(Reader[M]):
    """Performs a single repository read through the unit of work's own Session."""

    tracked: TrackedObjects
    flush: Callable[[list[Any]], None]
    """A function that flushes the session, including the in-place JSON changes of the given objects."""

    def find(self, key: Sequence[Any]) -> M | None:
        """Query the row. `Session.get` would return a known object without `load`, and even if its row is gone."""
        model = self.model
        statement = cached((model, "tracked", self.for_update), self._select_by_key)
        parameters = {internal("key", number): value for number, value in enumerate(key)}
        rows = self._execute(statement.options(*self._list_options()) if self.load else statement, parameters)
        return next(iter(list_entities(rows)), None)

    def _select_by_key(self) -> Any:
        model = self.model
        conditions = [
            attribute == sa.bindparam(internal("key", number), type_=attribute.type)
            for number, attribute in enumerate(model.key_attributes)
        ]
        return model.locked(model.entities.where(*conditions), self.for_update).options(*_load_all_columns(model))

    def _read_rows(self, statement: Any) -> list[Any]:
        return self._execute(statement.options(*_load_all_columns(self.model), *self._list_options()))

    def _execute(self, statement: Any, parameters: dict[str, Any] | None = None) -> list[Any]:
        tracked = self.tracked
        outer = tracked.loaded  # A listener may call a repository.
        new: set[orm.InstanceState[Any]] = set()
        tracked.loaded = new
        try:
            rows = fetch_unique(self.session.execute(statement, parameters))
        finally:
            tracked.loaded = outer
        entities = list_entities(rows)
        if self.for_update or self.load or tracked.has_committed:
            self._refresh(entities, new)
        if self.model.unlisted:
            for entity in entities:
                self.model.hide_unlisted(entity)
        sort_collections(entities, self.load)
        return rows

    def _refresh(self, entities: list[Any], new: set[orm.InstanceState[Any]]) -> None:
        """Read again what the session already had, where keeping it would defeat a lock, a filter or a commit."""
        tracked = self.tracked
        requested = [relationship for relationship in map(find_relationship, self.load) if relationship]
        # It is unknown which relationships a loader option covers, so it counts for all of them.
        has_options = len(requested) < len(self.load)
        covered = [*self.model.mapper.relationships] if has_options else requested
        is_filtered = any(isinstance(item, orm.QueryableAttribute) or has_criteria(item) for item in self.load)
        states: list[orm.InstanceState[Any]] = list(map(instance_state, entities))
        is_forced = bool(self.for_update) or is_filtered
        groups = defaultdict[tuple[Any, ...], list[orm.InstanceState[Any]]](list)
        for state in (state for state in states if state not in new):
            old = tracked.list_old(state)
            if is_forced or old or state in tracked.outdated or any(tracked.may_differ(state, one) for one in covered):
                others = [relationship for relationship in old if relationship not in covered]
                groups[(model_of(state.class_) if others else self.model, *others)].append(state)
        names = [relationship.key for relationship in covered]
        for (model, *others), stale in groups.items():
            again = replace(self, model=model, load=[*self.load, *others])
            again.read_again(stale, [*requested, *others], overwrites_all=has_options)
            for state in stale:
                tracked.note_relationships(state, [*names, *(other.key for other in others)], is_filtered=False)
        if is_filtered:
            for state in states:
                tracked.note_relationships(state, names, is_filtered=True)

    def read_again(
        self,
        states: list[orm.InstanceState[Any]],
        requested: list[orm.RelationshipProperty[Any]],
        *,
        overwrites_all: bool,
    ) -> None:
        """Read the columns of objects again, and the related objects in `load`."""
        members = {
            instance_state(member)
            for state in states
            for relationship in requested
            for member in list_related(state.dict, relationship)
        }
        renewed = {state: state.obj() for state in (*states, *members)}
        renewed = {
            state: renewed[state] for state in (renewed if self.for_update else self.tracked.outdated & {*renewed})
        }
        if overwrites_all:
            self.session.flush()
        else:
            self.flush([*renewed.values()])
        for state, entity in renewed.items():
            if state.persistent:
                self.session.expire(entity, state.mapper.column_attrs.keys())
        if requested:
            for state in states:
                self.session.expire(state.obj(), [relationship.key for relationship in requested])
        self.tracked.outdated.difference_update(renewed)
        model = self.model
        again = model.entities.where(model.has_any_key([state.identity or () for state in states]))
        again = again.options(*_load_all_columns(model), *self._list_options())
        fetch_unique(self.session.execute(again.execution_options(populate_existing=overwrites_all)))

    def _list_options(self) -> list[Any]:
        options: list[Any] = []
        for item in self.load:
            relationship = find_relationship(item)
            if relationship is None:
                options.append(item)
            elif relationship.entity.is_aliased_class:
                options.append(start_loading(item))
            else:
                target = model_of(relationship.mapper.class_)
                options.append(start_loading(item).options(*_load_all_columns(target, is_related=True)))
        return options


@cache
def _load_all_columns(model: ModelInfo[Any], *, is_related: bool = False) -> list[Any]:
    """Return the options that load deferred and subclass columns, so that they stay readable after the block.

    Only the objects that a repository returns have their secrets hidden, so related objects are loaded without them.
    """
    deferred: list[Any] = [] if is_related and model.unlisted else load_deferred_columns(model)
    return [*load_subclass_columns(model), *deferred]
