"""Move the values of SQLAlchemy's `Mutable` extension between objects. An assignment would run validators again."""

import sys
from collections.abc import MutableMapping
from typing import Any

from sqlalchemy.orm import InstanceState

MUTABLE_MODULE = "sqlalchemy.ext.mutable"
"""Look for this module in `sys.modules`, because importing it would add a listener to all mappers."""


def get_owners(value: Any) -> MutableMapping[InstanceState[Any], str]:
    """Return the live mapping from the objects to which a value reports its changes to their attribute names."""
    mutable = sys.modules.get(MUTABLE_MODULE)
    if mutable is None or not issubclass(value.__class__, mutable.Mutable):
        return {}
    owners: MutableMapping[InstanceState[Any], str] = value._parents
    return owners


def unwrap_value(value: Any) -> Any:
    """Return a shallow, built-in copy of a `MutableDict` or `MutableList`, and any other value unchanged.

    A subclass may have further state, so it counts as another value.
    """
    if (mutable := sys.modules.get(MUTABLE_MODULE)) is None:
        return value
    if value.__class__ is mutable.MutableDict:
        return dict(value)
    return list(value) if value.__class__ is mutable.MutableList else value


def wrap_copy(members: Any) -> Any:
    """Reverse `unwrap_value`. The result belongs to no object."""
    mutable = sys.modules[MUTABLE_MODULE]
    return mutable.MutableDict(members) if isinstance(members, dict) else mutable.MutableList(members)


def wrap_values(state: InstanceState[Any]) -> None:
    """Make the values that were put into an object's `__dict__` report their changes, as `merge(load=False)` does."""
    manager: Any = state.manager
    manager.dispatch._sa_event_merge_wo_load(state, None)


def share_value(source: InstanceState[Any], target: InstanceState[Any], name: str) -> None:
    """Give `target` the value of an attribute of `source`, without an event or a history."""
    value = source.dict[name]
    get_owners(target.dict.get(name)).pop(target, None)
    target.dict[name] = value
    if source in (owners := get_owners(value)):
        owners[target] = name


def replace_value(state: InstanceState[Any], name: str, copied: object) -> None:
    """Replace the value of an attribute with its copy, without an event or a history."""
    if get_owners(state.dict[name]).pop(state, None) is not None:
        get_owners(copied)[state] = name
    state.dict[name] = copied
