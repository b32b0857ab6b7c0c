"""The `Page` class, and the encoding of pagination cursors."""

import base64
import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from mesh_storage._mapping import validation
from mesh_storage.errors import InvalidInputError

T = TypeVar("T")

MAX_ROWS = 10_000
"""Maximum number of rows per page or batch."""

_TO_STANDARD_BASE64 = bytes.maketrans(b"-_", b"+/")
_MAX_CURSOR_LENGTH = 2**20
"""Maximum length of a cursor, in characters."""

Position: TypeAlias = tuple[str | int, ...]
"""The sort key of a row."""


@dataclass(frozen=True, slots=True)
class Page(Generic[T]):
    """One page of results, in the listing's order. Iterating over it yields its items. An empty page is false."""

    items: list[T]
    """The items on this page."""
    next: str | None
    """The cursor to pass as `after` for the next page; None on the last page. Its format is opaque."""

    def __iter__(self) -> Iterator[T]:
        return iter(self.items)

    def __bool__(self) -> bool:
        return bool(self.items)


class StreamCursor(NamedTuple):
    """The `after` argument with which a stream reads a page. Unlike a cursor, it survives changes of the sort keys."""

    keys: Sequence[Sequence[str]] | None = None
    """The primary keys of all rows as text, in the order that they had when the first page was read."""
    offset: int = 0


def encode(position: Sequence[object]) -> str:
    """Encode a sort key as a cursor."""
    cursor = base64.urlsafe_b64encode(json.dumps(position).encode()).decode()
    if len(cursor) > _MAX_CURSOR_LENGTH:
        raise InvalidInputError("order_by has values that are too long for a cursor", field="order_by")
    return cursor


def decode(cursor: str, *shapes: tuple[type[str | int], ...]) -> Position:
    """Decode a cursor into a sort key, whose value types must match one of `shapes`.

    If no shapes are given, the values may be any integers, strings or None.

    Raises:
        InvalidInputError: The string is not a valid cursor for this listing.
    """
    values: Any = None
    with suppress(TypeError, ValueError, RecursionError):
        if len(cursor) <= _MAX_CURSOR_LENGTH:
            # From Python 3.15, `altchars` would warn if a damaged cursor contains "+" or "/".
            encoded = cursor.encode() if isinstance(cursor, str) else bytes(cursor)
            values = json.loads(base64.b64decode(encoded.translate(_TO_STANDARD_BASE64), validate=True))
    position: tuple[Any, ...] = (*values,) if values.__class__ is list else ()
    if not position or (shapes and tuple(map(type, position)) not in shapes):
        raise InvalidInputError("after must be the `next` attribute of a page of this listing", field="after")
    for value in position:
        if isinstance(value, str):
            validation.text("after", value, empty=not shapes and len(position) > 1)
        elif value is not None:
            validation.integer("after", value)
    return position
