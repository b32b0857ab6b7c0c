"""Precompiled statements that find rows by their primary key or by a unique column.

A batch joins the table with the wanted values, each cast exactly as the parameter of a single lookup. The server thus
decides which row belongs to which value, even if the column has another type or collation than its model declares.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy.sql import operators

from mesh_storage._adapters.sqlalchemy import dialect
from mesh_storage._mapping.column_codecs import internal, stored_type
from mesh_storage._mapping.column_values import preparer_of
from mesh_storage._mapping.criteria_cache import Bound
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._postgres.query_plans import look_up
from mesh_storage._postgres.statement import IDENTITIES, Plan, Row
from mesh_storage.errors import InvalidInputError

_VALUE = internal("value")
_WANTED = internal("wanted")
_POSITION = internal("position")
_MAX_ROWS = 4096
"""Limits the result of a batch if the database lacks a unique constraint that the model declares.

It must exceed the size of a batch, whose calls would otherwise all run again separately.
"""


class BatchLookup:
    """The statement that finds the rows for many primary keys, or for many values of the attribute `unique`."""

    def __init__(self, model: ModelInfo[Any], unique: str | None) -> None:
        attributes = model.keys if unique is None else (unique,)
        self._parameters = [internal("key", number) for number in range(len(attributes))]
        arrays: list[Any] = []
        conditions: list[Any] = []
        for attribute, parameter in zip(attributes, self._parameters, strict=True):
            codec = model.values[attribute]
            column = model.columns[attribute]
            kind = codec.sent_as if unique is None else column.type
            value = sa.literal_column(f"{_WANTED}.{parameter}{_render_cast(kind)}", kind)
            arrays.append(codec.array(parameter))
            if unique is None:
                conditions.append(column == codec.received(value))
            else:
                conditions.append(_compare(column, value))
        unnested = sa.func.unnest(*arrays).table_valued(*self._parameters, with_ordinality=_POSITION, name=_WANTED)
        wanted = unnested.render_derived(name=_WANTED)
        if model.is_library_table:
            rows = look_up(wanted, model.selected.where(*conditions))
        else:
            rows = model.selected.join(wanted, sa.and_(*conditions))
        rows = rows.add_columns(wanted.c[_POSITION])
        self._query = model.query(rows.limit(sa.literal_column(str(_MAX_ROWS))), of_arrays=True)

    def bind(self, keys: Sequence[Row]) -> Bound:
        """Return the statement for encoded keys."""
        arrays = [list(column) for column in zip(*keys, strict=True)]  # Each column of the key has one.
        return self._query.bound(dict(zip(self._parameters, arrays, strict=True)))

    @staticmethod
    def split(count: int, rows: list[Row]) -> Sequence[Row | None]:
        """Return the row for each of `count` keys: an empty one if none matches, and None if several may match."""
        if len(rows) == _MAX_ROWS:  # The limit may have cut off a row of any key.
            return [None] * count
        found: list[Row | None] = [()] * count
        for *columns, number in rows:
            index = number - 1  # WITH ORDINALITY counts from 1.
            found[index] = tuple(columns) if found[index] == () else None  # A second match makes the key ambiguous.
        return found


class UniqueColumn:
    """A column that is unique by itself, and whose values reach the server unconverted."""

    def __init__(self, model: ModelInfo[Any], attribute: str, value_class: type) -> None:
        column = model.columns[attribute]
        self.attribute = attribute
        self._type = column.type
        self._value_class = value_class
        self._send = model.values[attribute].send
        rows = model.selected.where(_compare(column, sa.bindparam(_VALUE, type_=column.type)))
        # A second row shows that the database lacks the unique constraint that the model declares.
        self._query = model.query(rows.limit(sa.literal_column("2")), plan=Plan.ONE_ROW)

    def encode(self, parameter: sa.BindParameter[Any]) -> Any:
        """Return the value to send, or None unless the parameter is a plain value that the column could store."""
        value = parameter.value
        if type(value) is not self._value_class or parameter.type is not self._type:
            return None
        if parameter.callable or parameter.literal_execute or parameter.expanding:
            return None
        try:
            sent = self._send(value)
        except InvalidInputError:
            return None
        return sent if sent == value or self._value_class is UUID else None

    def bind(self, sent: object) -> Bound:
        """Return the statement that selects up to two rows with an encoded value."""
        return self._query.bound({_VALUE: sent, IDENTITIES: None})


def match_unique(model: ModelInfo[Any], criterion: Any) -> tuple[UniqueColumn, Any] | None:
    """Return the column and the encoded value of `Model.unique_column == value`, or None for any other criterion.

    The model's reads must be on the fast path.
    """
    if criterion.__class__ is not sa.BinaryExpression or criterion.operator is not operators.eq:
        return None
    left, right = criterion.left, criterion.right
    if right.__class__ is not sa.BindParameter or not isinstance(left, sa.Column):
        return None
    if left.table is not model.table:
        return None
    column = _find_unique_column(model, left.name)
    if column is None:
        return None
    sent = column.encode(right)
    if sent is None:
        return None
    return column, sent


@cache
def _find_unique_column(model: ModelInfo[Any], name: str) -> UniqueColumn | None:
    for attribute, column in model.columns.items():
        if column.name == name and (value_class := _find_value_class(column.type)):
            with suppress(InvalidInputError):  # `unique` raises this if the column is not unique.
                preparer_of(model).columns.unique([getattr(model.model, attribute)])
                return UniqueColumn(model, attribute, value_class)
    return None


def _find_value_class(kind: sa.types.TypeEngine[Any]) -> type | None:
    """Return the class of the values that compare the same in an array as in a parameter, if the type has one."""
    stored = stored_type(kind)
    if kind.dialect_impl(dialect()).bind_processor(dialect()) is not None:
        return None
    if isinstance(stored, sa.LargeBinary):
        return bytes
    if not _render_cast(kind):  # The server would infer the parameter's type.
        return None
    if isinstance(stored, sa.Uuid):
        return UUID if stored.as_uuid else str
    if isinstance(stored, sa.Integer):
        return int
    return str if isinstance(stored, sa.String) else None


def _render_cast(kind: sa.types.TypeEngine[Any]) -> str:
    """Return the cast that SQLAlchemy appends to a parameter of a type, such as `::VARCHAR`."""
    return str(sa.bindparam(_VALUE, type_=kind).compile(dialect=dialect())).removeprefix(f"%({_VALUE})s")


def _compare(column: sa.Column[Any], value: sa.ColumnElement[Any]) -> sa.ColumnElement[bool]:
    """Return `column = value`. If the type overrides `==`, the caller's criterion has already applied the override."""
    return sa.BinaryExpression(column, value, operators.eq, sa.Boolean())
