"""Adapters for times that lie outside the range of Python's `datetime`, or must not depend on the time zone."""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from struct import Struct
from typing import Any, NamedTuple

import psycopg
from psycopg import BaseConnection
from psycopg.abc import AdaptContext, Buffer
from psycopg.adapt import AdaptersMap, Dumper, Loader
from psycopg.pq import Format

MIN_TIME = datetime.min.replace(tzinfo=UTC)
"""The value returned for `-infinity` and for timestamps before the year 1."""
MAX_TIME = datetime.max.replace(tzinfo=UTC)
"""The value returned for `infinity` and for timestamps after the year 9999."""

_TYPE = "timestamptz"
_OUT_OF_RANGE = re.compile(rb"(-infinity|.* BC)|infinity|\d{5,}-.*")
_ADJACENT_DAY = re.compile(rb"(?:10000-01-01|0001-12-31)( \S+)( BC)?")
_SIGN = 0x80
_DAY = timedelta(days=1)
_MICROSECOND = timedelta.resolution
_pack_interval = Struct("!q8x").pack
"""Packs microseconds, and leaves the days and months at zero."""


def _create_psycopg_loader(oid: int, form: Format, context: AdaptContext | None) -> Any:
    loader = psycopg.adapters.get_loader(oid, form)
    assert loader is not None, "psycopg has a loader for timestamptz"
    return loader(oid, context)


class _TextLoader(Loader):
    format = Format.TEXT

    def __init__(self, oid: int, context: AdaptContext | None = None) -> None:
        super().__init__(oid, context)
        self._exact = _create_psycopg_loader(oid, self.format, context)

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
        if local := _ADJACENT_DAY.fullmatch(data):  # The time may be out of range only in the session's time zone.
            day, shift = ("0001-01-01", -_DAY) if local[2] else ("9999-12-31", _DAY)
            with suppress(OverflowError):
                return MIN_TIME + (datetime.fromisoformat(day + local[1].decode()) - MIN_TIME + shift)
        beyond = _OUT_OF_RANGE.fullmatch(data)
        return beyond and (MIN_TIME if beyond[1] else MAX_TIME)


class _BinaryLoader(_TextLoader):
    format = Format.BINARY

    def __init__(self, oid: int, _context: AdaptContext | None = None) -> None:
        super().__init__(oid, None)  # This loads in UTC, because another zone may put a valid time out of range.

    def nearest(self, data: bytes) -> datetime | None:
        return MIN_TIME if data[0] & _SIGN else MAX_TIME


class _UtcLoader(_BinaryLoader):
    """Stands for psycopg's loader without a connection. Python would subtract local times by their wall clocks."""

    def __new__(cls, oid: int, _context: AdaptContext | None = None) -> Any:
        return _create_psycopg_loader(oid, cls.format, None)


class _DurationDumper(Dumper):
    """Sends a duration without days, because those have 23 to 25 hours in a zone with daylight saving time."""

    format = Format.BINARY
    oid = psycopg.adapters.types["interval"].oid

    @staticmethod
    @lru_cache(maxsize=64)  # Leases and timeouts repeat, so a claim need not encode its lease again.
    def dump(obj: timedelta) -> bytes:  # pyright: ignore[reportIncompatibleMethodOverride]
        return _pack_interval(obj // _MICROSECOND)


class _Context(NamedTuple):
    adapters: AdaptersMap
    connection: BaseConnection[Any] | None


def register(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> None:
    """Make the cursor independent of the time zone, and let its connection load out-of-range timestamps for sessions.

    Existing cursors keep psycopg's loader, because a loader written in Python adds about 50% to the cost of loading a
    row. Repositories call `make_clamping_context` instead when psycopg's loader fails.
    """
    cursor.adapters.register_loader(_TYPE, _UtcLoader)
    cursor.adapters.register_dumper(timedelta, _DurationDumper)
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
