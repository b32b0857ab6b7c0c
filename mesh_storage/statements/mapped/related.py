"""What `load` brings along: the objects that a relationship leads to, for a whole page by one statement."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import RelationshipProperty, aliased
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage.errors import InvalidInputError
from mesh_storage.postgres.statement import Row
from mesh_storage.statements import checks
from mesh_storage.statements.mapped.model import Model, model_of
from mesh_storage.statements.mapped.names import internal
from mesh_storage.statements.mapped.queries import Bound, Query, kept
from mesh_storage.statements.mapped.values import NUMBER, numbered_rows


class Related:
    """A relationship of a model."""

    def __init__(self, model: Model[Any], relationship: RelationshipProperty[Any]) -> None:
        self._model, self._relationship = model, relationship
        self._target: Model[Any] = model_of(relationship.mapper.class_)

    @classmethod
    def of(cls, model: Model[Any], load: Iterable[Any]) -> list[Related]:
        named = checks.many("load", [load] if hasattr(load, "property") else load)
        properties: list[Any] = [getattr(each, "property", None) for each in named]
        if any(each not in model.mapper.relationships.values() for each in properties):
            choice = ", ".join(f"{model.name}.{name}" for name in model.mapper.relationships.keys())  # noqa: SIM118 - it yields values
            raise InvalidInputError(
                f"load must be relationships of {model.name}: {choice or 'it has none'}", field="load"
            )
        return [cls(model, each) for each in properties]

    def select(self, entities: Sequence[Any]) -> Bound:
        """Return the statement of the related rows, each with the number of the object whose it is."""
        model = self._model
        keys = {
            internal("key", n): [model.values[name].send(vars(each)[name]) for each in entities]
            for n, name in enumerate(model.keys)
        }
        return kept((model, self._relationship), self._query).bound({NUMBER: list(range(len(entities))), **keys})

    def give(self, entities: Sequence[Any], rows: Sequence[Row]) -> None:
        """Give each object its related ones; what several refer to is one object."""
        relationship, key = self._relationship, attrgetter(*self._target.keys)
        known: dict[Any, Any] = {}
        by_number = defaultdict[int, list[Any]](list)
        for row, related in zip(rows, self._target.load(rows), strict=True):
            by_number[row[-1]].append(known.setdefault(key(related), related))
        for number, entity in enumerate(entities):
            its = by_number[number]
            set_committed_value(entity, relationship.key, its if relationship.uselist else next(iter(its), None))

    def _query(self) -> Query:
        model, parent = self._model, aliased(self._model.model)
        values = {internal("key", number): model.values[name] for number, name in enumerate(model.keys)}
        parents = numbered_rows({key: each.sent_as for key, each in values.items()})
        same = [
            getattr(parent, name) == each.received(parents.c[key])
            for name, (key, each) in zip(model.keys, values.items(), strict=True)
        ]
        rows = sa.select(*self._target.selected.selected_columns, parents.c[NUMBER]).select_from(parent)
        rows = rows.join(parents, sa.and_(*same)).join(getattr(parent, self._relationship.key))
        return self._target.query(rows.order_by(*self._relationship.order_by or self._target.ties), of_arrays=True)
