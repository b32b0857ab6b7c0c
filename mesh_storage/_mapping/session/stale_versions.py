"""Keep a repository's write from hiding a conflict.

A block reads a node, another transaction changes it, and the block calls `nodes.label`. The node's version is then
*stale*: its row had another one before that write. The call refreshes the node. If it also replaced the version, the
block's next edit, which it has decided from the first read, would not conflict.
"""

from functools import cache
from typing import Any

from sqlalchemy.orm import NO_VALUE, InstanceState, Mapper
from sqlalchemy.orm.attributes import set_committed_value

from mesh_storage._adapters.sqlalchemy import originals_of


def name_version(state: InstanceState[Any]) -> str | None:
    """Return the name of an object's version attribute, or None if its model has none."""
    return _name_version(state.manager.mapper)


@cache
def _name_version(mapper: Mapper[Any]) -> str | None:
    column = mapper.version_id_col
    return None if column is None else mapper.get_property_by_column(column).key


def get_version(state: InstanceState[Any]) -> Any:
    """Return the version that a flush would compare, or `NO_VALUE` if the object has none."""
    name = name_version(state)
    if name is None:
        return NO_VALUE
    return originals_of(state).get(name, state.dict.get(name, NO_VALUE))


class StaleVersions:
    """The versions of the objects whose rows had already changed before one write."""

    def __init__(self) -> None:
        self._versions: dict[InstanceState[Any], tuple[Any, bool]] = {}
        """Each object's stale version, and whether the object was outdated before the write."""

    def add(self, state: InstanceState[Any], version: object, *, is_outdated: bool) -> None:
        self._versions.setdefault(state, (version, is_outdated))

    def compare(self, state: InstanceState[Any], stored: object, *, is_outdated: bool) -> None:
        """Add an object's version if its row has another one. Call this before the write, with the row locked."""
        if (version := get_version(state)) is not NO_VALUE and version != stored:
            self.add(state, version, is_outdated=is_outdated)

    def discard(self, state: InstanceState[Any]) -> None:
        self._versions.pop(state, None)

    def include(self, other: StaleVersions) -> None:
        """Add the versions of an inner write. Those that are already here are older, and stay."""
        self._versions = other._versions | self._versions

    def restore(self) -> list[InstanceState[Any]]:
        """Give the objects their stale versions back, and return those that the next query has to refresh."""
        for state, (version, _) in self._versions.items():
            name = name_version(state) or ""
            if state.persistent and name in state.dict and name not in originals_of(state):
                set_committed_value(state.obj(), name, version)
        return [state for state, (_, is_outdated) in self._versions.items() if is_outdated]
