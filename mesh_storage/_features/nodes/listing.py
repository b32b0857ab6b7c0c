"""Convert named node filters and sort orders, such as `status=` and `"last_seen"`, to listing criteria."""

import copy
import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import cache
from hashlib import blake2s
from typing import Any, Self

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.postgresql import ARRAY, JSONB
from sqlalchemy.sql.expression import Grouping

from mesh_storage._features.nodes.filters import NodeFilters
from mesh_storage._features.nodes.last_seen import FEW_NODES, IS_SMALL_FLEET, REPORTED_AT, Neighbors, Window
from mesh_storage._features.nodes.selectors import Requirement, parse_selector
from mesh_storage._mapping import pagination, validation
from mesh_storage._mapping.column_codecs import internal
from mesh_storage._mapping.criteria_cache import Bound, Rows, list_terms, with_arrays
from mesh_storage._mapping.model_info import ForUpdate, ModelInfo, model_of
from mesh_storage._mapping.pagination import LIMIT, KeysetPosition, Listing, Range, SortKey, split_ranges
from mesh_storage._postgres.query_plans import seek_expression
from mesh_storage._postgres.statement import IDENTITIES, Plan
from mesh_storage._postgres.timestamps import MAX_TIME, MIN_TIME
from mesh_storage.models import Node, NodeState
from mesh_storage.models.base import as_status, clamp_timestamp_sql
from mesh_storage.models.inspection import LABELS, table_of

NODES = model_of(Node)

_FILTERS = NodeFilters.__annotations__.keys()
# Stored cursors record `region_id` before `mesh_id`, hence the reversed order.
COLUMN_FILTERS = {
    name: NODES.columns[attribute]
    for name in sorted(_FILTERS, reverse=True)
    for attribute in (name, f"mesh_{name}")
    if attribute in NODES.columns and name != "status"
}
"""The filters that compare a column with a value. Each has its attribute's name, with or without the prefix `mesh_`."""

_BY_ID = table_of(NodeState).alias("by_id")
_BY_NAME = table_of(NodeState).alias("by_name")
_NEVER = sa.literal_column("'-infinity'", sa.DateTime(timezone=True))
_NAMESAKE = table_of(Node).alias("namesake")


def _is_name_used_as(column: sa.ColumnElement[Any]) -> sa.ColumnElement[bool]:
    """Return the condition that another node has this node's name in a column."""
    return (
        sa.select(sa.true())
        .where(seek_expression(column, NODES.columns["name"]), _NAMESAKE.c.node_id != NODES.columns["id"])
        .order_by(column)
        .limit(sa.literal_column("1"))
        .correlate_except(_NAMESAKE)
        .scalar_subquery()
        .is_not(None)
    )


_HAS_NAMESAKE = _is_name_used_as(_NAMESAKE.c.node_name) | _is_name_used_as(_NAMESAKE.c.node_id)
"""Whether a node's name is also the name or the id of another node. The state under it is then not this node's."""

_LABELS = table_of(Node).c[LABELS]
_HAS_LABELS = _LABELS != sa.literal_column("'{}'")
"""The predicate of the partial index, which the planner cannot derive from `@>`."""


def _join_states(rows: Rows, *of_name: sa.ColumnElement[bool], is_distributed: bool) -> Rows:
    matches = operator.eq if is_distributed else seek_expression  # Citus joins copies of the rows, without an index.
    by_id = rows.outerjoin(_BY_ID, matches(_BY_ID.c.node_id, NODES.columns["id"]))
    return by_id.outerjoin(_BY_NAME, sa.and_(matches(_BY_NAME.c.node_id, NODES.columns["name"]), *of_name))


@cache
def _join_unambiguous_states(rows: Rows, *, is_distributed: bool) -> Rows:
    """Join each node to the state under its id and, if no other node has its name, to the state under its name."""
    return _join_states(rows, ~_HAS_NAMESAKE, is_distributed=is_distributed)


