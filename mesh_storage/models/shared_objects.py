"""Refuse to edit or write the objects of a mirror, because all of its readers would see the change."""

from typing import Any
from weakref import WeakSet

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import STATE
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.base import READER
from mesh_storage.models.runtime import RUNTIME_MODELS

_MIRROR = sentinel("_MIRROR")
"""The value of an entry's `READER` slot. Adding entries to `_shared` would create their instance states."""
_shared = WeakSet[InstanceState[Any]]()


def mark_shared(entity: object) -> None:
    """Record that an object belongs to a mirror."""
    if isinstance(entity, RUNTIME_MODELS):
        setattr(entity, READER, _MIRROR)
    elif hasattr(entity, STATE):  # A mirror of an application table without a model has only keys.
        _shared.add(instance_state(entity))


def check_not_shared(state: InstanceState[Any]) -> None:
    """Raise `InvalidInputError` if the object belongs to a mirror."""
    if state.key is not None and (state in _shared or getattr(state.obj(), READER, None) is _MIRROR):
        raise InvalidInputError(
            f"this {state.class_.__name__} belongs to a mirror, whose readers share it; pass its id, or use a "
            "copy.deepcopy() of it",
            field="entities",
        )
