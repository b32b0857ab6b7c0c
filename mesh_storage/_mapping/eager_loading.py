"""Eager loading for the `load` argument, with one statement per relationship for a whole page of objects."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import LoaderCriteriaOption, QueryableAttribute, RelationshipProperty, UserDefinedOption, aliased
from sqlalchemy.orm.attributes import instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import ExecutableOption
from mesh_storage._adapters.sqlalchemy.loader_options import expects_join
from mesh_storage._mapping import validation
from mesh_storage._mapping.column_codecs import NUMBER, internal, numbered_rows
from mesh_storage._mapping.criteria_cache import Bound, Query, cached
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.related_objects import list_loadable
from mesh_storage._postgres.query_plans import look_up, seek_expression
from mesh_storage._postgres.statement import Plan, Row
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import NodeState
from mesh_storage.models.inspection import LIBRARY_OBJECTS


def list_row_filters(load: Sequence[Any]) -> list[Any]:
    """Return the items of `load` that can hide the model's own rows, by themselves or through a listener."""
    return [item for item in load if isinstance(item, (LoaderCriteriaOption, UserDefinedOption))]


def checked_load(model: ModelInfo[Any], load: Any) -> list[Any]:
    """Validate the `load` argument, and return its items.

    An item is a `RelationshipProperty`, a loader option, or an attribute that `and_` or `of_type` has narrowed.

    Raises:
        InvalidInputError: An item is neither a loader option nor a loadable relationship of the model.
    """
    is_single = hasattr(load, "property") or isinstance(load, ExecutableOption)
    given: list[Any] = validation.many("load", cast("Any", [load] if is_single else load))
    loadable = list_loadable(model.mapper)
    items: list[Any] = []
    for item in given:
        relationship = find_relationship(item)
        if relationship in loadable:
            is_narrowed = item is not relationship and item is not getattr(item.class_, item.key, None)
            items.append(item if is_narrowed else relationship)
        elif not isinstance(item, ExecutableOption):
            choice = ", ".join(f"{model.name}.{relationship.key}" for relationship in loadable) or "it has none"
            raise InvalidInputError(
                f"load must be loader options, or loadable relationships of {model.name}: {choice}", field="load"
            )
        elif expects_join(item):
            raise InvalidInputError(
                "load cannot use contains_eager, because a repository's query has no join; use joinedload, or write "
                "the query with uow.session",
                field="load",
            )
        else:
            items.append(item)
    return items


def find_relationship(item: Any) -> RelationshipProperty[Any] | None:
    """Return the relationship that an item of `load` names, or None if it is something else."""
    named: Any = getattr(cast("object", item), "property", None) if isinstance(item, QueryableAttribute) else item
    return named if isinstance(named, RelationshipProperty) else None  # pyright: ignore[reportUnknownVariableType]


class Related:
    """Loads one relationship of a model for many parent objects."""

    def __init__(self, model: ModelInfo[Any], relationship: RelationshipProperty[Any]) -> None:
        self._model = model
        self._relationship = relationship
        self.target: ModelInfo[Any] = model_of(relationship.mapper.class_)

    def select(self, entities: Sequence[Any], *, is_distributed: bool) -> Bound:
        """Return the query for the related rows. Each row ends with the index of its parent in `entities`."""
        model = self._model
        keys = {
            internal("key", n): [model.values[name].send(vars(entity)[name]) for entity in entities]
            for n, name in enumerate(model.keys)
        }
        query = cached((model, self._relationship, is_distributed), lambda: self._query(is_distributed=is_distributed))
        return query.bound({NUMBER: list(range(len(entities))), **keys})

    def give(self, entities: Sequence[Any], rows: Sequence[Row], related: Iterable[Any]) -> None:
        """Set the relationship on each parent that lacks it. `related` has an object for each row."""
        relationship = self._relationship
        known: dict[Any, Any] = {}
        by_number = defaultdict[int, dict[Any, Any]](dict)
        for row, member in zip(rows, related, strict=True):
            key = instance_state(member).key
            by_number[row[-1]][key] = known.setdefault(key, member)
        for number, entity in enumerate(entities):
            members = list(by_number[number].values())
            if relationship.key not in vars(entity):
                value = members if relationship.uselist else next(iter(members), None)
                set_committed_value(entity, relationship.key, value)

    def _query(self, *, is_distributed: bool) -> Query:
        model = self._model
        parent = aliased(self._model.model)
        values = {internal("key", number): model.values[name] for number, name in enumerate(model.keys)}
        parents = numbered_rows(values)
        key_matches = [
            getattr(parent, name) == codec.received(parents.c[key])
            for name, (key, codec) in zip(model.keys, values.items(), strict=True)
        ]
        # Citus cannot look up a distributed node state for each row.
        if self._relationship in LIBRARY_OBJECTS and not (is_distributed and self.target.model is NodeState):
            return self._look_up(parents)
        rows = sa.select(*self.target.selected.selected_columns, parents.c[NUMBER]).select_from(parent)
        rows = rows.join(parents, sa.and_(*key_matches)).join(getattr(parent, self._relationship.key))
        rows = rows.order_by(*self._relationship.order_by or self.target.ties)
        return self.target.query(rows, of_arrays=True, plan=Plan.FREE)

    def _look_up(self, parents: Any) -> Query:
        """Return the query for one of the library's relationships, which all join by a single indexed column."""
        ((local, remote),) = self._relationship.local_remote_pairs or []
        (key,) = self._model.ties
        parent = sa.select(local, parents.c[NUMBER]).where(seek_expression(key, parents.c[internal("key", 0)]))
        found = look_up(parents, parent.order_by(key)).subquery()
        rows = look_up(found, self.target.selected.add_columns(found.c[NUMBER]).where(remote == found.c[0]))
        return self.target.query(rows.order_by(rows.selected_columns[self.target.ties[0].name]), of_arrays=True)
