"""Load timestamps outside the range of Python's `datetime` as `datetime.min` or `datetime.max`."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any, NamedTuple

import psycopg
from psycopg import BaseConnection
from psycopg.abc import AdaptContext, Buffer
from psycopg.adapt import AdaptersMap, Loader
from psycopg.pq import Format

MIN_TIME = datetime.min.replace(tzinfo=UTC)
"""The value returned for `-infinity` and for timestamps before the year 1."""
MAX_TIME = datetime.max.replace(tzinfo=UTC)
"""The value returned for `infinity` and for timestamps after the year 9999."""

_TYPE = "timestamptz"
_OUT_OF_RANGE = re.compile(rb"(-infinity|.* BC)|infinity|\d{5,}-.*")
_SIGN = 0x80


class _TextLoader(Loader):
    format = Format.TEXT

    def __init__(self, oid: int, context: AdaptContext | None = None) -> None:
        super().__init__(oid, context)
        exact = psycopg.adapters.get_loader(oid, self.format)
        assert exact is not None, "psycopg has a loader for timestamptz"
        self._exact = exact(oid, context)

    def load(self, data: Buffer) -> datetime:
        try:
            exact: datetime = self._exact.load(data)
        except psycopg.DataError:
            nearest = self.nearest(bytes(data))
            if nearest is None:
                raise
            return nearest
        return exact

    def nearest(self, data: bytes) -> datetime | None:
        beyond = _OUT_OF_RANGE.fullmatch(data)
        return beyond and (MIN_TIME if beyond[1] else MAX_TIME)


class _BinaryLoader(_TextLoader):
    format = Format.BINARY

    def nearest(self, data: bytes) -> datetime | None:
        return MIN_TIME if data[0] & _SIGN else MAX_TIME


class _Context(NamedTuple):
    adapters: AdaptersMap
    connection: BaseConnection[Any] | None


def register(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> None:
    """Register a loader for out-of-range timestamps on the cursor's connection, for use by SQLAlchemy sessions.

    The cursor itself keeps psycopg's loader, because a loader written in Python adds about 50% to the cost of loading a
    row. Repositories call `make_clamping_context` instead when psycopg's loader fails.
    """
    cursor.connection.adapters.register_loader(_TYPE, _TextLoader)


def nearest(time: str, kind: str = _TYPE) -> str:
    """Return an SQL expression that clamps a timestamp or date to the range from `MIN_TIME` to `MAX_TIME`."""
    first, last = (f"CAST('{limit.isoformat()}' AS {kind})" for limit in (MIN_TIME, MAX_TIME))
    return f"CASE WHEN {time} < {first} THEN {first} WHEN {time} > {last} THEN {last} ELSE {time} END"


def make_clamping_context(context: AdaptContext) -> AdaptContext:
    """Return a copy of `context` whose loaders accept out-of-range timestamps."""
    adapters = AdaptersMap(context.adapters)
    adapters.register_loader(_TYPE, _BinaryLoader)
    adapters.register_loader(_TYPE, _TextLoader)
    return _Context(adapters, context.connection)
