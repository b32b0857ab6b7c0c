"""Track the objects that a Session has held since before its last commit, and refresh them when a query asks.

Such an object is *outdated*. After `host = hosts.get(1)` and `uow.commit()`, `host` still shows the values of the first
transaction, although another one may have changed its row. The next query that returns `host` *refreshes* its columns
and *reloads* its loaded relationships.

The object is also *unverified*. If the caller sets `host.name += "x"` before that query, the flush compares the old
name with the row (see `conflicts.py`). A refresh leaves the edited name alone, so it does not replace that comparison.
"""

from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import contextmanager
from functools import cache, partial
from itertools import product
from typing import Any
from weakref import WeakSet

from sqlalchemy.orm import MANYTOONE, NO_VALUE, ONETOMANY, InstanceState, Mapper, RelationshipProperty, Session
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.types import TypeDecorator, UserDefinedType

from mesh_storage._adapters.sqlalchemy import (
    group_by_mapper,
    list_mappers,
    list_states,
    list_with_parents,
    listen_safely,
    originals_of,
    parents_of,
)
from mesh_storage._adapters.sqlalchemy.mutable import get_owners
from mesh_storage._mapping import mutation_tracking
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.related_objects import (
    Loaded,
    has_other_parent,
    list_all_loaded,
    list_loadable,
    list_loaded,
    list_members,
    list_related,
)
from mesh_storage._mapping.session.load_filters import LoadFilter, find_filters
from mesh_storage._mapping.session.refreshing import list_unchanged_columns, load_columns
from mesh_storage._mapping.session.relationship_reloads import reload_relationships
from mesh_storage._mapping.session.stale_versions import StaleVersions, get_version

type _State = InstanceState[Any]
_NO_NAMES = frozenset[str]()


