"""Measure nested values before they are serialized, because one that repeats its parts can expand to terabytes."""

import math
import pickle
import re
from collections import deque
from collections.abc import Callable, Collection, Iterable
from itertools import chain, islice, repeat
from typing import Any, NoReturn, cast

from mesh_storage.errors import InvalidInputError

MAX_DEPTH = 200
"""Maximum nesting depth of lists and dicts. This is the limit of pydantic-core's fast parser."""
MAX_VALUE_BYTES = 2**28 - 1
"""Maximum size of a nested value in bytes. This is the size limit of jsonb (PostgreSQL manual, "JSON Types")."""
MAX_STATEMENT_BYTES = 2**30 - 2**20
"""Maximum size of one parameter. The server closes the connection if a message exceeds 1 GiB."""

_INTEGER_LIMIT = 10**4300
"""Integers of this magnitude or greater exceed Python's limit on integer string conversion."""

_SMALL_BYTES = 2**23
_SUSPECT_BYTES = 2**17
_LONG_INTEGER = re.compile(rb"(?s)\x8b.(?:[\x06-\xff]\x00|.[\x01-\x7f])\x00")
"""Matches pickle's opcode LONG4 with at least `_LONG_INTEGER_BYTES`. Encoding such an integer takes quadratic time."""
_LONG_INTEGER_BYTES = 1536
_MEMBER_BYTES = 4
"""The storage overhead in bytes of each key, value and container in jsonb."""
_NUMBER_BYTES = 6
"""The minimum size in bytes of a number in jsonb."""
_CHUNK = 4096
_SCALARS = (int, float, type(None))
_LARGE_NUMBER = 1e16
"""The magnitude from which a number's size is computed from its digit count.

Such large numbers are written out in full, without an exponent.
"""
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)

type _Unpack = Callable[[Any], Collection[Any] | None]
"""Returns the members of an object that is serialized as a container, such as a dataclass, or None for any other."""


class CallTooLargeError(InvalidInputError):
    """The combined size of the values passed to one call is too large, although no single value is."""


class _BuiltinPickler(pickle.Pickler):
    """A pickler that accepts only built-in types, so that it never runs application code."""

    def reducer_override(self, _: object, /) -> NoReturn:
        raise ValueError


class _Counter:
    """A file-like object that discards its input and raises `ValueError` after `limit` bytes or a long integer."""

    def __init__(self, limit: int, value: object = None) -> None:
        self.size = 0
        self._limit = limit
        self._suspect = value

    def write(self, data: Any, /) -> None:
        self.size += len(data)
        if self.size > self._limit or (self.size > _LONG_INTEGER_BYTES and _LONG_INTEGER.search(data)):
            raise ValueError
        # Expanding a few nested lists up to the limit would take half a second, and `_Measurer` needs no time for them.
        if self.size > _SUSPECT_BYTES and self._suspect is not None:
            if _is_compact(self._suspect):
                raise ValueError
            self._suspect = None


