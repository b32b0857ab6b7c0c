"""Bind the values of many rows to precompiled writes, check the results, and give the rows their generated values.

A row is a dict from attribute names to values, usually an object's `__dict__`. A failed write leaves it unchanged.
"""

import warnings
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import groupby, repeat
from operator import itemgetter
from typing import Any, NamedTuple
from uuid import UUID

from sqlalchemy import Uuid
from sqlalchemy.exc import InvalidRequestError, SAWarning
from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.exc import FlushError, StaleDataError

from mesh_storage._adapters.sqlalchemy.naive_defaults import check_time_zones
from mesh_storage._adapters.sqlalchemy.shared_defaults import copy_default
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel
from mesh_storage._mapping.precompiled_writes.statements import (
    MAX_INSERTED_ROWS,
    MAX_INSERTED_VALUES,
    Insert,
    Parameter,
    RowStatement,
    Update,
    compile_delete,
    compile_insert,
    compile_update,
)
from mesh_storage._mapping.session.statement_scope import Catalog
from mesh_storage._mapping.table_sql import values_of
from mesh_storage._postgres.batches import Batch
from mesh_storage._postgres.row_sizes import refers_ahead, split_rows
from mesh_storage._postgres.statement import Identity, Row

type Values = dict[str, Any]


class Change(NamedTuple):
    """A stored row to update or delete. `values` has its new values, and the version that it must have."""

    key: Identity
    values: Values
    names: frozenset[str] = frozenset()
    """The attributes to update."""


class Write(Batch):
    """Consecutive rows that one statement writes."""

    def __init__(self, compiled: RowStatement, rows: list[Values], keys: Sequence[Identity] = ()) -> None:
        self._compiled = compiled
        self.rows = rows
        self._generated = _call_defaults(compiled, len(rows))
        for parameter, defaults in self._generated.items():
            check_time_zones(parameter.column, defaults)
        values = {parameter: values_of(parameter.attribute or "", rows) for parameter in compiled.assigned}
        # The WHERE clause compares the columns of the key, and then perhaps the version.
        for position, parameter in enumerate(compiled.conditions):
            if position < len(keys[0]):
                values[parameter] = [key[position] for key in keys]
            else:
                values[parameter] = values_of(parameter.attribute or "", rows)
        if compiled.version is not None:
            former = values[compiled.conditions[-1]] if keys else repeat(None, len(rows))
            generate: Any = compiled.model.mapper.version_id_generator
            self._generated[compiled.version] = [generate(version) for version in former]
        super().__init__(compiled.statement, compiled.bind(values | self._generated, len(rows)))

    def check(self) -> None:
        """Raise the error of a flush if the statement has missed a row."""

    def fill(self) -> None:
        """Give the rows the values that Python or the server has generated."""
        for parameter, values in self._generated.items():
            if (name := parameter.attribute) is not None:
                for row, value in zip(self.rows, values, strict=True):
                    row[name] = copy_default(value, parameter.column)
        if self._compiled.returned:
            self._fill_returned(self._list_results())

    def list_defaulted(self) -> list[str]:
        """Return the attributes whose values Python has generated."""
        return [parameter.attribute for parameter in self._generated if parameter.attribute is not None]

    def list_returned(self) -> list[str]:
        """Return the attributes whose values the server has generated, apart from the primary key."""
        return [name for name in self._compiled.returned if name not in self._compiled.model.keys]

    def _list_results(self) -> list[Row]:
        """Return the result of each row."""
        return [result for (result,) in self.results]

    def _fill_returned(self, results: list[Row]) -> None:
        for position, (name, read) in enumerate(self._compiled.returned.items()):
            if name in self._compiled.matched_keys:
                continue
            for row, result in zip(self.rows, results, strict=True):
                value = result[position]
                row[name] = value if read is None else read(value)


class InsertWrite(Write):
    """New rows. Several of them may share one execution."""

    def __init__(self, compiled: Insert, rows: list[Values]) -> None:
        super().__init__(compiled, rows)
        self._insert = compiled
        self._is_joined = False

    def join_rows(self) -> list[InsertWrite]:
        """Return the writes that replace this one, with as many rows in each execution as their sizes allow."""
        if not self._insert.takes_many_rows or len(self.rows) == 1:
            return [self]
        parts = split_rows(zip(*self.parameter_sets, strict=True))
        if len(parts) > 1 and self._refers_ahead():
            # If a row refers to a later one of the same table, the foreign key holds only if one statement inserts
            # both.
            parts = [slice(None)]
        return [self._join(part) for part in parts]

    def _refers_ahead(self) -> bool:
        model = self._insert.model
        columns = {column.key: values_of(name, self.rows) for name, column in model.columns.items()}
        return refers_ahead(model.table, columns)

    def _join(self, part: slice) -> InsertWrite:
        joined = copy(self)
        joined.rows = self.rows[part]
        joined._generated = {parameter: values[part] for parameter, values in self._generated.items()}  # noqa: SLF001
        joined._is_joined = True  # noqa: SLF001
        values = [value for parameters in self.parameter_sets[part] for value in parameters]
        Batch.__init__(joined, self._insert.repeat_row(len(joined.rows)), [values])
        return joined

    def check(self) -> None:
        if self._insert.returned and self.row_count < len(self.rows):
            kind = InvalidRequestError if self._is_joined and self._insert.matched_keys else FlushError  # As in a flush
            raise kind(
                f"the INSERT into {self._insert.model.table.name} has returned {self.row_count} of {len(self.rows)} "
                "rows; a trigger may have skipped the others"
            )

    def _list_results(self) -> list[Row]:
        if not self._is_joined:
            return super()._list_results()
        # One INSERT has written several rows, and RETURNING does not promise their order. Pair the results with the
        # rows by their keys, or an object could get the generated values of another.
        model = self._insert.model
        (results,) = self.results
        positions = [list(self._insert.returned).index(name) for name in model.keys]
        if self._insert.has_generated_key:  # The sequence has numbered the rows in ascending order.
            return sorted(results, key=itemgetter(*positions))
        key_columns = [[result[position] for result in results] for position in positions]
        stored = _normalize_keys(model, key_columns)
        by_key = dict(zip(stored, results, strict=True))
        try:
            return [by_key[key] for key in _normalize_keys(model, [values_of(name, self.rows) for name in model.keys])]
        except KeyError:
            message = f"the INSERT into {model.table.name} has returned other keys; a trigger may have changed them"
            raise FlushError(message) from None


