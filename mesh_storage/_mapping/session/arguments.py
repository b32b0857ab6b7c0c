"""Let `put` and `update` write copies of the caller's objects, so that a unit of work has one object for each row."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from sqlalchemy.orm import InstanceState, Session
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.object_copies import copy_objects
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange
from mesh_storage._mapping.caller_objects import CallerObjects
from mesh_storage._mapping.detached_objects import ARGUMENT
from mesh_storage._mapping.related_objects import LoadedRelationships
from mesh_storage._mapping.session import writing
from mesh_storage._mapping.session.load_filters import copy_filters
from mesh_storage._mapping.session.shared_values import copy_shared_documents
from mesh_storage.models.base import READER
from mesh_storage.models.labels import copy_assigned_labels

_State = InstanceState[Any]


class Arguments:
    """The outside objects of one call, including the related ones, and the copies that join the session for them."""

    def __init__(self, session: Session, objects: CallerObjects, entities: Sequence[Any]) -> None:
        self._session = session
        self._objects = objects
        self._roots = {*map(instance_state, entities)}
        reachable = writing.traverse(session, [*map(instance_state, entities)])
        self._changes = {state: changes for state, changes in reachable.items() if state.session is not session}
        self.written_before = [
            state for state in self._changes if objects.detached is not None and state in objects.detached.written
        ]
        """The objects that an earlier call has written. The session's objects may have changed their rows since."""
        for state in self._changes:
            objects.scopes.admit(state)
            objects.watch_detached(state, ARGUMENT)
        for state in self._roots.intersection(self._changes):
            writing.unload_former_children(state)
        for state in self._changes:
            writing.settle_backrefs(state)
        self._copies = copy_objects(self._changes)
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
        self._objects.scopes.forget(map(instance_state, self._copies.values()))
        changes = [change for group in self._changes.values() for change in group]
        affected = self._roots.union(*(change.added for change in changes), *(change.deleted for change in changes))
        written = [state for state in self._copies if state.modified or state.key is None or state in affected]
        related = [LoadedRelationships(state.obj()) for state in written]
        for state, copied in self._copies.items():
            copy_shared_documents(instance_state(copied), {*map(id, state.dict.values())})
            copy_assigned_labels(copied)
        for state in written:
            key = instance_state(self._copies[state]).key
            own = None if key is None else session.identity_map.get(cast("Any", key))
            if own is not None:
                writing.show_stored(state.obj(), own)
            self._settle_relationships(state, own)
        for loaded in related:
            for link in loaded.find_untrue():
                del vars(loaded.entity)[link.key]
        for state in written:
            self._objects.watch_detached(state, ARGUMENT, is_written=True)

    def _settle_relationships(self, state: _State, own: Any) -> None:
        for change in self._changes[state]:
            link = change.relationship
            if link.key in originals_of(state):
                change.settle(None)
            # A backref has made the session's objects refer to the caller's.
            for member in change.added:
                if own is not None and change.backref is not None and member.session is self._session:
                    backref = RelationshipChange(member, member.mapper.relationships[change.backref])
                    backref.exchange(state, instance_state(own))
        parents_of(state).clear()
        state.modified = bool(originals_of(state))
