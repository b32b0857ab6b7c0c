"""Read the objects of `uow.session` for a repository, in a unit of work that tracks changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import (
    forget_polymorphic_options,
    has_criteria,
    list_eager_paths,
    originals_of,
    parents_of,
)
from mesh_storage._mapping.criteria_cache import cached
from mesh_storage._mapping.fast_path.eager_loading import find_relationship
from mesh_storage._mapping.model_info import M
from mesh_storage._mapping.related_objects import Loaded, list_loaded, list_members
from mesh_storage._mapping.session_path.reading import (
    Reader,
    fetch_unique,
    list_entities,
    load_all_columns,
    load_whole,
    sort_collections,
)
from mesh_storage._mapping.session_path.tracked_objects import TrackedObjects
from mesh_storage._mapping.sql_aliases import internal
from mesh_storage._mapping.stale_relationships import list_joined

_State = orm.InstanceState[Any]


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
        return model.locked(model.entities.where(*conditions), self.for_update).options(*load_all_columns(model))

    def _read_rows(self, statement: Any) -> list[Any]:
        return self._execute(statement.options(*load_all_columns(self.model), *self._list_options()))

    def _execute(self, statement: Any, parameters: dict[str, Any] | None = None) -> list[Any]:
        tracked = self.tracked
        outer = tracked.loaded  # A listener may call a repository.
        new: set[_State] = set()
        tracked.loaded = new
        try:
            rows = fetch_unique(self.session.execute(statement, parameters))
            entities = list_entities(rows)
            if self.for_update or self.load or tracked.outdated or tracked.with_old_relationships:
                self._refresh({*map(instance_state, entities)}, new)
        finally:
            tracked.loaded = outer
        forget_polymorphic_options(new)
        if self.model.unlisted:
            for entity in entities:
                self.model.hide_unlisted(entity)
        sort_collections(entities, self.load)
        return rows

    def _refresh(self, roots: set[_State], new: set[_State]) -> None:
        """Read again what the session already had, because a query leaves loaded attributes as they are."""
        tracked = self.tracked
        is_filtered = any(isinstance(item, orm.QueryableAttribute) or has_criteria(item) for item in self.load)
        if known := roots - new if self.for_update else roots & tracked.outdated:
            self._renew(known, self._select_again(known))
        renewed = set(roots)
        reloaded: set[Loaded] = set()
        while True:  # A reloaded relationship may lead to further objects that the session already had.
            requested = self._list_requested(roots)
            reached = list_members(requested) - new - renewed
            self._renew(reached if self.for_update else reached & tracked.outdated)
            renewed |= reached
            if all(state in new for state, _ in requested - reloaded):
                break
            if is_filtered or self.for_update:
                self.flush([])
            with tracked.reloading([*requested], is_filtered=is_filtered):
                fetch_unique(self.session.execute(self._select_again(roots)))
                if not is_filtered:  # The query does not follow a lazy step of a path, as in `defaultload`.
                    tracked.reload((state, link) for state, link in requested if link.key not in state.dict)
                sort_collections([state.obj() for state in roots], self.load)
            reloaded |= requested
        tracked.note_filter(requested - reloaded, is_filtered=is_filtered)
        for state, link in requested:  # A member that another client has moved here still has its former foreign key.
            if link.uselist and not state.modified and (members := list_members([(state, link)]) - new):
                self._renew(members - {*map(instance_state, list_joined(state.dict, link))})
                _forget_former_parents(members, (state, link))
        if tracked.outdated or tracked.with_old_relationships:
            self._refresh_aggregates(roots, requested, {*list_loaded(new)})

    def _refresh_aggregates(self, roots: set[_State], requested: set[Loaded], fresh: set[Loaded]) -> None:
        """Read the related objects from before the last commit again, at any depth."""
        tracked = self.tracked
        self._renew(list_members(fresh) & tracked.outdated)
        level = roots | list_members(filter(_leads_into_aggregate, requested | fresh))
        while level := level & tracked.with_old_relationships:
            old = {*tracked.list_unfiltered(level)} - requested
            tracked.with_old_relationships -= level
            tracked.reload(old)
            self._renew(list_members(old) & tracked.outdated)
            level = list_members(filter(_leads_into_aggregate, old))

    def _select_again(self, states: set[_State]) -> Any:
        found = self.model.entities.where(self.model.has_any_key([state.identity or () for state in states]))
        return found.options(*load_all_columns(self.model), *self._list_options())

    def _renew(self, states: set[_State], query: Any = None) -> None:
        if entities := [state.obj() for state in states]:
            self.flush(entities)
            self.tracked.renew_columns(states, query)

    def _list_requested(self, roots: set[_State]) -> set[Loaded]:
        """Return the loaded relationships that `load` names, at any depth."""
        requested: set[Loaded] = set()
        for item in self.load:
            named = find_relationship(item)
            for path in [[named]] if named else list_eager_paths(item):
                states = roots
                for step in path:
                    loaded = [(state, link) for state, link in list_loaded(states) if step in (link, None)]
                    requested.update(loaded)
                    states = list_members(loaded)
        return requested

    def _list_options(self) -> list[Any]:
        return [*map(load_whole, self.load)]


def _forget_former_parents(members: set[_State], loaded: Loaded) -> None:
    """Let moved members become orphans. SQLAlchemy counts only a removal from the parent that last appended them."""
    owner, link = loaded
    for parents in map(parents_of, members):
        if (former := parents.get(id(link))) and former is not owner and link.key not in originals_of(former):
            del parents[id(link)]


def _leads_into_aggregate(loaded: Loaded) -> bool:
    """Exclude a parent. Otherwise, a loop that reads a child and commits would reload all siblings each time."""
    _, link = loaded
    if link.direction is orm.MANYTOONE and link.back_populates:
        return False
    return link.direction is orm.ONETOMANY or link.lazy in ("joined", "selectin", "subquery", "immediate", False)
