"""Encode and decode jsonb values, rejecting any value that would not be read back as an equal value.

PostgreSQL stores jsonb numbers as `numeric` (manual, "JSON Types"), which is exact but has no exponent, so 1e308 would
be read back as an integer. Large floats are therefore written with a fractional part, which `numeric` preserves.

Plain orjson would use 18% less CPU for a batch of 1,000 values, but it converts NaN to null, tuples to lists and large
floats to integers. This module can be removed once a JSON library rejects every value that does not survive a round
trip.
"""

import json
import marshal
import math
import re
from collections.abc import Generator, Iterable, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import psycopg
from psycopg.pq import Format
from pydantic_core import PydanticSerializationError, from_json, to_json

from mesh_storage._util.nested_sizes import MAX_DEPTH, check_expanded_size, check_statement_size, is_small_builtin
from mesh_storage.errors import InvalidInputError, MeshStorageError
from mesh_storage.models.base import JSON

_DECODE_BATCH_SIZE = 2**18
"""Maximum number of characters to decode in one batch."""

_EXPONENT_FROM = 1e16
"""`repr()` and `json` write floats of this magnitude or greater with an exponent."""


class Written(NamedTuple):
    """JSON values encoded as text, and decoded copies that share no objects with the original values."""

    texts: list[str]
    values: list[JSON]


def dumps(value: JSON, field: str = "value") -> str:
    """Encode a JSON value as text for jsonb.

    Raises:
        InvalidInputError: The value, or a nested value, cannot be represented in JSON or jsonb: NaN, an infinity, a key
            that is not a str, a tuple, a set, a string with NUL or a lone surrogate, an integer of over 4,300 digits,
            nesting deeper than `MAX_DEPTH`, or a size above `MAX_VALUE_BYTES`.
    """
    return write([value], field).texts[0]


def write(values: list[JSON], field: str = "value") -> Written:
    """Encode each JSON value as a string and decode it again. Raises the same errors as `dumps`."""
    if (written := write_small(values, field)) is not None:
        return written
    check_expanded_size(values, field)
    written = Written([], [])
    size = 0
    # Each value is copied three times on its way, so large ones are encoded one by one.
    for value in values:
        [text], [stored] = _write_checked([value], field, is_builtin=_is_builtin(value))
        size += len(text)
        check_statement_size(field, size)
        written.texts.append(text)
        written.values.append(stored)
    return written


def write_small(values: list[JSON], field: str = "value") -> Written | None:
    """Like `write`, but return None unless the values are small and consist of built-in types."""
    return _write_checked(values, field, is_builtin=True) if is_small_builtin(values) else None


def are_valid(values: list[JSON]) -> bool:
    """Return whether `dumps` accepts each value, without keeping the texts of large ones."""
    try:
        if write_small(values) is None:
            for value in values:
                dumps(value)
    except InvalidInputError:
        return False
    return True


def _write_checked(values: list[JSON], field: str, *, is_builtin: bool) -> Written:
    """Encode values whose size has been checked."""
    written = _write_plain(values, field) if is_builtin else None
    if written is not None:
        return written
    texts = list(map(_encode_without_exponents if _check(values, field, MAX_DEPTH) else _encode, values))
    return Written(texts, _loads_all(texts))


def _is_builtin(value: JSON) -> bool:
    try:
        marshal.dumps(value)  # `marshal` accepts only built-in types.
    except ValueError:
        return False
    return True


def _write_plain(values: list[JSON], field: str) -> Written | None:
    """Encode values and validate them with a round trip, which is cheaper than inspecting each value.

    Returns None if the values need a full check. A full check is needed if a decoded value differs from the original,
    or if jsonb might change a value. The values must consist of built-in types, so that no application code runs.
    """
    try:
        texts = list(map(bytes.decode, map(to_json, values)))
        # Check the size again after encoding, because escaping can make a string six times as long.
        check_statement_size(field, sum(map(len, texts)))
        together = f"[{','.join(texts)}]"
        decoded: list[JSON] = from_json(together, allow_inf_nan=False)
    except InvalidInputError:
        raise
    except ValueError:
        return None
    if decoded != values or _may_be_changed(together):
        return None
    return Written(texts, decoded)


def _name_type(value: object) -> str:
    """Stand in for a value that is not JSON, which an array column or a custom serializer allows."""
    return type(value).__name__


_sorted = json.JSONEncoder(sort_keys=True, default=_name_type).encode


def same(one: JSON, other: JSON) -> bool:
    """Return whether two JSON values are equal and have the same types.

    Unlike `==`, this distinguishes 1, 1.0 and True.
    """
    # Compare with `==` first, so that unequal values are never encoded. Encoding can fail if another service has stored
    # an extremely long integer.
    try:
        return one == other and _sorted(one) == _sorted(other)
    except TypeError:  # The keys are not JSON or cannot be sorted, so only a write can tell.
        return False


def loads(text: str | bytes) -> JSON:
    """Decode the text of a jsonb value, including values from other applications that `dumps` would reject.

    Raises:
        MeshStorageError: The value is nested too deeply for Python to decode.
    """
    try:
        return from_json(text)
    except ValueError:
        try:
            return json.loads(text, parse_int=_integer)
        except RecursionError:
            raise MeshStorageError("a JSON value stored by another service is nested too deep to be decoded") from None