class UpdateWrite(Write):
    """Stored rows with new values for the same attributes."""

    def __init__(self, compiled: Update, changes: list[Change]) -> None:
        super().__init__(compiled, [change.values for change in changes], [change.key for change in changes])
        self.expired = compiled.expired
        self.returned_early = compiled.returned_early

    def list_expired(self, catalog: Catalog) -> list[str]:
        """Return the attributes that have to be read again."""
        # An AFTER trigger may have changed the row since the UPDATE returned its values.
        if self.returned_early and catalog.list_derived_columns(self.statement.tables) is None:
            return [*self.expired, *self.returned_early]
        return self.expired

    def check(self) -> None:
        if self.row_count != len(self.rows):
            raise StaleDataError(
                f"UPDATE statement on table '{self._compiled.model.table.description}' expected to update "
                f"{len(self.rows)} row(s); {self.row_count} were matched."
            )


class DeleteWrite(Write):
    """Stored rows to delete."""

    def __init__(self, plain: PlainModel, changes: list[Change], *, compares_version: bool) -> None:
        compiled = compile_delete(plain, compares_version=compares_version)
        super().__init__(compiled, [change.values for change in changes], [change.key for change in changes])

    def check(self) -> None:
        model = self._compiled.model
        if self.row_count == len(self.rows) or not model.mapper.base_mapper.confirm_deleted_rows:
            return
        message = (
            f"DELETE statement on table '{model.table.description}' expected to delete {len(self.rows)} row(s); "
            f"{self.row_count} were matched."
        )
        if model.mapper.version_id_col is not None:
            raise StaleDataError(message)
        warnings.warn(message, SAWarning, stacklevel=2)


def bind_inserts(plain: PlainModel, rows: list[Values]) -> list[InsertWrite]:
    """Return the writes that insert the rows in this order. Consecutive rows that use the same defaults share one."""
    if len(rows) == 1:
        return [InsertWrite(compile_insert(plain, plain.list_inserted(rows[0]), is_for_many=False), rows)]
    # For each column with a default, list which rows have their own value. Rows with equal flags have the same SQL.
    flags: list[list[bool]] = []
    for name in plain.defaulted:
        if name in plain.storing_none:
            flags.append([name in row for row in rows])
        else:
            flags.append([row.get(name) is not None for row in rows])
    writes: list[InsertWrite] = []
    for _, pairs in groupby(zip(zip(*flags, strict=True), rows, strict=True), itemgetter(0)):
        group = [row for _, row in pairs]
        compiled = compile_insert(plain, plain.list_inserted(group[0]), is_for_many=len(group) > 1)
        size = min(MAX_INSERTED_ROWS, MAX_INSERTED_VALUES // (len(compiled.statement.numbered.formats) or 1))
        for start in range(0, len(group), size):
            writes += InsertWrite(compiled, group[start : start + size]).join_rows()
    return writes


def bind_updates(plain: PlainModel, changes: list[Change]) -> list[UpdateWrite]:
    """Return the writes that update the rows in the order of their keys, so that transactions do not deadlock."""
    groups = groupby(sorted(changes, key=itemgetter(0)), itemgetter(2))
    return [UpdateWrite(compile_update(plain, names), list(group)) for names, group in groups]


def bind_deletes(plain: PlainModel, states: list[InstanceState[Any]]) -> DeleteWrite:
    """Return the write that deletes the rows of these objects in this order."""
    changes = [Change(state.identity or (), state.dict) for state in states]
    return DeleteWrite(plain, changes, compares_version=plain.columns.version is not None)


def _normalize_keys(model: ModelInfo[Any], columns: Sequence[Iterable[Any]]) -> Iterator[Identity]:
    """Combine the values of each key column into keys, in which a UUID is never text."""
    parts: list[Iterable[Any]] = []
    for column, values in zip(model.mapper.primary_key, columns, strict=True):
        if isinstance(column.type, Uuid):
            parts.append(_parse_uuid(value) for value in values)
        else:
            parts.append(values)
    return zip(*parts, strict=True)


def _parse_uuid(value: object) -> UUID:
    return value if isinstance(value, UUID) else UUID(str(value))


def _call_defaults(compiled: RowStatement, count: int) -> dict[Parameter, list[Any]]:
    """Return each default's value for each row. The functions are called row by row, as in a flush."""
    if not (functions := compiled.default_functions):
        return {}
    values = [function(None) for _ in range(count) for function in functions]
    return {parameter: values[position :: len(functions)] for position, parameter in enumerate(compiled.defaults)}
