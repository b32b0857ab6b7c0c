"""Lists of texts, bytes and integers as binary arrays, joined by functions in C.

psycopg's own adapter is Python that runs for each element: most of what many rows cost the client.
"""

from __future__ import annotations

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
"""Of one dimension: their number, whether there is a NULL, the type of the elements, their number, the first index."""
_length = Struct("!I").pack


_adapters = AdaptersMap()
_adapters.register_dumper(str, StrBinaryDumper)
_adapters.register_dumper(bytes, BytesBinaryDumper)
_TEXT, _BYTES = (_adapters.get_dumper(kind, PyFormat.BINARY) for kind in (str, bytes))
"""psycopg's own dumpers as it uses them: they are in C where that is installed."""
_INTEGERS = {
    psycopg.adapters.types[name].oid: partial(Struct(f"!I{code}").pack, size)
    for name, code, size in (("int2", "h", 2), ("int4", "i", 4), ("int8", "q", 8))
}
"""What writes an integer behind its length, by its type."""


class ArrayDumper(ListBinaryDumper):
    """Writes a list as psycopg does; one of texts, bytes or integers alone by functions in C."""

    def dump(self, obj: list[Any]) -> Buffer | None:
        dumper = self.sub_dumper
        if dumper is not None and obj:
            head = _head(1, 0, dumper.oid, len(obj), 1)
            with suppress(TypeError, struct.error):  # there is a NULL, or another dimension
                if type(dumper) is _BYTES:
                    return _joined(head, obj)
                if type(dumper) is _TEXT and self._tx.encoding == "utf-8":
                    return _joined(head, list(map(str.encode, obj)))
                if dumper.oid in _INTEGERS:
                    return head + b"".join(map(_INTEGERS[dumper.oid], obj))
        return super().dump(obj)


def _joined(head: bytes, elements: list[bytes]) -> bytes:
    """Return the elements behind the head, each behind its length."""
    lengths = list(map(bytes.__len__, elements))  # refuses a view, whose length may not be in bytes
    if lengths.count(lengths[0]) == len(lengths):
        return _length(lengths[0]).join([head, *elements])
    parts = [head] * (1 + 2 * len(elements))
    parts[1::2] = map(_length, lengths)
    parts[2::2] = elements
    return b"".join(parts)


def register(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> None:
    """Let a cursor write lists so where the binary format is asked for."""
    as_text = cursor.adapters.get_dumper(list, PyFormat.TEXT)
    cursor.adapters.register_dumper(list, ArrayDumper)
    cursor.adapters.register_dumper(list, as_text)  # the last one is for those that ask for no format