class OutdatedObjects:
    """The objects of one Session that no query has returned since the last commit, or since they joined it.

    With `expire_on_commit=True`, objects could be read neither under asyncio nor after the block. `populate_existing`
    would unload the relationships that a query does not name, and would hide a conflict by replacing the version of an
    object that this transaction has already read.
    """

    is_refreshing = False
    """Whether a refresh or its query is running, so that the queries which it causes need not start another."""
    is_flushing = False
    """Whether a flush is running, which has already read the histories of the relationships."""
    _stale: StaleVersions | None = None
    """Inside `keeping_versions`, the versions that refreshes have replaced so far."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.columns: set[_State] = set()
        """The objects whose columns the next query has to refresh."""
        self.relationships: set[_State] = set()
        """The objects whose loaded relationships the next query has to reload."""
        self.unverified: dict[_State, frozenset[str]] = {}
        """The objects with values from before the last commit, each with its columns that are known to be current."""
        self.flagged: dict[tuple[_State, str], Any] = {}
        """The values that those objects were read with, where `flag_modified` has erased them from the history."""
        self.opaque: dict[tuple[_State, str], tuple[Any, bytes]] = {}
        """Their mutable values of other types than JSON and arrays, with the fingerprints at the last commit."""
        self.removed: dict[Loaded, set[int]] = {}
        """The `id()` of each member that has left an outdated collection, even if it was then put back."""
        self.read_in_savepoint: WeakSet[_State] | None = None
        """While a savepoint is open, the objects that have been read, and that may therefore show its writes."""

    def set_flushing(self, is_flushing: bool) -> bool:  # noqa: FBT001 - a setter
        """Record whether a flush is running, and return the previous setting."""
        was_flushing = self.is_flushing
        self.is_flushing = is_flushing
        return was_flushing

    def enter_savepoint(self) -> None:
        if self.read_in_savepoint is None:
            self.read_in_savepoint = WeakSet()

    def leave_savepoints(self) -> None:
        self.read_in_savepoint = None

    def mark_all_outdated(self, mappers: Collection[Mapper[Any]]) -> None:
        """Mark all objects as outdated and unverified after a commit. `mappers` are their models.

        A loop may commit often while the session holds many objects, so most steps skip most objects.
        """
        states = list_states(self._session)
        self.columns = set(states)
        self.relationships = {state for state, _ in list_all_loaded(self._session, mappers)}
        # An object that has left the session may still be passed to `update`, which has to compare it too.
        detached = _list_detached(self.unverified.keys() - self.columns)
        self.unverified = dict.fromkeys(states + detached, _NO_NAMES)
        self.flagged = {}
        self.opaque = {}
        self.removed = {}
        # SQLAlchemy remembers the parent to which a child was last added, and ignores its removal from any other.
        # Another transaction may now move the child.
        for state in list_with_parents(states):
            parents_of(state).clear()
        # A custom type may return an object that the caller changes in place before assigning it again. The history
        # then shows the changed object as the former value, so record a fingerprint for the flush's comparison now.
        with_custom_types = (mapper for mapper in mappers if _prepare_checks(mapper))
        for mapper, group in group_by_mapper(states, with_custom_types):
            for state, name in product(group, _prepare_checks(mapper)):
                value = state.dict.get(name)
                if _needs_fingerprint(state, name):
                    self.opaque[state, name] = (
                        value,
                        mutation_tracking.fingerprint_object(value, mapper.columns[name].type),
                    )

    def forget_expired(self) -> None:
        """Leave only the detached objects unverified, because a rollback expires all objects of the session."""
        self.unverified = dict.fromkeys(_list_detached(self.unverified), _NO_NAMES)
        self.removed = {}

    def mark_all_unverified(self) -> None:
        """Make a later write compare the objects that closing the session is about to detach."""
        for entity in self._session.identity_map.values():
            self.unverified[instance_state(entity)] = _NO_NAMES

    def mark_outdated(self, states: Collection[_State], *, needs_check: bool = False) -> None:
        """Mark objects that this transaction has not read as outdated, and with `needs_check`, as unverified too."""
        self.columns.update(states)
        self.relationships.update(state for state, _ in list_loaded(states))
        if needs_check:
            self.unverified.update(dict.fromkeys(states, _NO_NAMES))

    def mark_current(self, states: Collection[_State]) -> None:
        """Record that these objects were just refreshed. A column with a pending change stays unverified."""
        self.columns.difference_update(states)
        for state in states:
            if state not in self.unverified:
                continue
            if originals_of(state) or mutation_tracking.changed_since_read(state):
                self.mark_verified(state, list_unchanged_columns(state))
            else:
                del self.unverified[state]
        if self.read_in_savepoint is not None:
            self.read_in_savepoint.update(states)

    def mark_verified(self, state: _State, names: Iterable[str]) -> None:
        """Record that these columns match the row, so that no further flush of this transaction compares them."""
        if state in self.unverified:
            self.unverified[state] = self.unverified[state].union(names)

    def remember_flagged(self, state: _State, name: str) -> None:
        """Keep the value that a column was read with, which `flag_modified` is about to erase from its history."""
        if state in self.unverified:
            read = originals_of(state).get(name, state.dict[name])
            if read is not NO_VALUE:
                self.flagged[state, name] = read

    def remember_removed(self, loaded: Loaded, members: Iterable[Any]) -> None:
        """Record removals that a collection's history may hide, so that a flush can tell whether it was replaced."""
        state, link = loaded
        if state in self.relationships and link.key in state.dict:
            self.removed.setdefault(loaded, set()).update(id(member) for member in members)

    def mark_relationships_current(self, states: Iterable[_State]) -> None:
        """Record that the loaded relationships are current. A reload skips one that has a pending change."""
        unchanged = (
            state for state in states if originals_of(state).keys().isdisjoint(state.mapper.relationships.keys())
        )
        self.relationships.difference_update(list(unchanged))

    def refresh(self, states: set[_State], *, current: Collection[Loaded] = ()) -> None:
        """Refresh those of the objects that are outdated, reload their relationships, and continue with their children.

        A parent gets only its columns refreshed. Otherwise, a loop that reads a child and commits would reload all
        siblings each time. `current` are the relationships that a query has just loaded.
        """
        if self.is_flushing:  # A flush listener is querying, and the flush relies on the relationships as they are.
            self.refresh_columns(states & self.columns)
            return
        seen = set(states)
        while states:  # Each pass handles one level of the tree.
            self.refresh_columns(states & self.columns)
            loaded = list_loaded(states & self.relationships)
            needed = (pair for pair in loaded if pair not in current or _has_former_parent(pair))
            self.reload_relationships(find_filters(needed))
            self.mark_relationships_current(states & self.relationships)

            loaded = list_loaded(states)
            children = list_members(pair for pair in loaded if pair[1].direction is ONETOMANY) - seen
            seen |= children
            self.refresh_columns((list_members(loaded) - children) & self.columns)
            states = children

    @contextmanager
    def refreshing(self) -> Generator[None]:
        was_refreshing = self.is_refreshing
        self.is_refreshing = True
        try:
            yield
        finally:
            self.is_refreshing = was_refreshing

    def refresh_columns(self, states: set[_State]) -> list[Any]:
        """Refresh the columns that have no pending change, outdated or not. Return the objects whose rows are gone."""
        entities = [entity for state in states if state.persistent and (entity := state.obj()) is not None]
        if not entities:
            return []
        with self.refreshing(), self.comparing_versions(states):
            gone = load_columns(self._session, entities, list_unchanged_columns)
        self.mark_current(states - {instance_state(entity) for entity in gone})
        return gone

    def refresh_keeping_versions(self, states: set[_State], stale: StaleVersions | None = None) -> None:
        """Like `refresh_columns`, but an object keeps its version if another transaction had changed its row."""
        with self.keeping_versions(stale):
            self.refresh_columns(states)

    def read_stored_members(self, filters: Mapping[Loaded, LoadFilter]) -> dict[Loaded, list[Any]]:
        """Return the members that changed collections have in the database, unless a filter hides their parent."""
        changes = [
            (state, link.key, state.dict.pop(link.key), originals_of(state).pop(link.key)) for state, link in filters
        ]
        try:
            self.reload_relationships(filters)
            return {(state, link): list_related(state.dict, link) for state, link in filters if link.key in state.dict}
        finally:
            for state, name, collection, original in changes:
                state.dict[name] = collection
                originals_of(state)[name] = original

    def reload_relationships(self, filters: Mapping[Loaded, LoadFilter]) -> None:
        """Reload these relationships, each with its filter."""
        with self.refreshing():
            reload_relationships(self._session, filters)
        self.mark_read_in_savepoint(filters)

    def mark_read_in_savepoint(self, loaded: Iterable[Loaded]) -> None:
        if self.read_in_savepoint is not None:
            self.read_in_savepoint.update(state for state, _ in loaded)

    @contextmanager
    def keeping_versions(self, stale: StaleVersions | None = None) -> Generator[None]:
        """Surround a write, so that an object keeps its version if another transaction had changed its row.

        The write itself needs the current version. A refresh inside the block therefore replaces a stale version, and
        the end of the block puts it back (see `stale_versions.py`). A write that has compared the versions itself
        passes them as `stale`.
        """
        outer = self._stale
        if stale is None:
            kept = StaleVersions()
            self._stale = kept
        else:  # The write has happened, so a refresh finds its new version, which is no sign of a conflict.
            kept = stale
            self._stale = None
        try:
            yield
        finally:
            self._stale = outer
            if outer is None:
                self.columns.update(kept.restore())
            else:  # The enclosing write still needs the current versions.
                outer.include(kept)

    def accept_version(self, state: _State) -> None:
        """Exempt an object from `keeping_versions`, because the caller has named the current version of its row."""
        if self._stale is not None:
            self._stale.discard(state)

    @contextmanager
    def comparing_versions(self, states: Iterable[_State]) -> Generator[None]:
        """Surround a refresh of these objects, and tell `keeping_versions` which versions it changes."""
        stale = self._stale
        if stale is None:
            yield
            return
        before = {state: get_version(state) for state in states}
        yield
        for state, version in before.items():
            if version is not NO_VALUE and version != get_version(state):
                stale.add(state, version, is_outdated=state in self.columns)

    def refresh_other_classes(self, versions: Mapping[_State, Any], mappers: Collection[Mapper[Any]]) -> None:
        """Refresh the other objects for the rows that a flush has written, given the versions that it has compared.

        Without a discriminator, a subclass has its own identity keys. The session may then hold both a `Node` and an
        object of the application's subclass for one row. `mappers` are the models of the session's objects.
        """
        if len(mappers) == 1:
            return
        stale = StaleVersions()
        others: set[_State] = set()
        with_other_classes = [mapper for mapper in list_mappers(versions) if _list_other_classes(mapper)]
        for own, group in group_by_mapper(versions, with_other_classes):
            for state, mapper in product(group, _list_other_classes(own)):
                other = self._session.identity_map.get(mapper.identity_key_from_primary_key(state.identity or ()))
                if other is not None and (other_state := instance_state(other)) not in versions:
                    stale.compare(other_state, versions[state], is_outdated=other_state in self.columns)
                    others.add(other_state)
        if others:
            self.refresh_keeping_versions(others, stale)


