"""Run the queries of a Session that may return outdated objects, or that filter the relationships which they load."""

from collections.abc import Collection, Generator, Iterable
from contextlib import contextmanager
from typing import Any

from sqlalchemy import false
from sqlalchemy.orm import InstanceState, LoaderCriteriaOption, ORMExecuteState, Session
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import (
    STATE,
    events_of,
    is_query_expression,
    is_streamed,
    options_of,
    peek_objects,
)
from mesh_storage._adapters.sqlalchemy.loader_options import (
    get_load_options,
    loads_expression,
    remove_options,
    watching_lookups,
)
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.related_objects import Loaded, list_loaded
from mesh_storage._mapping.session.load_filters import (
    WHOLE,
    LoadFilter,
    QueryFilters,
    find_filters,
    has_filters,
    record_expiry,
    record_filter,
    take_lazy_filter,
)
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.relationship_reloads import UnloadedRelationships, identify_members
from mesh_storage._postgres.statement import FORCES_PLAN
from mesh_storage.errors import InvalidInputError

type _State = InstanceState[Any]

_BUILT_IN_OPTIONS = {
    *("autoflush", "compiled_cache", "identity_token", "max_row_buffer", "populate_existing", "stream_results"),
    *("sa_top_level_orm_context", "yield_per", FORCES_PLAN),
}
"""The execution options that say how to run one query, and not which rows a listener should select."""


