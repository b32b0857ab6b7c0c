"""Validate the changes of a tracked unit of work, and keep the objects of its Session readable.

The Session has the identity map and does the flush. It does not expire its objects when it commits, because they could
then be read neither under asyncio nor after the block.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Column
from sqlalchemy.orm import MANYTOONE, InstanceState, LoaderCallableStatus, RelationshipProperty, Session, selectinload
from sqlalchemy.orm.attributes import flag_modified, instance_state, set_committed_value
from sqlalchemy.orm.exc import StaleDataError

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.related_objects import list_related
from mesh_storage._mapping.session_path.bulk_refresh import reload_columns
from mesh_storage._mapping.stale_relationships import find_links, has_other_parent, is_contradicted, list_joined
from mesh_storage._mapping.write_values import preparer_of

_MAX_REFERENCES = 10_000
"""The number of assignments that are recorded for a foreign key. Beyond it, any value counts as assigned."""

_State = InstanceState[Any]


class TrackedObjects:
    """The objects of a Session whose changes a commit writes."""

    loaded: set[_State] | None = None
    """While a repository reads, the objects that are new to the session."""
    has_committed = False

    def __init__(self, session: Session) -> None:
        self._session = session
        self.outdated: set[_State] = set()
        """The objects that a repository has not read since the last commit."""
        self._old: WeakKeyDictionary[_State, set[str]] = WeakKeyDictionary()
        """The relationships that were loaded before the last commit."""
        self._filtered: WeakKeyDictionary[_State, set[str]] = WeakKeyDictionary()
        self._before_savepoint_rollback: list[tuple[_State, set[str]]] = []
        self._references: dict[Column[Any], dict[str, set[_State]]] = {}
        """The objects that were assigned each value of a foreign key since the last commit."""
        self._counts = Counter[Column[Any]]()
        self._has_flushed = False
        self._before_rollback: WeakKeyDictionary[_State, dict[str, Any]] | None = None

    def keep_assignments(self, entities: Iterable[Any]) -> None:
        """Make a flush write the values that equal those from before the last commit, which may be outdated."""
        for state in self.outdated.intersection(map(instance_state, entities)):
            columns = preparer_of(model_of(state.class_)).columns
            for name in (columns.writable - columns.kept) & originals_of(state).keys() & state.dict.keys():
                if name != columns.version and not state.attrs[name].history.has_changes():
                    flag_modified(state.obj(), name)

    def prepare_flush(self, entities: Iterable[Any]) -> None:
        """Validate the values of new and changed objects.

        Raises:
            InvalidInputError: A value is invalid. Nothing has been written.
        """
        for entity in entities:
            self.note_references(entity, preparer_of(model_of(entity.__class__)).check_assigned(entity))
        self._has_flushed = True

    def note_references(self, entity: Any, values: Mapping[str, Any]) -> None:
        """Record the foreign keys among the values that are written for an object."""
        columns = model_of(entity.__class__).columns
        for name in values.keys() & columns.keys():
            column = columns[name]
            if column.foreign_keys and values[name] is not None and self._counts[column] <= _MAX_REFERENCES:
                self._counts[column] += 1
                self._references.setdefault(column, {}).setdefault(str(values[name]), set()).add(instance_state(entity))

    def note_bulk_update(self, columns: Iterable[Column[Any]]) -> None:
        """Record that unknown rows have got new values in these columns."""
        self._counts.update(dict.fromkeys(columns, _MAX_REFERENCES + 1))

    def note_relationships(self, state: _State, names: list[str], *, is_filtered: bool) -> None:
        """Record that relationships have just been loaded."""
        for known in (self._old, self._filtered):
            if state in known:
                known[state].difference_update(names)
        if is_filtered:
            self._filtered.setdefault(state, set()).update(names)

    def list_old(self, state: _State) -> list[RelationshipProperty[Any]]:
        """Return an object's unfiltered relationships that were loaded before the last commit."""
        names = self._old.get(state)
        names = (names & state.dict.keys()).difference(self._filtered.get(state, ())) if names else set[str]()
        return [state.mapper.relationships[name] for name in sorted(names)]

    def renew_cascade(self, entity: Any) -> None:
        """Reload the old relationships that a delete will follow. Their objects may now have another parent."""
        pending = [entity] if self._old else []
        seen = {id(entity)}
        while pending:
            parent = pending.pop()
            state = instance_state(parent)
            if old := [relationship.key for relationship in self.list_old(state)]:
                self._session.refresh(parent, old)
                del self._old[state]
            for relationship in state.mapper.relationships:
                if relationship.cascade.delete and relationship.lazy == "select" and not relationship.passive_deletes:
                    getattr(parent, relationship.key)
                members = list_related(state.dict, relationship) if relationship.cascade.delete else []
                pending += [member for member in members if id(member) not in seen]
                seen.update(map(id, members))

    def may_differ(self, state: _State, relationship: RelationshipProperty[Any]) -> bool:
        """Return whether a loaded relationship is known to differ from the stored rows."""
        attributes = state.dict
        return relationship.key in self._filtered.get(state, ()) or (
            relationship.key in attributes
            and (self._lacks_rows(attributes, relationship) or is_contradicted(attributes, relationship))
        )

    def load_expired(self, entities: Iterable[Any]) -> list[Any]:
        """Load the columns that a flush or the rollback of a savepoint has expired, and return those objects."""
        expired = [
            entity
            for entity in entities
            if (state := instance_state(entity)).expired_attributes and _list_expired(state)
        ]
        reload_columns(self._session, expired, _list_expired)
        return expired

    def note_savepoint_rollback(self) -> None:
        """Record the loaded relationships, because the rollback of a savepoint is about to expire some of them."""
        self._before_savepoint_rollback = [
            (state, state.dict.keys() & state.mapper.relationships.keys())
            for state in map(instance_state, self._session.identity_map.values())
            if state.mapper.relationships
        ]

    def reload_relationships(self) -> None:
        """Load the unfiltered relationships again that the rollback of a savepoint has expired."""
        recorded, self._before_savepoint_rollback = self._before_savepoint_rollback, []
        groups = defaultdict[tuple[Any, frozenset[str]], list[_State]](list)
        for state, names in recorded:
            if state.persistent and (lost := names.difference(state.dict, self._filtered.get(state, ()))):
                groups[state.class_, frozenset(lost)].append(state)
        for (class_, expired), states in groups.items():
            model = model_of(class_)
            query = model.entities.where(model.has_any_key([state.identity or () for state in states]))
            options = [selectinload(getattr(class_, name)) for name in expired]
            self._session.scalars(query.options(*options)).unique(id).all()

    def note_commit(self, *, has_written: bool) -> None:
        """Correct or unload the relationships that the transaction has made untrue."""
        entities: list[Any] = list(self._session.identity_map.values())
        self.outdated = set(map(instance_state, entities))
        for state in self.outdated:
            for relationship in state.mapper.relationships:
                if relationship.key in state.dict:
                    self._old.setdefault(state, set()).add(relationship.key)
                    if has_written:
                        self._correct(state, relationship)
        self.has_committed = True
        self._references.clear()
        self._counts.clear()
        self._has_flushed = False
        self._before_rollback = None

    def _correct(self, state: _State, relationship: RelationshipProperty[Any]) -> None:
        attributes = state.dict
        if self._lacks_rows(attributes, relationship):
            self._session.expire(state.obj(), [relationship.key])
        elif is_contradicted(attributes, relationship):
            remaining = list_joined(attributes, relationship)
            self._session.expire(state.obj(), [relationship.key])
            if relationship.uselist:
                set_committed_value(state.obj(), relationship.key, remaining)

    def _lacks_rows(self, attributes: dict[str, Any], relationship: RelationshipProperty[Any]) -> bool:
        """Return whether the assignment of a foreign key may have added a row that a relationship does not hold."""
        for foreign_key, own_name, _ in find_links(relationship):
            is_unknown = self._counts[foreign_key] > _MAX_REFERENCES
            assigned = self._references.get(foreign_key, {}).get(str(attributes.get(own_name)))
            if relationship.direction is MANYTOONE:
                if (is_unknown or assigned) and has_other_parent(attributes, relationship):
                    return True
            elif is_unknown or (assigned and assigned - {*map(instance_state, list_related(attributes, relationship))}):
                return True
        return False

    def save_values(self, entities: Iterable[Any]) -> None:
        """Keep the values that objects had when they were read, before a rollback expires them.

        After a flush, the former contents of a relationship are no longer known, so it stays unloaded.
        """
        if self._before_rollback is None:
            self._before_rollback = WeakKeyDictionary()
        for state in map(instance_state, entities):
            attributes = state.dict
            values = {name: attributes[name] for name in attributes.keys() & state.mapper.column_attrs.keys()}
            if not self._has_flushed:
                for relationship in state.mapper.relationships:
                    if (name := relationship.key) in attributes:
                        values[name] = (
                            list_related(attributes, relationship) if relationship.uselist else attributes[name]
                        )
            values |= {name: value for name, value in originals_of(state).items() if name in values}
            known = {name: value for name, value in values.items() if not isinstance(value, LoaderCallableStatus)}
            self._before_rollback.setdefault(state, {}).update(known)

    def restore_values(self) -> None:
        """Make the objects that a rollback has expired readable again. Call this after closing the session."""
        saved = [(state.obj(), state, values) for state, values in [*(self._before_rollback or {}).items()]]
        for is_relationship in (False, True):  # A dict or a set reads the columns of its members.
            for entity, state, values in saved:
                if entity is not None and state.detached:
                    for name in values.keys() - state.dict.keys():
                        if (name in state.mapper.relationships) is is_relationship:
                            set_committed_value(entity, name, values[name])
        self._before_rollback = None


def check_assigned_versions(entities: Iterable[Any]) -> None:
    """Reject the earlier version from an outdated form, which a flush would store as the new version.

    An application may still increase the version, as it can in any Session.
    """
    for state in map(instance_state, entities):
        columns = preparer_of(model_of(state.class_)).columns
        if columns.version in originals_of(state) and columns.version not in columns.writable:
            history: Any = state.attrs[columns.version].history
            added, _, deleted = history
            is_assigned = added and deleted and not is_sql(added[0].__class__)
            if is_assigned and not (isinstance(added[0], int) and added[0] > deleted[0]):
                raise StaleDataError(f"a {state.class_.__name__} has version {deleted[0]}, not {added[0]}")


def _list_expired(state: _State) -> set[str]:
    names = state.expired_attributes.intersection(state.mapper.column_attrs.keys())
    return names - model_of(state.class_).unlisted - state.dict.keys()
