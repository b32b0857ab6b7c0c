"""Add a large batch of new nodes or routes column by column, which takes a third of the time of going row by row."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import repeat
from operator import eq, itemgetter
from typing import Any
from weakref import ref

from mesh_storage.models.base import WRITTEN, is_new, new_ids
from mesh_storage.models.undo_log import UndoLog
from mesh_storage.orm.column_defaults import Columns
from mesh_storage.orm.model_info import Model
from mesh_storage.orm.write_sql import Sent
from mesh_storage.postgres.statement import Row
from mesh_storage.tables import validation
from mesh_storage.tables.sql import values_of

_ROUTE_ENDS = ("source_node_id", "target_node_id")
SMALLEST = 1000
"""The number of objects from which a batch is large. Storing it takes longer than the millisecond `new_ids` needs."""


class UniformBatch:
    """New objects of a library model that all have the same attributes, none of which is None."""

    def __init__(self, model: Model[Any], columns: Columns, held: list[dict[str, Any]]) -> None:
        self._model, self._columns, self._given = model, columns, tuple(held[0])
        self._generated = {} if "id" in held[0] else {"id": new_ids(model.columns["id"].info["prefix"], len(held))}

    @classmethod
    def of(
        cls, model: Model[Any], columns: Columns, entities: list[Any], held: list[dict[str, Any]]
    ) -> UniformBatch | None:
        """Return the batch, or None if the objects must be added row by row. There are at least `SMALLEST`."""
        if not model.is_binary or model.unlisted or "prefix" not in model.ties[0].info:
            return None
        names = held[0].keys()
        is_plain = columns.required <= names <= columns.writable - columns.overwritten and all(map(is_new, entities))
        if not is_plain or not all(each.keys() == names and None not in each.values() for each in held):
            return None
        if "target_node_id" in names and any(map(eq, *(values_of(end, held) for end in _ROUTE_ENDS))):
            return None  # the check of each row names the route
        return cls(model, columns, held)

    def sent(self, held: list[dict[str, Any]], part: slice) -> list[Sent]:
        """Check some of the objects, and return their values as they are sent."""
        owners, model = held[part], self._model
        columns = {
            name: validation.of_column(model.values[name].field, model.columns[name]).column(
                values_of(name, owners), owners
            )
            for name in self._given
        }
        columns |= {name: values[part] for name, values in self._generated.items()}
        return list(map(dict[str, Any], map(zip, repeat(tuple(columns)), zip(*columns.values(), strict=True))))

    def take(self, entities: Sequence[Any], rows: Sequence[Row], writes: UndoLog) -> None:
        """Give objects the other values of their stored rows; a rollback removes those that the database generated."""
        positions = {name: position for position, name in enumerate(self._model.columns) if name not in self._given}
        values_of_row, generated = itemgetter(*positions.values()), self._columns.generated - {*self._given}
        writes.before.append(partial(_forget, list(map(ref, entities)), generated))
        for entity, row in zip(entities, rows, strict=True):
            entity.__dict__.update(zip(positions, values_of_row(row), strict=True))
            setattr(entity, WRITTEN, writes)


def _forget(references: list[ref[Any]], generated: set[str]) -> None:
    for reference in references:
        if (entity := reference()) is not None:
            for name in generated:
                entity.__dict__.pop(name, None)
