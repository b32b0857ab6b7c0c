"""Refuse the deep copy of a stored object if a flush would write its collections wrongly.

`copy.deepcopy` rebuilds a collection by appending its members, so SQLAlchemy takes all of them for new ones. A flush
would insert the association rows of a many-to-many collection again, and would not notice a removed member.
"""

from collections.abc import Iterable
from typing import Any

from sqlalchemy.orm import NO_VALUE, InstanceState
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.collections import collection_adapter

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage.errors import InvalidInputError

type _State = InstanceState[Any]
_REMOVED = "mesh_storage.removed"
"""A key in `InstanceState.info` for the removals that no history shows, as a collection's name and a member's key."""


def record_removal(state: _State, name: str, member: object) -> None:
    """Remember a stored member that is leaving a collection, if the history of that collection cannot show it."""
    if member is not None and _lacks_history(state, name) and (key := instance_state(member).key) is not None:
        state.info.setdefault(_REMOVED, set()).add((name, key))


def check_removals(state: _State) -> None:
    """Raise `InvalidInputError` if a write would keep a member that has left one of the object's collections."""
    info = vars(state).get("info")  # Reading `state.info` would create it.
    if not info or _REMOVED not in info:
        return
    removals: set[tuple[str, object]] = info[_REMOVED]
    for name in {name for name, _ in removals if _lacks_history(state, name)}:
        # A member that was only moved within its list is back by now.
        present = {instance_state(member).key for member in _list_members(state, name)}
        if any(key not in present for removed_from, key in removals if removed_from == name):
            raise _refuse(state, name)


def check_collections(states: Iterable[_State]) -> None:
    """Raise `InvalidInputError` if a flush of these objects would keep a removed member, or duplicate a stored one."""
    for state in states:
        check_removals(state)
        for name, original in originals_of(state).items():
            link = state.mapper.relationships.get(name) if original is NO_VALUE else None
            has_association_rows = link is not None and link.secondary is not None and link.uselist
            if has_association_rows and _lacks_history(state, name) and _list_members(state, name):
                raise _refuse(state, name)


def _lacks_history(state: _State, name: str) -> bool:
    # In a deep copy, a loaded collection has `NO_VALUE` as its former value. A backref leaves the same marker when it
    # changes a collection that is not loaded, but it records that change, so only loaded collections count.
    return state.key is not None and name in state.dict and originals_of(state).get(name) is NO_VALUE


def _list_members(state: _State, name: str) -> list[Any]:
    return list(collection_adapter(state.dict[name]))


def _refuse(state: _State, name: str) -> InvalidInputError:
    field = f"{state.class_.__name__}.{name}"
    return InvalidInputError(
        f"{field} has no record of which members are stored, as after copy.deepcopy; read the object again, and change "
        "that one",
        field=field,
    )