@cache
def with_states(model: ModelInfo[Any], *, is_distributed: bool) -> Rows:
    """Select each node with the states under its id and its name. The second key is NULL if the name is shared."""
    key, *columns = _BY_NAME.c
    own_key = sa.case((key.is_not(None) & ~_HAS_NAMESAKE, key)).label(internal("name_key"))
    joined = _join_states(model.selected, is_distributed=is_distributed)
    return joined.add_columns(*_BY_ID.c, own_key, *columns)


@cache
def _match_liveness(*, lost: bool, is_distributed: bool, is_only_filter: bool) -> sa.ColumnElement[bool]:
    """Return the condition that the state which `with_state` yields for a node is, or is not, marked as lost."""
    by_id, by_name = _BY_ID.c, _BY_NAME.c
    is_newer = by_id.node_id.is_(None) | (by_name.updated_at > sa.func.coalesce(by_id.updated_at, _NEVER))
    has_mark = (_is_marked(by_id) | _is_marked(by_name)).is_(True)  # Without one, namesakes make no difference.
    uses_name = has_mark & by_name.node_id.is_not(None) & is_newer & ~_HAS_NAMESAKE
    is_lost = sa.case((uses_name, _is_marked(by_name)), else_=_is_marked(by_id))
    matches = is_lost.is_(True) if lost else is_lost.is_not(True)
    if is_distributed:
        # Citus rejects a correlated subquery on the states. NOT IN is avoided, because it cannot be planned as a join.
        ids = _join_states(sa.select(NODES.columns["id"]), is_distributed=True)
        return NODES.columns["id"].in_(ids.where(matches).correlate(None))
    states: Any = sa.select(sa.true()).subquery()
    for state, key in ((_BY_ID, "id"), (_BY_NAME, "name")):
        states = states.outerjoin(state, state.c.node_id == NODES.columns[key])
    looked_up = sa.select(matches).select_from(states).correlate(NODES.table).scalar_subquery().is_(True)
    if not (lost and is_only_filter):
        return looked_up
    # Few nodes are lost, so one pass over the states saves two lookups for most nodes. An array is always hashed.
    marked = table_of(NodeState).alias("marked")
    keys = sa.select(sa.func.unnest(sa.func.array_agg(marked.c.node_id))).where(_is_marked(marked.c))
    return sa.case((NODES.columns["id"].in_(keys) | NODES.columns["name"].in_(keys), looked_up), else_=sa.false())


def _is_marked(state: Any) -> Any:
    # On Citus, an earlier release's heartbeat does not clear `lost_at`.
    return state.lost_at >= sa.func.coalesce(state.updated_at, _NEVER)


def ambiguous_names(session: orm.Session, names: list[str]) -> set[str]:
    """Return the given names that several nodes have, or that are the id of a node.

    The query selects from the table instead of the model, so that it also counts nodes that loader criteria hide.
    """
    name = NODES.columns["name"]
    shared = sa.select(name).where(name.in_(names)).group_by(name).having(sa.func.count() > 1)
    ids = sa.select(NODES.columns["id"]).where(NODES.columns["id"].in_(names))
    return {*session.scalars(sa.union_all(shared, ids))}


def _time(sql: str) -> sa.Column[Any]:
    """Return a timestamp expression in the form that the index uses. It is never NULL, and missing values sort last."""
    return sa.Column(sa.quoted_name(clamp_timestamp_sql(sql), quote=False), sa.DateTime(timezone=True), nullable=False)


_ORDERS: dict[str, Any] = {
    "id": None,
    "name": Node.name,
    "created": _time("nodes.created"),
    "last_seen": _time(REPORTED_AT),
}
_REPORTED_AT = sa.Column(sa.quoted_name(REPORTED_AT, quote=False), sa.DateTime(timezone=True))
_LAST_SEEN = {"last_seen": _REPORTED_AT, "-last_seen": _REPORTED_AT.desc()}
"""The terms for a descending order, or for one with further terms. A node without a state sorts last in both."""
_SCAN_LIMIT = sa.literal_column("10000", sa.Integer)
_MICROSECOND = timedelta(microseconds=1)


