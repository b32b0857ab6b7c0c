"""Estimate the size of values cheaply, so that the search for unsaved changes can limit its memory."""

from __future__ import annotations

import marshal
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

from mesh_storage.models.inspection import unlisted
from mesh_storage.models.runtime import LogEntry

T = TypeVar("T")

_STRINGS = frozenset({str, bytes, bytearray, memoryview})
_CONTAINERS: tuple[type, ...] = (dict, list)


def take_sample(items: Sequence[T]) -> Sequence[T]:
    """Return at most 15 evenly spaced items. The step is odd, so that it meets both of two alternating kinds."""
    return items[:: len(items) // 8 | 1]


def measure_values(values: Iterable[Any]) -> int:
    """Return the approximate number of bytes in the strings, JSON values and arrays among these values."""
    size = 0
    for value in values:
        if type(value) in _STRINGS:
            size += len(value)
        elif issubclass(type(value), _CONTAINERS):
            plain = {**value} if hasattr(value, "keys") else [*value]  # `marshal` rejects subclasses.
            try:
                size += len(marshal.dumps(plain))
            except ValueError:  # The members are not of built-in types, so count only the references.
                size += 8 * len(value)
    return size


def measure_object(entity: Any) -> int:
    """Return the approximate number of bytes in an object's loaded columns."""
    size = measure_values(entity.__dict__.values())
    if entity.__class__ is LogEntry:
        size += measure_values([getattr(entity, unlisted("data"), None)])
    return size