def _list_detached(states: Iterable[_State]) -> list[_State]:
    return [state for state in states if state.obj() is not None and state.detached]


def _has_former_parent(loaded: Loaded) -> bool:
    """Return whether a query has loaded a parent by the foreign key that the object had before its refresh."""
    state, link = loaded
    return link.direction is MANYTOONE and has_other_parent(state.dict, link)


def _list_other_classes(own: Mapper[Any]) -> list[Mapper[Any]]:
    mappers = own.base_mapper.self_and_descendants
    return [mapper for mapper in mappers if mapper is not own and mapper.polymorphic_on is None and not mapper.concrete]


def _needs_fingerprint(state: _State, name: str) -> bool:
    """Return whether the value of a custom type can be changed in place, and nothing else tells what it was before."""
    if (document := mutation_tracking.get_documents(state).get(name)) is not None:
        return mutation_tracking.is_one_way(document[1])
    value: Any = state.dict.get(name)
    return value.__class__.__hash__ in (None, object.__hash__) or bool(get_owners(value))


@cache
def _prepare_checks(mapper: Mapper[Any]) -> tuple[str, ...]:
    """Listen for the edits that leave no history, and return the columns whose types may hide a mutable value."""
    model = model_of(mapper.class_)
    manager = mapper.class_manager
    for name in model.columns:
        listen_safely(manager[name], "modified", partial(_before_flag, name), raw=True)
    for link in list_loadable(mapper):
        if link.uselist and not link.viewonly:
            listen_safely(manager[link.key], "remove", partial(_before_removal, link), raw=True)
            listen_safely(manager[link.key], "bulk_replace", partial(_before_replacement, link), raw=True)
    return tuple(
        name for name, column in model.columns.items() if isinstance(column.type, (TypeDecorator, UserDefinedType))
    )


def _find_outdated(state: _State) -> OutdatedObjects | None:
    outdated = getattr(state.session, "outdated", None)
    return outdated if isinstance(outdated, OutdatedObjects) else None


def _before_flag(name: str, state: _State, *_: object) -> None:
    if (outdated := _find_outdated(state)) is not None and name in state.dict:
        outdated.remember_flagged(state, name)


def _before_removal(link: RelationshipProperty[Any], state: _State, member: Any, initiator: Any, **_: object) -> None:
    # The flush treats a collection as replaced if the caller has removed all of its members. After `disk.host = other`,
    # only a backref removes the disk, which says nothing about the former host's other disks.
    if (outdated := _find_outdated(state)) is not None and initiator.key == link.key:
        outdated.remember_removed((state, link), [member])


def _before_replacement(link: RelationshipProperty[Any], state: _State, members: list[Any], *_: object) -> None:
    if (outdated := _find_outdated(state)) is None:
        return
    current = list_related(state.dict, link)
    # `host.disks += [disk]` appends, and then assigns the collection to itself. That must not count as a replacement of
    # all members.
    if link.key not in originals_of(state) or [id(member) for member in members] != [id(member) for member in current]:
        outdated.remember_removed((state, link), current)