class SessionQueries:
    """Intercepts the ORM statements of one Session."""

    def __init__(self, session: Session, outdated: OutdatedObjects) -> None:
        self._session = session
        self._outdated = outdated
        self._has_filters = False
        """Whether a relationship may have been loaded with a filter, which a later query may replace."""

    def expect_filters(self) -> None:
        self._has_filters = True

    def keep_filters(self, entities: Iterable[Any]) -> dict[Loaded, LoadFilter]:
        """Keep the filters of the relationships that SQLAlchemy is about to expire, and return them."""
        if not self._has_filters:
            return {}
        states = (instance_state(entity) for entity in entities)
        filters = find_filters(list_loaded(state for state in states if has_filters(state)))
        for pair, load_filter in filters.items():
            record_expiry(pair, load_filter)
            # The next lazy load repeats the filter, and finds only some of the children. Mark the relationship as
            # outdated, so that a deletion of the parent loads the others too.
            self._outdated.relationships.add(pair[0])
        return filters

    def is_needed(self, statement: Any, execution_options: object) -> bool:
        """Return whether `execute` may have something to do for a statement."""
        if self._outdated.columns or self._outdated.relationships or self._has_filters:
            return True
        if not getattr(statement, "is_select", False):
            return False
        has_listeners = events_of(self._session).do_orm_execute
        return bool(
            options_of(statement) or (has_listeners and (execution_options or statement.get_execution_options()))
        )

    def execute(self, executed: ORMExecuteState) -> Any:
        """Return the result of a statement, or None to let the Session execute it."""
        outdated = self._outdated
        # The statement belongs to a refresh, or loads an expired attribute of one object.
        if outdated.is_refreshing or executed.is_column_load:
            return None
        if executed.is_update or executed.is_delete:
            self._prepare_bulk_write(executed)
        elif executed.is_select and (parent := executed.lazy_loaded_from) is not None:
            _filter_lazy_load(executed, parent)
        filters = QueryFilters(options_of(executed.statement), self._list_execution_options(executed))
        self._has_filters |= bool(filters)
        if not (outdated.columns or outdated.relationships or self._has_filters):
            return None
        if is_streamed(executed):
            self._prepare_stream(filters)
            return None
        return self._execute_and_refresh(executed, filters)

    def _list_execution_options(self, executed: ORMExecuteState) -> dict[str, Any]:
        """Return the options by which a listener may choose its filter, such as `include_deleted`."""
        if not events_of(self._session).do_orm_execute:
            return {}
        given = {**executed.statement.get_execution_options(), **executed.local_execution_options}
        return {name: value for name, value in given.items() if name not in _BUILT_IN_OPTIONS and name[0] != "_"}

    def _prepare_bulk_write(self, executed: ORMExecuteState) -> None:
        """Refresh the outdated objects on which SQLAlchemy evaluates the statement, to see how it changes them."""
        strategy = executed.execution_options.get("synchronize_session", "auto")
        mapper = executed.bind_mapper
        if mapper is None or strategy is False:
            return
        if executed.is_update or strategy != "fetch":  # For a DELETE with "fetch", the server names the rows.
            states = {state for state in self._outdated.columns if state.mapper.common_parent(mapper)}
            with self._outdated.keeping_versions():
                self._outdated.refresh_columns(states)

    def _prepare_stream(self, filters: QueryFilters) -> None:
        """Refresh all outdated objects before a streamed query, as with `yield_per`, whose rows are fetched later."""
        outdated = self._outdated
        if filters:
            for state, link in list_loaded(outdated.relationships):
                if filters.may_load(link) and state.persistent and not state.modified:
                    self._session.expire(state.obj(), [link.key])
                    record_filter((state, link), filters.choose(link))
        outdated.refresh(outdated.columns | outdated.relationships)

    def _execute_and_refresh(self, executed: ORMExecuteState, filters: QueryFilters) -> Any:
        """Let a query load the outdated relationships itself, as after an expiry, and then refresh the rest."""
        outdated = self._outdated
        has_expressions = any(loads_expression(option) for option in options_of(executed.statement))
        seen = _SeenObjects(outdated, filters, has_expressions)
        try:
            with outdated.refreshing(), watching_lookups(self._session, seen.add):
                result = executed.invoke_statement()
                values = peek_objects(result)
            loaded = seen.list_loaded_by_query()
        finally:
            seen.restore()
        if filters:
            filters.apply_to_lazy_loads(
                [state for state in seen.known if state in outdated.columns or state in outdated.relationships]
            )
        # Record how the query has filtered each relationship, so that a later reload repeats that filter.
        if self._has_filters:
            new = (self._session.identity_map.get(key) for key in seen.new_keys)
            for pair in (*loaded, *list_loaded(instance_state(entity) for entity in new if entity is not None)):
                record_filter(pair, filters.choose(pair[1]))
        if outdated.columns or outdated.relationships:
            parents = {state for state, _ in loaded}
            outdated.mark_read_in_savepoint(loaded)
            # The query may have loaded `disk.host` by a `host_id` that the refresh below replaces. Mark the
            # relationships of such objects as outdated, so that the refresh then loads the current parent.
            outdated.mark_outdated(parents & outdated.columns)
            returned = {instance_state(value) for value in values if STATE in getattr(value, "__dict__", ())}
            outdated.refresh(returned | parents, current=loaded)
            # These objects were found on the way, for example by a joined load.
            outdated.refresh_columns(outdated.columns.intersection(seen.known) - returned - parents)
        return result

    def request(self, requested: Collection[Loaded], load: Iterable[Any] = ()) -> RequestedLoad:
        """Prepare to load the relationships again that the loader options of a repository's read name."""
        return RequestedLoad(self._outdated, requested, QueryFilters(load))


def _filter_lazy_load(executed: ORMExecuteState, parent: _State) -> None:
    """Give a lazy load the filter that its relationship had before it was expired."""
    path: Any = executed.loader_strategy_path
    link = path[-1]
    load_filter = take_lazy_filter(parent, link.key)
    if load_filter is None:
        return
    # A later query may have loaded the relationship with another filter than the parent's own query.
    former = [option for option in get_load_options(parent)[0] if isinstance(option, LoaderCriteriaOption)]
    statement = remove_options(executed.statement, former)
    if load_filter.members is not None and not link.entity.is_aliased_class:
        identities = [key[1] for key in load_filter.members]
        statement = statement.where(model_of(link.mapper.class_).has_any_key(identities) if identities else false())
    executed.statement = statement.where(*load_filter.criteria).options(*load_filter.options)