def _loads_all(texts: Sequence[str]) -> list[JSON]:
    """Decode many JSON strings in one call, which is three times as fast as calling `loads` for each string.

    Raises the same errors as `loads`.
    """
    try:
        values: list[JSON] = from_json(f"[{','.join(texts)}]")
    except ValueError:
        return list(map(loads, texts))
    return values


def register(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> None:
    """Register a loader that returns binary jsonb values undecoded, so that `read_all` can decode them in batches.

    psycopg would otherwise call a function for each value, which takes twice as long as the decoding itself.
    """
    text_loader = psycopg.adapters.get_loader(psycopg.adapters.types["text"].oid, Format.BINARY)
    assert text_loader is not None, "psycopg has a loader for text"
    cursor.adapters.register_loader("jsonb", text_loader)


def read_all(received: Iterable[str]) -> Generator[JSON]:
    """Decode and yield jsonb values that were received in binary format.

    Each binary value consists of a version byte followed by JSON text. The values are decoded lazily in batches, so
    that only one batch is in memory in both encoded and decoded form. Raises the same errors as `loads`.
    """
    texts: list[str] = []
    size = 0
    for value in received:
        texts.append(value[1:])
        size += len(value)
        if size > _DECODE_BATCH_SIZE:
            yield from _loads_all(texts)
            texts = []
            size = 0
    yield from _loads_all(texts)


def _integer(digits: str) -> int:
    """Parse an integer of any length by way of `Decimal`, which is exempt from Python's digit limit."""
    return int(Decimal(digits))


def _check(values: Iterable[JSON], field: str, depth: int) -> bool:
    """Validate JSON values, and return whether any float needs special formatting (large values and negative zero)."""
    exponents = False
    for value in values:
        kind = _kind(value)
        if kind is str:
            check_text(value, field)
        elif kind is float:
            if not math.isfinite(value):
                raise InvalidInputError(f"{field} contains {value}, which is not a JSON value", field=field)
            exponents |= abs(value) >= _EXPONENT_FROM or (not value and math.copysign(1, value) < 0)
        elif kind not in (bool, int) and value is not None:
            exponents |= _check(_members(value, kind, field, depth), field, depth - 1)
    return exponents


def _kind(value: JSON) -> type[object]:
    """Return the type of a value, treating a subclass of str, dict, list or int as its base class."""
    exact: type[object] = value.__class__
    return next((kind for kind in _KINDS if issubclass(exact, kind)), exact)


_KINDS: tuple[type[object], ...] = (str, dict, list, bool, int)


def _members(value: JSON, kind: type[object], field: str, depth: int) -> Iterable[JSON]:
    """Return the items of a list, or validate the keys of a dict and return its values."""
    if kind not in (dict, list):
        raise InvalidInputError(f"{field} contains a {kind.__name__}, which is not a JSON value", field=field)
    if depth == 0:
        raise InvalidInputError(f"{field} is nested deeper than {MAX_DEPTH} levels", field=field)
    members: Iterable[JSON] = value
    if kind is list:
        return members
    for key in members:
        if not isinstance(key, str):
            raise InvalidInputError(f"{field} has a key of type {type(key).__name__}; JSON requires str", field=field)
        check_text(key, field)
    named: dict[str, JSON] = value
    return named.values()


def check_text(value: str, field: str) -> None:
    """Reject a string with NUL or a lone surrogate, which PostgreSQL cannot store (manual, "Character Types")."""
    if "\0" in value:
        raise InvalidInputError(f"{field} contains NUL, which PostgreSQL cannot store in text", field=field)
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise InvalidInputError(
                f"{field} contains a lone surrogate, which is not valid Unicode", field=field
            ) from None


def _encode_without_exponents(value: JSON) -> str:
    kind = _kind(value)
    if kind is dict:
        members: dict[str, JSON] = value
        pairs = (f"{_encode(key)}:{_encode_without_exponents(member)}" for key, member in members.items())
        return "{" + ",".join(pairs) + "}"
    if kind is list:
        elements: list[JSON] = value
        return "[" + ",".join(map(_encode_without_exponents, elements)) + "]"
    if kind is float and not value:
        return "0.0"  # PostgreSQL's `numeric` type has no negative zero.
    if kind is float and abs(value) >= _EXPONENT_FROM:
        return format(Decimal(repr(value)), "f") + ".0"
    return _encode(value)


def _encode(value: JSON) -> str:
    try:
        return to_json(value).decode()
    except PydanticSerializationError:  # On Windows, pydantic-core supports only 99 levels of nesting.
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _may_be_changed(text: str) -> bool:
    """Return whether JSON text may contain NUL, negative zero or a large exponent, which jsonb rejects or changes."""
    # Search for a single character first, which is several times as fast as searching for a substring.
    return (
        ("\\" in text and r"\u0000" in text)
        or (_EXPONENT[-1] in text and _EXPONENT in text)
        or _NEGATIVE_ZERO.search(text) is not None
    )


_EXPONENT = _encode(_EXPONENT_FROM).strip("0123456789.")
"""The characters that the installed version of pydantic-core writes before a float's exponent, such as `e+`."""
_NEGATIVE_ZERO = re.compile(r"-0\.0[,\]}]")
