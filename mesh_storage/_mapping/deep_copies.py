"""Refuse the deep copy of a stored object if a flush would write its collections wrongly.

`copy.deepcopy` rebuilds a collection by appending its members, so SQLAlchemy takes all of them for new ones. A flush
would insert the association rows of a many-to-many collection again, and would not notice a removed member.
"""

from typing import Any

from sqlalchemy.orm import NO_VALUE, InstanceState

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage.errors import InvalidInputError

type _State = InstanceState[Any]
_REMOVED_FROM = "mesh_storage.removed_from"
"""In `InstanceState.info`, the key `(_REMOVED_FROM, name)` marks a collection with a removal that has no history."""


def record_removal(state: _State, name: str) -> None:
    """Remember that a member is leaving a collection, if the history of that collection cannot show it."""
    if state.key is not None and state.session_id is None and originals_of(state).get(name) is NO_VALUE:
        state.info[_REMOVED_FROM, name] = True


def check_copied_collections(state: _State) -> None:
    """Raise `InvalidInputError` if a flush would duplicate the members of a collection, or keep a removed one."""
    if state.key is None:
        return
    for name, original in originals_of(state).items():
        if original is not NO_VALUE or name not in state.mapper.relationships:
            continue
        link = state.mapper.relationships[name]
        has_association_rows = link.secondary is not None and link.uselist and bool(state.dict.get(name))
        if not link.viewonly and (has_association_rows or (_REMOVED_FROM, name) in state.info):
            field = f"{state.class_.__name__}.{name}"
            raise InvalidInputError(
                f"{field} does not know which of its members are stored, as after copy.deepcopy; read the object "
                "again, and change that one",
                field=field,
            )