class _SeenObjects:
    """The objects that one query finds. It takes their outdated relationships just before the query fills them."""

    def __init__(self, outdated: OutdatedObjects, filters: QueryFilters, has_expressions: bool) -> None:  # noqa: FBT001 - internal
        self._outdated = outdated
        self._filters = filters
        self._has_expressions = has_expressions
        self._unloaded = UnloadedRelationships()
        self._expressions: list[tuple[dict[str, Any], str, Any]] = []
        self.new_keys: set[Any] = set()
        self.known: dict[_State, dict[str, Any]] = {}
        """The objects that the session already had, with the relationships that they had loaded."""

    def add(self, key: Any, entity: Any) -> None:
        """Handle an object that the query has looked up in the identity map. `entity` is None if the object is new."""
        if entity is None:
            self.new_keys.add(key)
            return
        state = instance_state(entity)
        if key in self.new_keys or state in self.known or self._outdated.is_flushing:
            return
        if state in self._outdated.relationships:
            self._unloaded.unload(pair for pair in list_loaded([state]) if self._filters.may_load(pair[1]))
        # A query does not replace the value of a `with_expression` attribute that an object already has. An outdated
        # object would still show the result from before the commit, so take that value away too.
        if self._has_expressions and state in self._outdated.columns:
            names = {column.key for column in state.mapper.column_attrs if is_query_expression(column)}
            self._expressions += [(state.dict, name, state.dict.pop(name)) for name in names & state.dict.keys()]
        self.known[state] = {link.key: state.dict[link.key] for _, link in list_loaded([state])}

    def list_loaded_by_query(self) -> set[Loaded]:
        return {
            (state, link)
            for state, link in list_loaded(self.known)
            if self.known[state].get(link.key, ...) is not state.dict[link.key]
        }

    def restore(self) -> None:
        """Put back what the query has not loaded again."""
        self._unloaded.restore()
        for attributes, name, value in self._expressions:
            attributes.setdefault(name, value)


class RequestedLoad:
    """The relationships that a repository's read loads again, because its `load=` names them.

    If a collection was already loaded in this transaction, and either read has a filter, different members are a
    *doubt*. The cause may be the other filter, which is an error, or a change of the rows. `resolve_doubts` repeats the
    former filter to tell them apart.
    """

    def __init__(self, outdated: OutdatedObjects, requested: Collection[Loaded], filters: QueryFilters) -> None:
        self._outdated = outdated
        self._filters = {pair: filters.choose(pair[1]) for pair in requested}
        current = [pair for pair in requested if pair[1].key in pair[0].dict and pair[0] not in outdated.relationships]
        self._former_filters = {
            pair: former
            for pair, former in find_filters(current).items()
            if former is not WHOLE or self._filters[pair] is not WHOLE
        }
        self.doubts: dict[Loaded, set[Any]] = {}
        """The members that the read has found for the relationships that it may widen or shorten."""

    @contextmanager
    def loading(self) -> Generator[None]:
        """Surround the query. Call `resolve_doubts` afterwards, if there are any."""
        unloaded = UnloadedRelationships(self._filters)
        try:
            with self._outdated.refreshing():
                yield
            for state, link in self._former_filters.keys() & unloaded.list_different():
                self.doubts[state, link] = identify_members(state.dict, link)
                del state.dict[link.key]
        finally:
            unloaded.restore()
        self._outdated.mark_read_in_savepoint(self._filters)
        for pair in self._filters.keys() - self.doubts.keys():
            record_filter(pair, self._filters[pair])

    def load_remaining(self) -> None:
        """Load what the query has not reached, because it does not follow a lazy step such as `defaultload`."""
        self._outdated.reload_relationships(
            {pair: chosen for pair, chosen in self._filters.items() if pair[1].key not in pair[0].dict}
        )

    def resolve_doubts(self) -> None:
        """Raise `InvalidInputError` if the members differ because of the filters, and not because rows have changed."""
        self._outdated.reload_relationships({pair: self._former_filters[pair] for pair in self.doubts})
        for (state, link), members in self.doubts.items():
            if identify_members(state.dict, link) != members:
                field = f"{state.class_.__name__}.{link.key}"
                raise InvalidInputError(
                    f"this unit of work has already loaded {field} with another filter, and the caller of that read "
                    f"would see other objects; query the related model itself, or first call "
                    f"uow.session.expire(obj, [{link.key!r}])",
                    field="load",
                )