def _resolve_last_seen(order_by: object) -> list[Any]:
    return [_LAST_SEEN.get(term, term) if isinstance(term, str) else term for term in list_terms(order_by)]


def _is_after_id(condition: Any) -> bool:
    comparison: Any = condition.element if condition.__class__ is Grouping else condition
    return getattr(comparison, "operator", None) is operator.gt and comparison.left.compare(Node.id.expression)


def _check_status(given: NodeFilters) -> tuple[dict[str, Any], Sequence[str | None]]:
    """Return the filter as a cursor records it, and the stored values that match it."""
    if "status" not in given:
        return {}, []
    if (status := given["status"]) is None:
        return {"status": None}, [None]
    values = [status] if isinstance(status, str) else validation.many("status", status)
    names = sorted({validation.text("status", value, 255) for value in values})
    filters: dict[str, Any] = {"status": names[0]} if isinstance(status, str) else {"statuses": names}
    # The given spelling still matches, because an application may have relaxed the column's constraint.
    return filters, sorted({*names, *map(as_status, names)})


def _check_values(given: Mapping[str, Any]) -> dict[str, Any]:
    """Reject unknown filters, and return the validated values of those in `COLUMN_FILTERS`."""
    if unknown := given.keys() - _FILTERS:
        name = min(unknown)
        raise TypeError(f"a node method got an unexpected keyword argument {name!r}; filter by {', '.join(_FILTERS)}")
    return {name: _check_value(name, given[name]) for name in COLUMN_FILTERS if name in given}


def _check_value(name: str, value: object) -> Any:
    if value is None:
        return None
    column = COLUMN_FILTERS[name]
    is_text = isinstance(column.type, sa.String)
    return validation.text(name, value) if is_text else validation.of_column(name, column).one(value)


def _match_values(name: str, allowed: Sequence[Any], *, by_index: bool) -> Any:
    column = COLUMN_FILTERS.get(name, NODES.columns["status"])
    matches = seek_expression if by_index and None not in allowed else operator.eq
    return matches(column, allowed[0]) if len(allowed) == 1 else column.in_(allowed)


