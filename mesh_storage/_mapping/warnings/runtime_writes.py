"""Recognize the runtime objects that a program has edited only to pass their values to a call such as `put`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from mesh_storage._mapping.mutation_tracking import fingerprint
from mesh_storage.models.inspection import attribute_names
from mesh_storage.models.runtime import RUNTIME_MODELS, Message

RowKey = tuple[type, object]
"""A model and a primary key."""


class Write(NamedTuple):
    """The arguments of a call that writes runtime rows."""

    model: type
    values: Mapping[str, object]
    """The value for each key. Bytes may be replaced by their hash."""
    are_patches: bool
    watched: int
    """The number of objects that were watched before the call. Only these can have supplied a value."""


def find_reused(watched: Iterable[Any], writes: Sequence[Write], last_reads: Mapping[RowKey, int]) -> Iterator[Any]:
    """Yield the runtime objects whose key or value a later call has written.

    For an object whose `id` is in `last_reads`, a `put` with the same key does not count, because that call has already
    dismissed the edits that preceded it.
    """
    by_key: dict[RowKey, int] = {}
    by_value = defaultdict[int, dict[RowKey, int]](dict)
    patches = defaultdict[RowKey, list[object]](list)
    for write in writes:
        for key, value in write.values.items():
            by_key[write.model, key] = by_value[_hash(value)][write.model, key] = write.watched
            if write.are_patches:
                patches[write.model, key].append(value)
    for position, entity in enumerate(watched):
        if isinstance(entity, RUNTIME_MODELS):
            model: type = type(entity)
            key_name, value_name, *_ = attribute_names(model)
            own = model, str(vars(entity).get(key_name))
            value = vars(entity).get("content" if model is Message else value_name)
            copies = reversed(by_value[_hash(value)].items())
            is_replaced = by_key.get(own, 0) > position and (
                last_reads.get(own) != id(entity) or _is_merged(value, patches[own])
            )
            if is_replaced or any(row != own and count > position for row, count in copies):
                yield entity


def _is_merged(state: Any, patches: Sequence[Any]) -> bool:
    """Return whether a patch may have stored the edit of a node state, because the two have an item in common."""
    return hasattr(state, "items") and any(item in state.items() for patch in patches for item in patch.items())


def _hash(value: object) -> int:
    return hash(fingerprint(hash(value) if isinstance(value, bytes) else value))
