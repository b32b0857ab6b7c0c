"""Insert a large batch of new nodes or routes.

Processing the batch column by column is three times as fast as processing it row by row.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import repeat
from operator import eq, itemgetter
from typing import Any
from weakref import ref

from mesh_storage._mapping import validation
from mesh_storage._mapping.column_defaults import Columns
from mesh_storage._mapping.fast_path.write_sql import Sent
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.table_sql import values_of
from mesh_storage._postgres.statement import Row
from mesh_storage.models.base import WRITTEN, is_new, new_ids
from mesh_storage.models.inspection import LABELS
from mesh_storage.models.object_rollback import UndoLog

MIN_BATCH_SIZE = 1000
"""Minimum number of objects in a batch.

`new_ids` generates IDs with a timestamp 1 ms in the future. Storing a batch of this size takes longer than 1 ms.
"""


class UniformBatch:
    """A batch of new library model objects that all have the same attributes set, with no None values."""

    def __init__(self, model: ModelInfo[Any], columns: Columns, attribute_dicts: list[dict[str, Any]]) -> None:
        self._model = model
        self._columns = columns
        self._given = tuple(attribute_dicts[0])
        self._generated = (
            {}
            if "id" in attribute_dicts[0]
            else {"id": new_ids(model.columns["id"].info["prefix"], len(attribute_dicts))}
        )

    @classmethod
    def of(
        cls, model: ModelInfo[Any], columns: Columns, entities: list[Any], attribute_dicts: list[dict[str, Any]]
    ) -> UniformBatch | None:
        """Return a batch for at least `MIN_BATCH_SIZE` objects, or None if the objects must be added row by row."""
        if not model.is_binary or model.unlisted or "prefix" not in model.ties[0].info:
            return None
        names = attribute_dicts[0].keys()
        is_plain = columns.required <= names <= columns.writable - columns.overwritten and all(map(is_new, entities))
        if not is_plain or not all(
            attributes.keys() == names and None not in attributes.values() for attributes in attribute_dicts
        ):
            return None
        for name, other in columns.differing:
            if any(map(eq, values_of(name, attribute_dicts), values_of(other, attribute_dicts))):
                return None  # Fall back to row-by-row validation, whose error names the invalid object.
        return cls(model, columns, attribute_dicts)

    def sent(self, attribute_dicts: list[dict[str, Any]], part: slice) -> list[Sent]:
        """Validate a slice of the batch, and return the values to send for each object."""
        owners = attribute_dicts[part]
        columns = {name: self._build_check(name).column(values_of(name, owners), owners) for name in self._given}
        columns |= {name: values[part] for name, values in self._generated.items()}
        return list(map(dict[str, Any], map(zip, repeat(tuple(columns)), zip(*columns.values(), strict=True))))

    def _build_check(self, name: str) -> validation.Check:
        values = self._model.values[name]
        if name == LABELS:
            return validation.Check(values.send)
        return validation.of_column(values.field, self._model.columns[name])

    def take(self, entities: Sequence[Any], rows: Sequence[Row], undo_log: UndoLog) -> None:
        """Fill in each object's unset attributes from its inserted row.

        If the transaction is rolled back, the database-generated values are removed from the objects.
        """
        positions = {name: position for position, name in enumerate(self._model.columns) if name not in self._given}
        values_of_row = itemgetter(*positions.values())
        generated = self._columns.generated - {*self._given}
        undo_log.before.append(partial(_forget, list(map(ref, entities)), generated))
        for entity, row in zip(entities, self._model.read(rows), strict=True):
            entity.__dict__.update(zip(positions, values_of_row(row), strict=True))
            setattr(entity, WRITTEN, undo_log)


def _forget(references: list[ref[Any]], generated: set[str]) -> None:
    for reference in references:
        if (entity := reference()) is not None:
            for name in generated:
                entity.__dict__.pop(name, None)
