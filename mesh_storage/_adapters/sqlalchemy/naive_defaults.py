"""Reject a default such as `datetime.now` for a column with a time zone.

The server would read a naive value in its own time zone, and store an instant that is hours off.
"""

from collections.abc import Iterable
from datetime import datetime, time
from typing import Any

from sqlalchemy import Column, TypeDecorator
from sqlalchemy.dialects.postgresql import DOMAIN
from sqlalchemy.types import TypeEngine

from mesh_storage._adapters.sqlalchemy import dialect
from mesh_storage.errors import InvalidInputError


def check_time_zones(column: Column[Any], defaults: Iterable[object]) -> None:
    """Raise if one of the values that a column's `default` or `onupdate` has generated lacks a necessary time zone."""
    naive = next((value for value in defaults if _is_naive(value)), None)
    if naive is None or not _has_time_zone(column.type):
        return
    process = column.type.dialect_impl(dialect()).bind_processor(dialect())
    if process is None or _is_naive(process(naive)):  # A `TypeDecorator` may add the time zone.
        field = f"{column.table.name}.{column.name}"
        raise InvalidInputError(
            f"the default or onupdate of {field} has no time zone, but the column has one; use "
            "lambda: datetime.now(UTC) or func.now()",
            field=field,
        )


def _is_naive(value: object) -> bool:
    return isinstance(value, (datetime, time)) and value.tzinfo is None


def _has_time_zone(kind: TypeEngine[Any]) -> bool:
    kind = kind.dialect_impl(dialect())
    if isinstance(kind, TypeDecorator):
        return _has_time_zone(kind.impl_instance)
    if isinstance(kind, DOMAIN):
        return _has_time_zone(kind.data_type)
    return bool(getattr(kind, "timezone", False))
