"""Eager loading for the `load` argument, with one statement per relationship for a whole page of objects."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import RelationshipProperty, aliased
from sqlalchemy.orm.attributes import set_committed_value
from sqlalchemy.sql.base import ExecutableOption

from mesh_storage.errors import InvalidInputError
from mesh_storage.orm.column_codecs import NUMBER, numbered_rows
from mesh_storage.orm.criteria_cache import Bound, Query, cached
from mesh_storage.orm.model_info import ModelInfo, model_of
from mesh_storage.orm.sql_aliases import internal
from mesh_storage.postgres.statement import Row
from mesh_storage.tables import validation


def checked_load(model: ModelInfo[Any], load: Any) -> list[Any]:
    """Validate the `load` argument, and return its items as `RelationshipProperty` objects and loader options.

    Raises:
        InvalidInputError: An item is neither a loader option nor a loadable relationship of the model.
    """
    given = validation.many("load", [load] if hasattr(load, "property") or isinstance(load, ExecutableOption) else load)
    items: list[Any] = [
        item if isinstance(item, ExecutableOption) else getattr(item, "property", item) for item in given
    ]
    loadable = [
        relationship
        for relationship in model.mapper.relationships
        if relationship.lazy not in ("dynamic", "write_only")
    ]
    if any(not isinstance(item, ExecutableOption) and item not in loadable for item in items):
        choice = ", ".join(f"{model.name}.{relationship.key}" for relationship in loadable) or "it has none"
        raise InvalidInputError(
            f"load must be loader options, or loadable relationships of {model.name}: {choice}",
            field="load",
        )
    return items


class Related:
    """Loads one relationship of a model for many parent objects."""

    def __init__(self, model: ModelInfo[Any], relationship: RelationshipProperty[Any]) -> None:
        self._model = model
        self._relationship = relationship
        self._target: ModelInfo[Any] = model_of(relationship.mapper.class_)

    def select(self, entities: Sequence[Any]) -> Bound:
        """Return the query for the related rows. Each row ends with the index of its parent in `entities`."""
        model = self._model
        keys = {
            internal("key", n): [model.values[name].send(vars(entity)[name]) for entity in entities]
            for n, name in enumerate(model.keys)
        }
        return cached((model, self._relationship), self._query).bound({NUMBER: list(range(len(entities))), **keys})

    def give(self, entities: Sequence[Any], rows: Sequence[Row]) -> None:
        """Set the relationship on each parent. Parents that refer to the same row share one related object."""
        relationship = self._relationship
        key = attrgetter(*self._target.keys)
        known: dict[Any, Any] = {}
        by_number = defaultdict[int, dict[Any, Any]](dict)
        for row, related in zip(rows, self._target.load(rows), strict=True):
            by_number[row[-1]].setdefault(key(related), known.setdefault(key(related), related))
        for number, entity in enumerate(entities):
            children = list(by_number[number].values())
            set_committed_value(
                entity, relationship.key, children if relationship.uselist else next(iter(children), None)
            )

    def _query(self) -> Query:
        model = self._model
        parent = aliased(self._model.model)
        values = {internal("key", number): model.values[name] for number, name in enumerate(model.keys)}
        parents = numbered_rows(values)
        key_matches = [
            getattr(parent, name) == codec.received(parents.c[key])
            for name, (key, codec) in zip(model.keys, values.items(), strict=True)
        ]
        rows = sa.select(*self._target.selected.selected_columns, parents.c[NUMBER]).select_from(parent)
        rows = rows.join(parents, sa.and_(*key_matches)).join(getattr(parent, self._relationship.key))
        return self._target.query(rows.order_by(*self._relationship.order_by or self._target.ties), of_arrays=True)