class NodeListing[M](Listing[M]):
    """A listing of the nodes that match all of the given filters."""

    def __init__(
        self,
        model: ModelInfo[M],
        criteria: Iterable[Any],
        order_by: Any,
        given: NodeFilters,
        *,
        selected: Rows | None = None,
        is_paged: bool = True,
        is_distributed: bool = False,
    ) -> None:
        self.criteria = [*criteria]
        self._is_distributed = is_distributed
        own_criteria = self.criteria[:]
        filters, statuses = _check_status(given)
        compared = _check_values(given)
        values = {name: [value] for name, value in compared.items()} | ({"status": statuses} if filters else {})
        filters |= compared
        if (name_contains := given.get("name_contains")) is not None:
            filters["name_contains"] = validation.text("name_contains", name_contains, 255, empty=True)
        if name_contains:
            part = sa.select(sa.func.lower(filters["name_contains"])).scalar_subquery()
            self.criteria.append(sa.func.strpos(sa.func.lower(Node.name).collate("C"), part) > sa.literal_column("0"))
        requirements = [] if (selector := given.get("selector")) is None else parse_selector(selector)
        label_criteria = _build_label_criteria(requirements)
        if requirements:
            filters["selector"] = sorted(map(repr, map(tuple, requirements)))
            self.criteria += label_criteria
        if (lost := given.get("lost")) is not None:
            filters["lost"] = validation.flag("lost", lost)
            is_only_filter = len(filters) == 1 and not own_criteria
            self.criteria.append(
                _match_liveness(lost=lost, is_distributed=is_distributed, is_only_filter=is_only_filter)
            )
        self._uses_label_index = _can_use_label_index(requirements)
        self._named = order_by if isinstance(order_by, str) else "id" if order_by is None else None
        if self._named not in _ORDERS:
            self._named = None
        indexed = {"id": {"status", "region_id", "mesh_id"}, "name": {"mesh_id"}, "created": set[str]()}
        if given.get("mesh_id", "") is None:
            indexed["id"].remove("mesh_id")  # That index omits the nodes without a mesh.
        # For a selector that no index supports, reading the nodes in sort order is the best plan.
        narrowing = set(filters) if self._uses_label_index else filters.keys() - {"selector"}
        if len(statuses) > 1:
            narrowing.add("statuses")
        # On Citus, `_part` would evaluate the subquery of `lost` as a column, which takes quadratic time.
        self._may_walk_far = lost is None and not indexed.get(self._named or "", narrowing).issuperset(narrowing)
        narrowing.discard("lost")
        has_index = len(narrowing) <= 1 and narrowing <= indexed.get(self._named or "", set())
        # Criteria of the caller can use that index only if they select by its sort key.
        is_keyed = not narrowing and self._named in ("id", "name") and model.is_keyed(own_criteria, self._named)
        continues = self._named == "id" and all(map(_is_after_id, own_criteria))
        self._by_index = bool(self._named) and has_index and (is_keyed or continues or not own_criteria)
        self._index_plan = Plan.LISTING if own_criteria and not continues else Plan.PAGE
        self._counts_by_index = self._by_index or not own_criteria  # A count has no sort order that could mislead.
        self._leading = [NODES.columns[name] for name in narrowing if self._by_index]
        by_value = [_match_values(name, allowed, by_index=self._by_index) for name, allowed in values.items()]
        self.criteria += by_value
        self._indexed_criteria = [*label_criteria, *by_value] if self._uses_label_index else by_value
        terms = _ORDERS[self._named] if self._named else _resolve_last_seen(order_by)
        self._needs_states = any(isinstance(term, str) and term in _LAST_SEEN for term in list_terms(order_by))
        joined = self._join_last_seen(model.selected) if self._needs_states else selected
        super().__init__(model, self.criteria, terms, joined, is_paged=is_paged)
        self._unfiltered_order = None if filters else self._order
        self._order = repr((self._named or self._order, filters))

    def count(self) -> Bound:
        """Return the query for the number of matching nodes."""
        form = self._expressions.form
        kind = "count", self._by_index, self._counts_by_index
        if kind not in self._pages:
            rows = self.model.selected.where(*self._expressions.conditions(self.model.selected))
            counted = rows.with_only_columns(sa.true()).order_by(*self._leading).subquery()
            query = sa.select(sa.func.count()).select_from(counted)
            self._pages[kind] = self.model.query(query, form, plan=Plan.LISTING if self._counts_by_index else Plan.FREE)
        return self._pages[kind].bound({IDENTITIES: None}, form)

    def rows(self, limit: int | None, for_update: ForUpdate, *, offset: int = 0, is_ordered: bool = True) -> Bound:
        """Return the query for a list. The first nodes that match a selector are read like a page; see `_part`."""
        if self._uses_label_index and self._may_walk_far and limit and not offset and not for_update:
            return self.page(None, limit)
        return super().rows(limit, for_update, offset=offset, is_ordered=is_ordered)

    def after(self, cursor: str) -> KeysetPosition:
        """Decode a pagination cursor into a sort key. Cursors that mark only the sort order are also accepted."""
        position = pagination.decode(cursor)
        mark = blake2s(self._order.encode(), digest_size=6).hexdigest()
        match self._named, position:
            case "id", (str(),):
                return position
            case "name", (found, str(name)) if found == mark:
                return name, "z" * 11  # This value sorts after every node id.
            case (("created" | "last_seen"), (found, int(microseconds), str(node_id))) if found == mark:
                validation.integer("after", microseconds, 0, (MAX_TIME - MIN_TIME) // _MICROSECOND)
                return (MIN_TIME + microseconds * _MICROSECOND).isoformat(), node_id
            case _:
                return super().after(cursor)

    def _accepted_marks(self, place: KeysetPosition) -> list[str]:
        """Return the checksums that a valid cursor may have.

        The second checksum matches the stored cursors of a plain model listing, which has no node filters.
        """
        return [self._mark(place), self._mark(place, self._unfiltered_order)]

    def _entities(self) -> Rows:
        return self._join_last_seen(self.model.entities) if self._needs_states else self.model.entities

    def _join_last_seen(self, rows: Rows) -> Rows:
        return _join_unambiguous_states(rows, is_distributed=self._is_distributed)

    def _sort(self, rows: Rows, order: list[Any]) -> Rows:
        """Sort by the columns of the filter's index. Within a mesh, a name is unique without the id."""
        return rows.order_by(*self._leading, order[0]) if self._leading else rows.order_by(*order)

    def _choose_plan(self) -> Plan:
        return self._index_plan if self._by_index else Plan.FREE

    def _is_plain(self) -> bool:
        return False

    def _purpose(self) -> object:
        return self._may_walk_far, self._by_index

    def _part(self, rows: Rows, conditions: list[Any], order: list[Any]) -> Any:
        """Build the query for one page. If no index covers both the sort order and the filters, use two steps.

        The first step scans the next 10,000 nodes in sort order. If too few of those nodes match, the second step finds
        all matching nodes and sorts them. The ORDER BY of the second step is written so that it cannot use an index.
        """
        if not self._may_walk_far or not conditions:
            return super()._part(rows, conditions, order)
        if self._named == "id":  # A direct `with_state` continues with `Node.id > last`, so the scan must start there.
            rows = rows.where(*filter(_is_after_id, conditions))
        matches = sa.and_(*conditions)
        ahead = rows.add_columns(matches.label(internal("matches"))).order_by(*order).limit(_SCAN_LIMIT).subquery()
        near = sa.select(*list(ahead.c)[:-1]).where(ahead.c[internal("matches")]).limit(LIMIT).cte()
        enough = sa.select(sa.func.count() == LIMIT).select_from(near).scalar_subquery()
        far = rows.where(matches, ~enough).order_by(matches, *order).limit(LIMIT)
        return sa.union_all(near.select().where(enough), far)


class LastSeenListing[M](NodeListing[M]):
    """A listing that sorts by the last heartbeat first. Its variants return the beginning of its page, or all of it."""

    _window: Window | Neighbors | None = None
    _is_only_for_few = False

    @staticmethod
    def suits(model: ModelInfo[Any], order_by: object, given: NodeFilters) -> bool:
        """Return whether windows may speed up a listing on a single server. `lost=True` already scans the states."""
        terms = list_terms(order_by)
        is_by_last_seen = bool(terms) and isinstance(terms[0], str) and terms[0] in _LAST_SEEN
        return is_by_last_seen and given.get("lost") is not True and model.is_library_table

    @property
    def is_descending(self) -> bool:
        return self._expressions.order[0] is _LAST_SEEN["-last_seen"]

    @property
    def is_clamped(self) -> bool:
        """Whether the sort key of a node without a state has the latest possible time, instead of NULL."""
        return self._named == "last_seen"

    @property
    def has_indexed_filters(self) -> bool:
        return bool(self._indexed_criteria)

    def only_for_few(self) -> Self:
        """Return a variant that is empty unless the fleet is small, or the indexes of the filters find few nodes."""
        return self._vary(_is_only_for_few=True)

    def has_indexed_matches(self, *, beyond: int) -> sa.ColumnElement[bool]:
        """Return the condition that more than `beyond` nodes pass the filters that have an index."""
        criteria = [with_arrays(criterion) for criterion in self._indexed_criteria]
        nodes: Any = sa.select(sa.true()).select_from(NODES.table).correlate(None)
        # A plan that expects to stop early would scan the table for a rare value, as would a plan that was cached for a
        # common one. Sorting by the only column selects its index, and a CTE is planned for all of its rows.
        if len(criteria) == 1:
            (criterion,) = criteria
            is_parameter = criterion.right.__class__ is sa.BindParameter
            if criterion.operator is operator.eq and is_parameter:
                criterion = seek_expression(criterion.left, criterion.right)
            matches = nodes.where(criterion).order_by(criterion.left)
        else:
            matches = nodes.where(*criteria).cte(nesting=True).prefix_with("MATERIALIZED").select()
        has_more: sa.ColumnElement[bool] = matches.offset(sa.literal_column(str(beyond))).exists()
        return has_more

    def among_neighbors(self, place: KeysetPosition | None, limit: int) -> Self | None:
        """Return a variant for the next `limit` ids, or None unless the id alone breaks the ties of a cursor's time."""
        if place is None or place[0] is None or len(self._expressions.order) > 1:
            return None
        time, node_id = place
        sorted_time = clamp_timestamp_sql(REPORTED_AT) if self.is_clamped else REPORTED_AT
        return self._vary(_window=Neighbors(time, node_id, limit, self.is_descending, sorted_time))

    def within(self, window: Window) -> Self:
        """Return a variant that ends with a window."""
        return self._vary(_window=window)

    def page(self, place: KeysetPosition | None, limit: int) -> Bound:
        statement, parameters = super().page(place, limit)
        if self._window is None:
            return statement, parameters
        return statement, {**parameters, **self._window.list_parameters()}

    def _vary(self, **attributes: object) -> Self:
        variant = copy.copy(self)
        vars(variant).update(attributes)
        return variant

    def _purpose(self) -> object:
        segments = None if self._window is None else tuple(self._window.list_segments())
        return super()._purpose(), segments, self._is_only_for_few, len(self._indexed_criteria)

    def _split(self, keys: Sequence[SortKey], place: KeysetPosition | None, *, bound: bool) -> Iterator[Range]:
        if self._is_only_for_few:
            are_few = ~self.has_indexed_matches(beyond=FEW_NODES) if self._indexed_criteria else IS_SMALL_FLEET
            yield _sort_at_once(are_few, keys, place, bound=bound)
            return
        if self._window is None:
            yield from super()._split(keys, place, bound=bound)
            return
        parameters = self._window.list_parameters()
        for segment in self._window.list_segments():
            values = {name: value for name, value in parameters.items() if f":{name}" in segment.sql}
            condition = sa.text(segment.sql).bindparams(**values)
            cursor = place if segment.has_cursor else None
            if segment.has_one_time:
                for within, order in split_ranges(keys, cursor, bound=bound, skipped=1):
                    yield [condition, *within], order
            else:
                yield _sort_at_once(condition, keys, cursor, bound=bound)


def _sort_at_once(condition: Any, keys: Sequence[SortKey], place: KeysetPosition | None, *, bound: bool) -> Range:
    """Return one range for all nodes after `place`. No index has their order, so several would repeat the lookups."""
    conditions = [condition]
    if place is not None:
        conditions.append(sa.or_(*(sa.and_(*within) for within, _ in split_ranges(keys, place, bound=bound))))
    return conditions, [key.ordered(has_nulls=True) for key in keys]


def _can_use_label_index(requirements: Sequence[Requirement]) -> bool:
    """Return whether the index on labels can find the nodes that meet one of the requirements."""
    return any(requirement.values is not None and not requirement.is_negated for requirement in requirements)


def _build_label_criteria(requirements: Sequence[Requirement]) -> list[Any]:
    criteria: list[Any] = [_HAS_LABELS] if _can_use_label_index(requirements) else []
    for key, values, is_negated in requirements:
        if values is None:
            matches = _LABELS.bool_op("?")(sa.literal(key, sa.Text))
        elif len(values) == 1:
            matches = _LABELS.bool_op("@>")(sa.literal({key: values[0]}, JSONB))
        else:
            choices = sa.literal([{key: value} for value in values], ARRAY(JSONB, dimensions=1))
            matches = _LABELS.bool_op("@>")(sa.any_(choices))
        criteria.append(~matches if is_negated else matches)
    return criteria
