"""Let `put` and `update` write copies of the caller's objects, so that a unit of work has one object for each row."""

from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from typing import Any, cast

from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.object_copies import copy_objects
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange
from mesh_storage._mapping.column_values import preparer_of
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.outside_objects.caller_objects import CallerObjects
from mesh_storage._mapping.outside_objects.detached_objects import ARGUMENT
from mesh_storage._mapping.related_objects import LoadedRelationships
from mesh_storage._mapping.session import attaching
from mesh_storage._mapping.session.load_filters import copy_filters
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage._mapping.session.shared_values import copy_shared_documents
from mesh_storage._mapping.session.stale_versions import name_version
from mesh_storage.models.base import OMITTED, READER
from mesh_storage.models.labels import copy_assigned_labels

type _State = InstanceState[Any]


class Arguments:
    """The outside objects of one call, including the related ones, and the copies that join the session for them."""

    def __init__(
        self, session: Session, objects: CallerObjects, outdated: OutdatedObjects, entities: Sequence[Any]
    ) -> None:
        self._session = session
        self._objects = objects
        roots = [instance_state(entity) for entity in entities]
        self._roots = set(roots)
        reachable = attaching.traverse(session, roots)
        self._outside = {state: changes for state, changes in reachable.items() if state.session is not session}
        """The objects to copy, each with its loaded or changed relationships."""
        self.doubtful = list_doubtful(objects, outdated, self._outside)
        """The objects whose rows have to be compared before the write, because they may have changed since the read."""
        for state in self._outside:
            objects.scopes.admit(state)
            objects.watch_detached(state, ARGUMENT)
        self._are_related = attaching.has_relationships(self._outside)
        if self._are_related:
            for state in self._roots.intersection(self._outside):
                attaching.unload_former_children(state)
            for state in self._outside:
                attaching.settle_backrefs(state)
        self._copies = copy_objects(self._outside)
        for state, copied in self._copies.items():
            copy_filters(state, instance_state(copied))
            if hasattr(copied, READER):
                delattr(copied, READER)

    def get_copy(self, entity: Any) -> Any:
        """Return the object to write, which is the entity itself if it belongs to the session."""
        return self._copies.get(instance_state(entity), entity)

    def show_results(self) -> None:
        """After the write, give the caller's objects their keys, versions and other stored values."""
        session = self._session
        self._objects.scopes.forget(instance_state(copied) for copied in self._copies.values())
        # The cascade also reaches objects that the write has left alone, such as the unchanged parent of an argument.
        # Results go only to the arguments, the new or changed objects, and those that have entered or left a
        # relationship.
        changes = [change for group in self._outside.values() for change in group]
        affected = self._roots.union(*(change.added for change in changes), *(change.deleted for change in changes))
        written = [state for state in self._copies if state.modified or state.key is None or state in affected]
        related = [LoadedRelationships(state.obj()) for state in written if self._are_related]
        # `copy_objects` has given each copy the very dicts and lists of its original. If the caller later changed one
        # of them in place, the commit would store that change through the copy, so the copy now gets its own.
        for state, copied in self._copies.items():
            copy_shared_documents(instance_state(copied), {id(value) for value in state.dict.values()})
            copy_assigned_labels(copied)
        for state in written:
            key = instance_state(self._copies[state]).key
            own = None if key is None else session.identity_map.get(cast("Any", key))
            if own is not None:
                attaching.show_stored(state.obj(), own)
            self._settle_relationships(state, own)
        for loaded in related:
            for link in loaded.find_untrue():
                del vars(loaded.entity)[link.key]
        for state in written:
            self._objects.watch_detached(state, ARGUMENT, is_written=True)

    def _settle_relationships(self, state: _State, own: Any) -> None:
        """Mark the relationships of an argument as stored. `own` is the session's object for its row, if any."""
        for change in self._outside[state]:
            link = change.relationship
            if link.key in originals_of(state):
                change.settle(None)
            # After `Host(disks=[disk])` with a disk of the session, the backref has set `disk.host` to the caller's
            # object, which stays outside. The disk has to refer to the session's object for that row instead.
            for member in change.added:
                if own is not None and change.backref is not None and member.session is self._session:
                    backref = RelationshipChange(member, member.mapper.relationships[change.backref])
                    backref.exchange(state, instance_state(own))
        parents_of(state).clear()
        state.modified = bool(originals_of(state))


def list_doubtful(objects: CallerObjects, outdated: OutdatedObjects, outside: Iterable[_State]) -> list[_State]:
    """Return the outside objects that this unit of work has held or written, and whose rows may have changed since."""
    written = () if objects.detached is None else objects.detached.written
    held = (state for state in outside if state in written or state in outdated.unverified)
    return [state for state in held if state.key is not None and not _has_assigned_identity(state)]


def _has_assigned_identity(state: _State) -> bool:
    """Return whether the caller has given an object another key, or the version that the write should compare."""
    return not originals_of(state).keys().isdisjoint([*model_of(state.class_).keys, name_version(state) or ""])


@contextmanager
def hiding_omitted(states: Iterable[_State]) -> Generator[None]:
    """Keep `Session.merge` from copying the columns that the caller has never set, but that a write has filled in."""
    hidden = [
        (state.dict, name, state.dict.pop(name))
        for state in states
        if state.key is not None and OMITTED in vars(state).get("info", ())
        for name in preparer_of(model_of(state.class_)).list_omitted(state.obj()) & state.dict.keys()
        if name != name_version(state)
    ]
    try:
        yield
    finally:
        for attributes, name, value in hidden:
            attributes[name] = value
