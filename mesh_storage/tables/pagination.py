"""Pages of a listing, and the cursors that link them."""

import base64
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

from mesh_storage.errors import InvalidInputError
from mesh_storage.pickle_compat import pickled_in
from mesh_storage.tables import validation

T = TypeVar("T")

MAX_ROWS = 10_000
"""Maximum number of rows per page or batch."""

_LONGEST = 2**20
"""Characters that a cursor may have."""

Position: TypeAlias = tuple[str | int, ...]
"""The sort key of a row."""


@pickled_in()
@dataclass(frozen=True, slots=True)
class Page(Generic[T]):
    """A page of a listing, in key order."""

    items: list[T]
    """What is on this page."""
    next: str | None
    """The cursor to pass as `after` for the next page; None on the last page. Its format is opaque."""


def encode(position: Sequence[object]) -> str:
    """Return the cursor for a position."""
    cursor = base64.urlsafe_b64encode(json.dumps(position).encode()).decode()
    if len(cursor) > _LONGEST:
        raise InvalidInputError("order_by has values that are too long for a cursor", field="order_by")
    return cursor


def decode(cursor: str, *shapes: tuple[type[str | int], ...]) -> Position:
    """Return the position of a cursor, whose values must have the types of one of these shapes.

    Without shapes, they may be any integers, texts and None.

    Raises:
        InvalidInputError: It is not a cursor of this listing.
    """
    values: Any = None
    with suppress(TypeError, ValueError, RecursionError):
        if len(cursor) <= _LONGEST:
            values = json.loads(base64.b64decode(cursor, altchars=b"-_", validate=True))
    position: tuple[Any, ...] = (*values,) if values.__class__ is list else ()
    if not position or (shapes and tuple(map(type, position)) not in shapes):
        raise InvalidInputError("after must be the `next` attribute of a page of this listing", field="after")
    for value in position:
        if isinstance(value, str):
            validation.text("after", value, empty=not shapes and len(position) > 1)
        elif value is not None:
            validation.integer("after", value)
    return position
