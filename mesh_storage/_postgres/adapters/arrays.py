"""Fast encoding of lists of strings, bytes and integers as binary PostgreSQL arrays.

psycopg's list adapter runs Python code for each element, which accounts for most of the client CPU time in bulk
operations. This module uses built-in functions that are implemented in C instead.
"""

import struct
from contextlib import suppress
from functools import partial
from struct import Struct
from typing import Any

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import AdaptersMap, PyFormat
from psycopg.types.array import ListBinaryDumper
from psycopg.types.string import BytesBinaryDumper, StrBinaryDumper

_head = Struct("!5I").pack
"""Packs a one-dimensional array header: dimension count, NULL flag, element type OID, length and lower bound."""
_length = Struct("!I").pack


_adapters = AdaptersMap()
_adapters.register_dumper(str, StrBinaryDumper)
_adapters.register_dumper(bytes, BytesBinaryDumper)
_TEXT, _BYTES = (_adapters.get_dumper(kind, PyFormat.BINARY) for kind in (str, bytes))
"""psycopg's string and bytes dumpers, in their C implementation if it is installed."""
_INTEGERS = {
    psycopg.adapters.types[name].oid: partial(Struct(f"!I{code}").pack, size)
    for name, code, size in (("int2", "h", 2), ("int4", "i", 4), ("int8", "q", 8))
}
"""Maps each integer type OID to a function that packs a length-prefixed integer."""


class ArrayDumper(ListBinaryDumper):
    """psycopg's binary list dumper, with a fast path for lists that contain only strings, bytes or integers."""

    def dump(self, obj: list[Any]) -> Buffer | None:
        dumper = self.sub_dumper
        if dumper is not None and obj:
            head = _head(1, 0, dumper.oid, len(obj), 1)
            with suppress(TypeError, struct.error):  # Fall back to psycopg if the list contains None or is nested.
                if type(dumper) is _BYTES:
                    return _join_elements(head, obj)
                if type(dumper) is _TEXT and self._tx.encoding == "utf-8":
                    return _join_elements(head, list(map(str.encode, obj)))
                if dumper.oid in _INTEGERS:
                    return head + b"".join(map(_INTEGERS[dumper.oid], obj))
        return super().dump(obj)


def _join_elements(head: bytes, elements: list[bytes]) -> bytes:
    """Return the array header followed by the length-prefixed elements."""
    # Use `bytes.__len__` instead of `len`, so that a memoryview raises an error. The length of a memoryview counts
    # items, which may be larger than one byte.
    lengths = list(map(bytes.__len__, elements))
    if lengths.count(lengths[0]) == len(lengths):
        return _length(lengths[0]).join([head, *elements])
    parts = [head] * (1 + 2 * len(elements))
    parts[1::2] = map(_length, lengths)
    parts[2::2] = elements
    return b"".join(parts)


def register(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> None:
    """Register `ArrayDumper` on a cursor, for list parameters that are sent in binary format."""
    as_text = cursor.adapters.get_dumper(list, PyFormat.TEXT)
    cursor.adapters.register_dumper(list, ArrayDumper)
    cursor.adapters.register_dumper(list, as_text)  # The last registered dumper is used when no format is specified.
