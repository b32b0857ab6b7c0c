"""Keep a child in its parent's list when it replaces an equal object for the same row.

SQLModel objects and dataclasses compare by value. When a list is replaced, each former child's backref calls `remove`
on the new list, which would remove another read of the same row. The next write would then delete or orphan that row.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import ONETOMANY, Mapper
from sqlalchemy.orm.attributes import get_history, instance_state

from mesh_storage._adapters.sqlalchemy import STATE


def protect_equal_children(mapper: Mapper[Any]) -> None:
    """Listen for the replacement of each one-to-many collection whose items have a backref and compare by value."""
    for relationship in mapper.relationships:
        backref = relationship.back_populates
        child_class: Any = relationship.mapper.class_
        compares_values = child_class.__eq__ is not object.__eq__
        if relationship.direction is ONETOMANY and relationship.uselist and backref and compares_values:
            listener = partial(_unload_backrefs, relationship.key, str(backref))
            event.listen(mapper.class_manager[relationship.key], "bulk_replace", listener)


def _unload_backrefs(name: str, backref: str, parent: object, children: list[Any], *_: object) -> None:
    """Make the detached children that are being replaced by other reads forget their parent."""
    if name not in vars(parent):
        return
    states = {instance_state(child) for child in children if hasattr(child, STATE)}
    keys = {state.key for state in states}
    for former in map(instance_state, get_history(parent, name).non_deleted()):
        if former.detached and former.key in keys and former not in states:
            former.dict.pop(backref, None)
