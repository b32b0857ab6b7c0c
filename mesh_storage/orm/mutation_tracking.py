"""Values that can be changed in place, which SQLAlchemy does not notice: JSON, arrays, hstore."""

from __future__ import annotations

import marshal
import pickle
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

from sqlalchemy import ARRAY, JSON
from sqlalchemy.dialects.postgresql import HSTORE
from sqlalchemy.types import TypeEngine

from mesh_storage.errors import InvalidInputError
from mesh_storage.postgres.types.value_size import check_nested_size

_STORED: dict[int, tuple[ref[Any], Mapping[str, bytes]]] = {}
"""By the `id` of each object that was read or written, and as long as it lives: the forms of its values then."""


def is_mutable_type(kind: TypeEngine[Any]) -> bool:
    """Return whether the values of a type are such."""
    return isinstance(kind, (JSON, ARRAY, HSTORE))


def record_fingerprints(entity: object, forms: Mapping[str, bytes]) -> Callable[[], object]:
    """Note how some attributes of an object are stored, and return what undoes that."""
    key = id(entity)
    reference, before = _STORED.get(key) or (ref(entity, partial(_STORED.pop, key)), {})
    _STORED[key] = reference, forms
    return lambda: (alive := reference()) is not None and record_fingerprints(alive, before)


def changed(entity: object, names: Sequence[str]) -> list[str]:
    """Return those of the attributes that may have been changed in place: of a copy, all that are not None."""
    held, known = vars(entity), _STORED.get(id(entity))
    stored: Mapping[str, bytes] = known[1] if known else {}
    return [name for name in names if held.get(name) is not None and differs(held[name], stored.get(name))]


def differs(value: Any, stored: bytes | None) -> bool:
    """Return whether a value differs from its stored `fingerprint`. An oversized value differs, and is not expanded."""
    try:
        check_nested_size([value], "value")
    except InvalidInputError:
        return True
    return fingerprint(value) != stored


def fingerprint(value: Any) -> bytes:
    """Return bytes that differ if a value does: 1, 1.0 and True are equal in Python."""
    with suppress(ValueError):  # not of built-in types alone
        return marshal.dumps(value, 2)  # a version that does not depend on which objects are the same
    with suppress(pickle.PicklingError, TypeError, AttributeError):
        return pickle.dumps(value)
    return repr(value).encode(errors="surrogatepass")
