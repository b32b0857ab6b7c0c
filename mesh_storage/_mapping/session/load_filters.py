"""Remember which filter each relationship was loaded with, so that a reload neither widens nor shortens it.

After `selectinload(Host.disks.and_(Disk.tenant == "ada"))`, `host.disks` has only some of the host's disks. If a reload
added the others, it would show another tenant's rows, and `host.disks.clear()` would delete them.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy.orm import InstanceState, LoaderCriteriaOption, RelationshipProperty, UserDefinedOption
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import EAGER
from mesh_storage._adapters.sqlalchemy.loader_options import get_load_options, list_load_steps, set_load_options
from mesh_storage._mapping.related_objects import Loaded, list_loaded, list_related

type _State = InstanceState[Any]


@dataclass(frozen=True, eq=False)
class LoadFilter:
    """How a query has selected the objects of one relationship."""

    criteria: tuple[Any, ...] = ()
    """The arguments of `and_`."""
    options: tuple[Any, ...] = ()
    """The options of `with_loader_criteria`, and those that the application has defined for its listeners."""
    execution_options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    members: tuple[Any, ...] | None = None
    """The identity keys of the objects, if the filter cannot be applied again. A reload then adds no others."""


WHOLE = LoadFilter()
"""The filter of a relationship that was loaded completely."""
_ONLY_MEMBERS = LoadFilter(members=())
_recorded = WeakKeyDictionary[_State, dict[str, LoadFilter]]()
"""The filters outlive their Session, because a detached object may join another one."""
_expired = WeakKeyDictionary[_State, set[str]]()
"""Those of the recorded relationships that are not loaded, for example after a rollback."""


class QueryFilters:
    """The filters of one query."""

    def __init__(self, options: Iterable[Any], execution_options: Mapping[str, Any] | None = None) -> None:
        given = list(options)
        self._steps = [step for option in given for step in list_load_steps(option)]
        self._options = tuple(
            option for option in given if isinstance(option, (LoaderCriteriaOption, UserDefinedOption))
        )
        self._has_wildcard = any(not hasattr(option, "context") for option in given if option not in self._options)
        self._execution_options = execution_options or {}
        self._by_link: dict[tuple[Any, ...], LoadFilter] = {}

    def __bool__(self) -> bool:
        is_narrowed = any(step.criteria or step.depends_on_query for step in self._steps)
        return bool(is_narrowed or self._options or self._execution_options)

    def may_load(self, link: RelationshipProperty[Any]) -> bool:
        """Return whether the query may load a relationship of the objects that it finds."""
        if any(step.is_eager and link in step.path for step in self._steps):
            return True
        has_wildcard = self._has_wildcard or any(step.is_eager and None in step.path for step in self._steps)
        return link.lazy in EAGER or (has_wildcard and not _is_never_loaded(link))

    def choose(self, link: RelationshipProperty[Any], path: list[Any] | None = None) -> LoadFilter:
        """Return the filter of a relationship, wherever the query loads it, or only at the end of `path`."""
        key = (link,) if path is None else (None, *path, link)
        if key not in self._by_link:
            self._by_link[key] = self._build(link, path)
        return self._by_link[key]

    def apply_to_lazy_loads(self, states: Collection[_State]) -> None:
        """Give outdated objects that the query has found its filters, for the relationships that it has not loaded.

        A filter replaces only the former one for the same relationship or model, so an unrelated one widens nothing.
        """
        new = [option for option in self._options if _get_filtered_entity(option) and option.propagate_to_loaders]
        entities = {_get_filtered_entity(option) for option in new}

        def combine(former: tuple[Any, ...]) -> tuple[Any, ...]:
            return (*(option for option in former if _get_filtered_entity(option) not in entities), *new)

        combined: dict[tuple[Any, ...], LoadFilter] = {}  # The objects of one query then share one reload.
        for pair, former in find_filters(list_loaded(states)).items():
            criteria = self.choose(pair[1]).criteria
            if criteria or (new and former.members is None):
                updated = LoadFilter(criteria or former.criteria, combine(former.options), former.execution_options)
                record_filter(pair, combined.setdefault((pair[1], former), updated))
        filtered_links = {step.path[-1] for step in self._steps if step.criteria}
        for state in states:
            if new:
                set_load_options(state, combine(get_load_options(state)[0]))
            for link in filtered_links.intersection(state.mapper.relationships):
                if link.key not in state.dict and self.choose(link).criteria:
                    record_expiry((state, link), self.choose(link))

    def _build(self, link: RelationshipProperty[Any], path: list[Any] | None) -> LoadFilter:
        steps = [step for step in self._steps if step.path[-1] is link and path in (None, step.path[:-1])]
        is_ambiguous = len(steps) > 1 and any(step.criteria for step in steps)
        is_left_empty = _is_never_loaded(link) and not steps
        has_join_criteria = any(
            not option.propagate_to_loaders for option in self._options if isinstance(option, LoaderCriteriaOption)
        )
        # No other query could select the same objects, for example after `contains_eager`, so only the members are
        # kept.
        if is_ambiguous or is_left_empty or has_join_criteria or any(step.depends_on_query for step in steps):
            return _ONLY_MEMBERS
        criteria = steps[0].criteria if steps else ()
        if criteria or self._options or self._execution_options:
            return LoadFilter(criteria, self._options, self._execution_options)
        return WHOLE


def record_filter(loaded: Loaded, load_filter: LoadFilter) -> None:
    """Remember the filter that a relationship was just loaded with. An unfiltered one usually needs no record."""
    state, link = loaded
    if _expired:
        _expired.get(state, set()).discard(link.key)
    if load_filter is not WHOLE or state in _recorded or get_load_options(state)[0] or _is_never_loaded(link):
        _recorded.setdefault(state, {})[link.key] = _add_members(loaded, load_filter)


def record_expiry(loaded: Loaded, load_filter: LoadFilter) -> None:
    """Make the next lazy load apply a filter. SQLAlchemy would forget the criteria of `and_` or `contains_eager`."""
    record_filter(loaded, load_filter)
    _expired.setdefault(loaded[0], set()).add(loaded[1].key)


def take_lazy_filter(state: _State, name: str) -> LoadFilter | None:
    """Return the filter for a lazy load after a rollback, or None to let the options of the object's query apply."""
    if name in _expired.get(state, ()):
        _expired[state].remove(name)
        return _recorded.get(state, {}).get(name)
    _recorded.get(state, {}).pop(name, None)
    return None