def _is_compact(value: object) -> bool:
    """Return whether a value is far smaller than `_SUSPECT_BYTES` if each repeated part counts only once."""
    try:
        _BuiltinPickler(_Counter(_SUSPECT_BYTES // 16), 4).dump(value)
    except ValueError:
        return False
    return True


def is_small_builtin(value: object) -> bool:
    """Return whether a value consists of built-in types and takes at most 8 MiB when serialized.

    This check runs in C, and lets ordinary values skip the much slower `check_expanded_size`.
    """
    return measure_small_builtin(value) is not None


def measure_small_builtin(value: object, limit: int | None = None) -> int | None:
    """Return the serialized size of a value, or None if it exceeds `limit` or has a type that is not built in.

    The result may also be None for a value that consists mostly of repetitions.
    """
    counter = _Counter(limit or _SMALL_BYTES, value)
    pickler = _BuiltinPickler(counter, 4)
    pickler.fast = True  # Disable the memo, so that a repeated object is written each time.
    try:
        pickler.dump(value)
    except ValueError, RecursionError, MemoryError:
        return None
    return counter.size


def estimate_size(value: object) -> int:
    """Return the approximate size of any value in bytes. One that cannot be stored counts as large."""
    try:
        return measure_small_builtin(value) or _Measurer("value").size(value)
    except InvalidInputError:
        return MAX_VALUE_BYTES


def check_nested_size(values: list[Any], field: str) -> bool:
    """Reject oversized values, and return whether the values are small and consist of built-in types.

    A list or dict may contain the same object many times, so a value that takes a few hundred bytes of memory can take
    terabytes as JSON or as an array. A serializer would try to produce all of that output before it fails.

    Raises:
        InvalidInputError: A value is larger than `MAX_VALUE_BYTES` or nested deeper than `MAX_DEPTH`, or the values
            together are larger than `MAX_STATEMENT_BYTES`.
    """
    if is_small_builtin(values):
        return True
    check_expanded_size(values, field)
    return False


class _Measurer:
    """Computes the serialized size of nested values.

    The size of each container is cached, so that a container that occurs many times is traversed only once.
    """

    def __init__(self, field: str, unpack: _Unpack | None = None) -> None:
        self._field = field
        self._unpack = unpack
        self._known: dict[int, int] = {}
        self._entered = set[int]()
        """The containers that are being traversed."""

    def size(self, item: Any, depth: int = MAX_DEPTH) -> int:
        """Return the size of a value. If the size exceeds `MAX_VALUE_BYTES`, the result may be only a lower bound."""
        container: Any = item
        if not isinstance(item, (str, *_CONTAINERS)):
            if isinstance(item, int) and not -_INTEGER_LIMIT < item < _INTEGER_LIMIT:
                raise InvalidInputError(f"{self._field} contains an integer with too many digits", field=self._field)
            if self._unpack is None or isinstance(item, _SCALARS) or (container := self._unpack(item)) is None:
                return _scalar_size(item)
        if isinstance(item, str) and item.isascii():
            return len(item)
        key = id(cast("object", item))
        size = self._known.get(key)
        if size is None:
            # A wide list that contains itself would otherwise be traversed again on each level.
            if (depth == 0 and not isinstance(item, str)) or key in self._entered:
                raise InvalidInputError(f"{self._field} is nested deeper than {MAX_DEPTH} levels", field=self._field)
            self._entered.add(key)
            size = self._known[key] = _utf8_size(item) if isinstance(item, str) else self._members(container, depth)
            self._entered.remove(key)
        return size

    def _members(self, container: Any, depth: int) -> int:
        values = _list_values(container)
        size = _MEMBER_BYTES * (1 + len(container) + len(values))
        with_numbers = size + _NUMBER_BYTES * len(container)
        if size <= MAX_VALUE_BYTES < with_numbers and set(map(type, container)) <= {int, float}:
            return with_numbers
        members = chain(container, values)
        while size <= MAX_VALUE_BYTES and (chunk := list(islice(members, _CHUNK))):
            size += _flat_size(chunk) or sum(map(self.size, chunk, repeat(depth - 1)))
        return size


def check_expanded_size(values: Iterable[object], field: str, unpack: _Unpack | None = None) -> None:
    """Check the size of nested values, in time proportional to the memory that they occupy."""
    measurer = _Measurer(field, unpack)
    total = 0
    for value in values:
        value_size = measurer.size(value)
        if value_size > MAX_VALUE_BYTES:
            raise InvalidInputError(
                f"{field} has more than {MAX_VALUE_BYTES} bytes of text and members, counting each repetition of a "
                "member; split the value",
                field=field,
            )
        total += value_size
        check_statement_size(field, total)


def check_statement_size(field: str, size: int) -> None:
    """Reject values whose combined size is too large for one statement."""
    if size > MAX_STATEMENT_BYTES:
        raise CallTooLargeError(
            f"{field} exceeds the limit of {MAX_STATEMENT_BYTES} bytes for one call; pass fewer or smaller values",
            field=field,
        )


def _list_values(container: object) -> Collection[object]:
    return cast("dict[object, object]", container).values() if isinstance(container, dict) else ()


def _flat_size(members: list[Any]) -> int | None:
    """Return the total size of a list that contains only ASCII strings or only small numbers.

    Returns None for any other list.
    """
    types = set(map(type, members))
    if types == {str} and all(map(str.isascii, members)):
        return sum(map(len, members))
    if types <= {int, float} and -_LARGE_NUMBER < min(members) <= max(members) < _LARGE_NUMBER:
        return _NUMBER_BYTES * len(members)
    return None


def _scalar_size(value: object) -> int:
    if isinstance(value, (bytes, bytearray)):
        return len(value)
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return 0
    return int(math.log10(abs(value))) if _LARGE_NUMBER <= abs(value) < math.inf else _NUMBER_BYTES


def _utf8_size(text: str) -> int:
    """Return a string's size in UTF-8 without copying the whole string. For oversized strings, return a lower bound."""
    if len(text) > MAX_VALUE_BYTES:
        return len(text)
    step = 2**20
    return sum(len(text[start : start + step].encode(errors="surrogatepass")) for start in range(0, len(text), step))
