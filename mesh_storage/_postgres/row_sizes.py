"""Estimate the sizes of rows before they are encoded, so that no statement carries many large ones.

A statement's values are copied several times while the event loop waits, and libpq never shrinks its buffer afterwards.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import batched, pairwise
from operator import length_hint
from types import NoneType
from typing import Any

import psycopg
from psycopg.types.json import Json, Jsonb

from mesh_storage._util.nested_sizes import estimate_size, measure_small_builtin

MAX_SIZE = 4 * 2**20
"""The total length of a statement's values, unless it has only one row."""
_FLAT = (str, bytes, bytearray, memoryview)
_WRAPPERS = (psycopg.Binary, Json, Jsonb)
_SIZED = (*_FLAT, *_WRAPPERS, dict, list, tuple)


def split_rows(columns: Iterable[Sequence[Any]]) -> list[slice]:
    """Return the ranges of the rows that each fit in a statement. A column without values may be an empty list."""
    sizes = _measure_rows(columns)
    starts = [0]
    total = 0
    for number, size in enumerate(sizes):
        if total and total + size > MAX_SIZE:
            starts.append(number)
            total = 0
        total += size
    return [slice(start, end) for start, end in pairwise([*starts, None])]


def limit_page_size(columns: Iterable[Sequence[Any]], page_size: int) -> int:
    """Like `split_rows`, for a caller that sends the same number of rows in each statement."""
    if sizes := _measure_rows(columns):
        limit = MAX_SIZE + max(sizes)  # One large row must not make all the others travel alone.
        while max(map(sum, batched(sizes, page_size, strict=False))) > limit:
            page_size //= 2
    return page_size


def refers_ahead(table: Any, columns: Mapping[str, Sequence[Any]]) -> bool:
    """Return whether a new row may refer to a later one. The foreign key accepts that only within one statement."""
    for key in table.foreign_keys:
        # Resolving the key would fail if it refers to a table that the application has not declared.
        if table.name in key.target_fullname.split(".") and key.references(table):
            positions = {str(value): number for number, value in enumerate(columns.get(key.column.key, ()))}
            parents = enumerate(columns.get(key.parent.key, ()))
            if any(parent is not None and positions.get(str(parent), 0) > number for number, parent in parents):
                return True
    return False


def _measure_rows(columns: Iterable[Sequence[Any]]) -> list[int]:
    """Return the size of each row, or an empty list if all rows fit in one statement."""
    measured = [sizes for column in columns if (sizes := _measure_column(column))]
    if sum(map(sum, measured)) <= MAX_SIZE:
        return []
    return [*map(sum, zip(*measured, strict=True))]


def _measure_column(values: Sequence[Any]) -> list[int]:
    """Return the size of each value, or an empty list for a type whose values are small, such as numbers."""
    try:
        return [*map(len, values)] if values and isinstance(values[0], _FLAT) else _measure_mixed(values)
    except TypeError:  # Some values are None.
        return _measure_mixed(values)


def _measure_mixed(values: Sequence[Any]) -> list[int]:
    kinds = {*map(type, values)} - {NoneType}
    if not any(issubclass(kind, _SIZED) for kind in kinds):
        return []
    if kinds.issubset(_FLAT):
        return [*map(length_hint, values)]
    if not kinds.isdisjoint(_WRAPPERS):
        return _measure_mixed([value.obj if isinstance(value, _WRAPPERS) else value for value in values])
    # Measuring small documents together takes a fifth of the time, and their distribution does not matter.
    total = measure_small_builtin(values)
    if total is not None and total <= MAX_SIZE:
        return [total // len(values)] * len(values)
    return [*map(estimate_size, values)]