def copy_filters(source: _State, target: _State) -> None:
    if source in _recorded:
        _recorded[target] = _recorded[source].copy()


def has_filters(state: _State) -> bool:
    return state in _recorded or bool(get_load_options(state)[0])


def find_filters(loaded: Iterable[Loaded]) -> dict[Loaded, LoadFilter]:
    """Return the filter with which each of these relationships was loaded, or would be loaded lazily."""
    found: dict[Loaded, LoadFilter] = {}
    queries: dict[tuple[int, ...], QueryFilters] = {}  # The objects of one query then share one reload.
    for state, link in loaded:
        load_filter = _recorded.get(state, {}).get(link.key)
        if load_filter is None:
            options, path = get_load_options(state)
            key = tuple(id(option) for option in options)
            if key not in queries:
                queries[key] = QueryFilters(options)
            load_filter = queries[key].choose(link, path)
        found[state, link] = _add_members((state, link), load_filter)
    return found


def _add_members(loaded: Loaded, load_filter: LoadFilter) -> LoadFilter:
    if load_filter.members is None:
        return load_filter
    state, link = loaded
    current = (instance_state(member).key for member in list_related(state.dict, link))
    keys = dict.fromkeys((*load_filter.members, *current))
    return LoadFilter(members=tuple(key for key in keys if key is not None))


def _get_filtered_entity(option: Any) -> Any:
    return (option.entity or option.root_entity) if isinstance(option, LoaderCriteriaOption) else None


def _is_never_loaded(link: RelationshipProperty[Any]) -> bool:
    return link.lazy in ("noload", None)
