"""Values that can be changed in place, which SQLAlchemy does not notice: JSON, arrays, hstore."""

from __future__ import annotations

import marshal
from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import ref

from sqlalchemy import ARRAY, JSON
from sqlalchemy.dialects.postgresql import HSTORE
from sqlalchemy.types import TypeEngine

_STORED: dict[int, tuple[ref[Any], list[bytes]]] = {}
"""By the `id` of each object that a repository has read or written, and as long as it lives: what its values were."""


def is_one(kind: TypeEngine[Any]) -> bool:
    """Return whether the values of a type are such."""
    return isinstance(kind, (JSON, ARRAY, HSTORE))


def note(entity: object, names: Sequence[str]) -> None:
    """Note that these attributes of an object are as they are stored."""
    if names:
        key, held = id(entity), vars(entity)
        _STORED[key] = ref(entity, partial(_STORED.pop, key)), [form(held.get(each)) for each in names]


def forget(key: int) -> None:
    """Forget what was noted of the object with this `id`."""
    _STORED.pop(key, None)


def changed(entity: object, names: Sequence[str]) -> list[str]:
    """Return those of the attributes that may have been changed in place: of a copy, all that are not None."""
    held, (_, stored) = vars(entity), _STORED.get(id(entity), (None, [form(None)] * len(names)))
    return [name for name, before in zip(names, stored, strict=True) if form(held.get(name)) != before]


def form(value: Any) -> bytes:
    """Return bytes that differ if a value does: 1, 1.0 and True are equal in Python."""
    try:
        return marshal.dumps(value, 2)  # a version that does not depend on which objects are the same
    except ValueError:  # not of built-in types alone
        return repr(value).encode(errors="surrogatepass")
