"""Warn of `default=datetime.now` on a column with a time zone. Connections use UTC, so it is stored hours off."""

from __future__ import annotations

import inspect
import logging
import time
from datetime import datetime
from itertools import chain
from typing import Any
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session

from mesh_storage._adapters.sqlalchemy import dialect

logger = logging.getLogger("mesh_storage")

_checked_mappers = WeakSet[Mapper[Any]]()
_reported_columns = WeakSet[sa.Column[Any]]()
"""Several mappers may share a column, which must be reported only once."""


def check_flushed_defaults(session: Session) -> None:
    """Check the models of a flush, including those that no repository has used."""
    if time.timezone or time.daylight:
        for model in {*map(type, chain(session.new, session.dirty))}:
            check_defaults(sa.inspect(model))


def check_defaults(mapper: Mapper[Any]) -> None:
    """Log a warning for each column of a model that has such a default, unless the local time is UTC."""
    if not (time.timezone or time.daylight) or mapper in _checked_mappers:
        return
    _checked_mappers.add(mapper)
    for name, column in mapper.columns.items():
        if isinstance(column, sa.Column) and _defaults_to_local_time(column) and column not in _reported_columns:
            _reported_columns.add(column)
            logger.warning(
                "the default of %s.%s is a local time without a time zone, which is stored as if it were UTC; "
                "use func.now() or lambda: datetime.now(UTC)",
                mapper.class_.__name__,
                name,
                extra={"event": "naive_default"},
            )


def _defaults_to_local_time(column: sa.Column[Any]) -> bool:
    """Return whether a column with a time zone has a default that returns a naive local time.

    A `TypeDecorator` does not count, because it may add the time zone.
    """
    defaults: list[Any] = [default for default in (column.default, column.onupdate) if default and default.is_callable]
    if not any(inspect.unwrap(default.arg) in (datetime.now, datetime.today) for default in defaults):
        return False
    kind = column.type.dialect_impl(dialect())
    return isinstance(kind, sa.DateTime) and kind.timezone
