"""Bring the caller's objects into the session, whose flush then writes them.

A Session holds one object for each row, but the caller may pass several, as when it has read a mesh twice. One of them
is the row's *representative*: the session's own object if it has one, and otherwise the first that was given. The
others are *duplicates*, which stay outside the session and hand their changes to the representative.

`parents_of(child)` is SQLAlchemy's record of a child's parent in each relationship. False means that the child has been
removed, so that a flush deletes it if the relationship has `delete-orphan`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import (
    MANYTOONE,
    NO_VALUE,
    ONETOMANY,
    RelationshipProperty,
    Session,
    aliased,
    make_transient,
    with_parent,
)
from sqlalchemy.orm.attributes import flag_modified, instance_state
from sqlalchemy.orm.collections import collection_adapter
from sqlalchemy.orm.exc import StaleDataError

from mesh_storage._adapters.sqlalchemy import attach_alone, events_of, list_mappers, originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.mutable import share_value, wrap_values
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange, State, is_query, set_changes
from mesh_storage._mapping import mutation_tracking
from mesh_storage._mapping.allowlist import has_insert_listener
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.column_values import find_differences, preparer_of
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.outside_objects.caller_objects import CallerObjects
from mesh_storage._mapping.outside_objects.detached_objects import REJECTED
from mesh_storage._mapping.outside_objects.snapshots import Scopes
from mesh_storage._mapping.related_objects import find_links, list_related
from mesh_storage._mapping.session.assignments import Assignments, repeat_assignments
from mesh_storage._mapping.session.refreshing import load_columns
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import NodeState
from mesh_storage.models.entries import check_stored
from mesh_storage.models.inspection import LABELS
from mesh_storage.models.runtime import RUNTIME_MODELS

type Attached = tuple[list[tuple[Any, Any]], list[State]]
"""The result of `attach`.

The first list pairs each duplicate that was given or changed with its representative. The second has the detached
objects that have joined the session.
"""


def attach(
    session: Session,
    scopes: Scopes,
    entities: Sequence[Any],
    assignments: Mapping[State, Assignments],
    *,
    skips_parents: bool,
) -> Attached:
    """Add objects with their related objects. Duplicates hand their changes to their representatives instead.

    `skips_parents` leaves out the unchanged parents, which concurrent direct calls may share.
    """
    roots = [instance_state(entity) for entity in entities]
    reachable = traverse(session, roots)
    needed = _list_needed(reachable, roots) if skips_parents else reachable
    # Choose the representative of each row. The session refers to its objects only weakly, and a garbage collection may
    # run at any time, so `held` keeps them alive.
    chosen: dict[Any, State] = {state.key or state: state for state in reversed(roots)}
    representatives: dict[State, State] = {}
    held = {state: session.identity_map.get(state.key) for state in reachable if state.key is not None}
    for state in reachable:
        if state not in needed:
            continue
        known = held.get(state)
        if known is not None:
            representatives[state] = instance_state(known)
        else:
            representatives[state] = chosen.setdefault(state.key or state, state)
        if state.session is not session:
            scopes.admit(state)
    detached = [state for state, first in representatives.items() if state is first and state.detached]
    outside = [state.obj() for state in set(representatives.values()) if not state.persistent]
    if assignments:
        repeat_assignments(session, representatives, assignments)

    # If the caller has passed two reads of one row, only the representative is flushed. Give it the other's changes.
    changes = [change for state in representatives for change in reachable[state]]
    duplicates = Duplicates({state: first for state, first in representatives.items() if state is not first})
    given = set(roots)
    copies = [(state.obj(), first.obj()) for state, first in duplicates.items() if state.modified or state in given]
    if duplicates:
        # After `disk.host = duplicate`, an object of the session refers to a duplicate too. That relationship has to
        # get the representative instead.
        own = [instance_state(entity) for entity in (*session.new, *session.dirty)]
        duplicates.merge([*changes, *(change for state in own for change in RelationshipChange.find_all(state))])

    if any(change.deleted for change in changes):
        skip_moved_children(session, entities, outside)
    if len(needed) < len(reachable):
        # `add` would cascade to the skipped parents. It stops at the objects that the session has, so attach those
        # first.
        for state in detached:
            attach_alone(session, state)
        session.add_all([state.obj() for state in representatives if state.key is None])
    else:
        # Name the detached objects too, because the session's own object for a row may not have loaded the children
        # that the caller has edited.
        named = [representatives[root] for root in roots] + detached
        session.add_all([state.obj() for state in dict.fromkeys(named)])
        # SQLAlchemy's cascade misses what a backref has added to a collection that is not loaded.
        session.add_all([state.obj() for state in representatives.values() if state.transient])
    return copies, detached


def has_relationships(states: Collection[State]) -> bool:
    return any(mapper.relationships for mapper in list_mappers(states))


def stand_alone(session: Session, states: list[State]) -> bool:
    """Return whether these are objects from outside without relationships, and each is the only one for its row."""
    if has_relationships(states) or any(state.session_id for state in states):
        return False
    keys = [state.key for state in states if state.key is not None]
    return len(set(keys)) == len(keys) and not any(key in session.identity_map for key in keys)


def traverse(session: Session, roots: list[State]) -> dict[State, list[RelationshipChange]]:
    """Return the objects that the cascade reaches, with the relationships of those outside the session."""
    if not has_relationships(roots):
        return {state: [] for state in roots}
    reachable: dict[State, list[RelationshipChange]] = {}
    # Visit the removed members last. `attach` chooses the first object for a row, so a current member takes precedence.
    current = list(reversed(roots))
    removed: list[State] = []
    while current or removed:
        state = (current or removed).pop()
        if state in reachable:
            continue
        reachable[state] = [] if state.session is session else list(_list_changes(state))
        for change in reachable[state]:
            if change.relationship.cascade.save_update:
                current += change.current
                removed += change.deleted
    return reachable


def _list_needed(reachable: Mapping[State, list[RelationshipChange]], roots: list[State]) -> set[State]:
    """Return the given, new and changed objects, and their related objects apart from the unchanged parents."""
    needed: set[State] = set()
    changed = (state for state in reachable if state.modified or mutation_tracking.changed_since_read(state))
    pending = [*roots, *changed]
    while pending:
        state = pending.pop()
        if state not in reachable or state in needed:
            continue
        needed.add(state)
        for change in reachable[state]:
            pending += change.added
            pending += change.deleted
            is_parent = change.relationship.direction is MANYTOONE and not change.relationship.cascade.delete
            if not (is_parent and state.key):
                pending += change.unchanged
    return needed


def _list_changes(state: State) -> Iterator[RelationshipChange]:
    """Yield the loaded or changed relationships of an object outside the session."""
    for link in state.mapper.relationships:
        if link.viewonly:
            # A node may have been loaded together with its `NodeState`, which no flush writes. If the caller has edited
            # that entry, writing the node would silently leave the edit out, so raise instead.
            entry = state.dict.get(link.key)
            if isinstance(entry, NodeState):
                check_stored(entry)
        elif link.key in state.dict or link.key in originals_of(state):
            change = RelationshipChange(state, link)
            gone = [member for member in change.deleted if member.deleted]
            if gone:
                # The history may still list an orphan that an earlier flush has deleted. That removal is already
                # stored.
                change.forget(gone)
                change = RelationshipChange(state, link)
            yield change


def take_over(entity: Any, row: Mapping[str, Any], values: Mapping[str, Any]) -> None:
    """Make an object outside the session stand for a stored row, with `values` as its pending changes."""
    model = model_of(entity.__class__)
    state = instance_state(entity)
    unchanged = (row.keys() - values.keys()).intersection(model.documents)
    for name in unchanged:
        # After `settings = host.settings`, the caller may keep changing that dict in place. The object therefore keeps
        # its own value as long as it equals the row's.
        if not mutation_tracking.is_own(state, name) or find_differences(model, {name: state.dict[name]}, row):
            state.dict[name] = row[name]
    state.dict.update({name: value for name, value in row.items() if name not in model.documents}, **values)
    wrap_values(state)
    key = model.mapper.identity_key_from_primary_key(tuple(row[name] for name in model.keys))
    former = {name: _choose_former(state, name, row[name]) for name in values}
    set_changes(state, key, row, former)
    if unchanged:
        mutation_tracking.record_documents(state, unchanged)


def _choose_former(state: State, name: str, stored: Any) -> Any:
    """Return the history for a column that has to be written. SQLAlchemy would consider 1 equal to True in JSON."""
    value = state.dict[name]
    is_hidden = is_sql(value.__class__) or state.mapper.columns[name].type.compare_values(value, stored) is True
    return NO_VALUE if is_hidden else stored


def show_stored(copy: Any, own: Any) -> None:
    """Give a second object for a row the columns of the session's, which has received and stored its changes."""
    model = model_of(copy.__class__)
    values = instance_state(own).dict
    row = {name: values[name] for name in values.keys() & model.columns.keys()}
    for name in row.keys() & {*model.documents, LABELS}:
        row[name] = mutation_tracking.copy_value(row[name])
    take_over(copy, row, {})
    for name in model.mapper.composites.keys():  # noqa: SIM118 - iterating gives the properties
        copy.__dict__.pop(name, None)  # SQLAlchemy builds it again from the columns.


def unload_changed_relationships(state: State) -> None:
    """Unload the relationships of a duplicate whose changes its representative has stored."""
    for link in state.mapper.relationships:
        if originals_of(state).pop(link.key, ...) is not ...:
            state.dict.pop(link.key, None)


def list_linked_by_backrefs(session: Session, entities: Iterable[Any]) -> list[Any]:
    """Return the outside objects that these objects of the session refer to, as after `Slot(rack=rack)`.

    SQLAlchemy does not cascade along a backref, and a flush would leave such an object out with only a warning.
    """
    linked: list[State] = []
    for entity in entities:
        state = instance_state(entity)
        if state.session is session:
            for link in state.mapper.relationships:
                is_used = link.key in state.dict or link.key in originals_of(state)
                if is_used and link.cascade.save_update and link.back_populates:
                    change = RelationshipChange(state, link)
                    # An autoflush since the assignment has reset the history without storing the outside object. That
                    # object then counts as unchanged, and only its missing key shows that it is new.
                    linked += [*change.added, *(member for member in change.unchanged if member.key is None)]
    return [state.obj() for state in dict.fromkeys(linked) if state.session is not session and not state.was_deleted]


def unload_former_children(state: State) -> None:
    """If the caller has given a stored object another key, drop the related objects of its former row."""
    keys = model_of(state.class_).keys
    if state.key and any(state.attrs[name].history.deleted for name in originals_of(state).keys() & keys):
        for link in state.mapper.relationships:
            if link.direction is not MANYTOONE and link.key not in originals_of(state):
                state.dict.pop(link.key, None)


def settle_backrefs(state: State) -> None:
    """Keep a flush from warning that the session's objects refer to this one, whose own flush will link them."""
    for change in RelationshipChange.find_all(state):
        for member in (*change.added, *change.deleted):
            if change.backref and member.session is not None and change.backref in originals_of(member):
                backref = RelationshipChange(member, member.mapper.relationships[change.backref])
                if backref.relationship.uselist and state in backref.added:
                    backref.mark_stored([state])
                elif backref.relationship.secondary is not None and state in backref.deleted:
                    backref.forget([state])
                elif backref.relationship.direction is MANYTOONE and backref.added == [state]:
                    backref.settle(None)


def list_assigned_collections(entity: Any) -> list[tuple[Any, list[Any]]]:
    """Return the collections of a constructed object. They replace the stored ones, as in `Session.merge`."""
    state = instance_state(entity)
    if state.has_identity:
        return []
    return [
        (link, list_related(state.dict, link))
        for link in state.mapper.relationships
        if link.uselist and link.key in state.dict and not (link.viewonly or is_query(link))
    ]


def replace_single_children(session: Session, state: State) -> None:
    """Make the one-to-one children of an object that has just taken over a row replace those of that row."""
    for change in RelationshipChange.find_all(state):
        link = change.relationship
        if link.direction is ONETOMANY and not link.uselist:
            stored = session.scalars(sa.select(link.entity).where(with_parent(state.obj(), link.class_attribute)))
            keys = {child.key for child in change.current}
            if former := [child for child in stored.unique(id) if instance_state(child).key not in keys]:
                change.replace([instance_state(former[0])], change.current, is_loaded=True)
                parents_of(instance_state(former[0]))[id(link)] = False


def remove_other_members(wanted: Mapping[tuple[State, Any], list[Any]]) -> None:
    """Remove the members that are not wanted from each collection, so that the next flush unlinks or deletes them."""
    for (state, link), members in wanted.items():
        keys = {instance_state(member).key for member in members}
        adapter: Any = collection_adapter(getattr(state.obj(), link.key))
        for member in [member for member in adapter if instance_state(member).key not in keys]:
            adapter.remove_with_event(member)


def prepare_new(session: Session, entity: Any) -> None:
    """Make an object one that the session inserts, and report a missing required value."""
    model = model_of(entity.__class__)
    state = instance_state(entity)
    preparer = preparer_of(model)
    columns = preparer.columns
    attributes = state.dict
    for name in columns.fixed & attributes.keys():
        # A value in a column that the caller cannot set is normally dropped. However, other rows may refer to a number
        # that the caller has chosen for an identity column, so the server has to refuse it instead of silently
        # assigning another.
        is_chosen = name in columns.identities and (name in model.keys or not state.has_identity)
        if not is_chosen or attributes[name] is None:
            del attributes[name]
    if state.has_identity:  # A Session would not insert an object that already has an identity.
        make_transient(entity)
    # A dataclass sets `site=None` by default. That must not clear the `site_id` that the caller has passed.
    for relationship in model.mapper.relationships:
        is_cleared = relationship.direction is MANYTOONE and attributes.get(relationship.key, ...) is None
        if is_cleared and all(attributes.get(link.own_name) is not None for link in find_links(relationship)):
            del attributes[relationship.key]
            originals_of(state).pop(relationship.key, None)
    is_listened = has_insert_listener(model.mapper)
    if is_listened:
        # The flush skips its validation for a model with a `before_insert` listener, so validate the object here.
        preparer.check_assigned(entity)
    missing = [name for name in columns.required if attributes.get(name) is None]
    # A listener may still fill in a missing value, and an assigned parent supplies its foreign key. For any other
    # column, encoding None raises the error that names it.
    if missing and not (is_listened or events_of(session).before_flush):
        parents = (known for known in model.mapper.relationships if attributes.get(known.key) is not None)
        supplied = {link.own_name for relationship in parents for link in find_links(relationship)}
        preparer.encode({name: None for name in model.columns if name in missing and name not in supplied})


def load_generated(session: Session, entities: Sequence[Any], inserted: Collection[State]) -> None:
    """Load the attributes that the database has set during a flush, and those that were never loaded."""
    incomplete: list[Any] = []
    for entity in entities:
        state = instance_state(entity)
        missing = _missing_columns(state)
        if missing and state in inserted:  # A column that the INSERT has omitted, and that has no default, is NULL.
            state.dict.update(dict.fromkeys(missing - state.expired_attributes))
            missing &= state.expired_attributes
        if missing:
            incomplete.append(entity)
    if incomplete:
        load_columns(session, incomplete, _missing_columns)


def _missing_columns(state: State) -> set[str]:
    return model_of(state.class_).columns.keys() - state.dict.keys()


def find_explicit_nulls(entities: Iterable[Any]) -> dict[State, list[str]]:
    """Return the attributes whose None `put` stores as NULL. A Session would apply their column defaults."""
    nulls: dict[State, list[str]] = {}
    for entity in entities:
        model = model_of(entity.__class__)
        state = instance_state(entity)
        for name in preparer_of(model).explicit_nulls & state.dict.keys():
            column = model.columns[name]
            if state.dict[name] is None and (column.default is not None or column.server_default is not None):
                nulls.setdefault(state, []).append(name)
    return nulls


def skip_moved_children(session: Session, given: Iterable[Any], reachable: Iterable[Any]) -> None:
    """Discard the removal of each child whose row already has another parent.

    A repository may see each side of a move in a separate call, whose flush would orphan or delete such a row.
    """
    requested = {instance_state(entity) for entity in given}
    removals = defaultdict[RelationshipProperty[Any], dict[RelationshipChange, list[State]]](dict)
    for entity in reachable:
        state = instance_state(entity)
        for change in RelationshipChange.find_all(state):
            if change.relationship.direction is ONETOMANY and state.has_identity:
                orphans = [child for child in change.deleted if parents_of(child).get(id(change.relationship)) is False]
                if children := [child for child in orphans if child.has_identity and child not in requested]:
                    removals[change.relationship][change] = children
    for relationship, group in removals.items():
        parent_keys = _read_parent_keys(session, relationship, [child for batch in group.values() for child in batch])
        for change, children in group.items():
            key = get_key(change.state)
            moved = [child for child in children if parent_keys[child] and key not in parent_keys[child]]
            if moved:
                forget_removal(change, moved)


def check_cascade(session: Session, entity: Any) -> None:
    """Check that a delete cascade, which follows the stored rows, reaches no child that has left its parent in memory.

    Raises:
        InvalidInputError: The removal or move of a child has not been written.
    """
    pending = [instance_state(entity)]
    seen = set(pending)
    while pending:
        state = pending.pop()
        for relationship in state.mapper.relationships:
            if not relationship.cascade.delete or not state.has_identity:
                continue
            change = RelationshipChange(state, relationship)
            if _has_unwritten_removal(session, change):
                field = f"{state.class_.__name__}.{relationship.key}"
                raise InvalidInputError(
                    f"the cascade would delete an object that was removed from {field} only in memory; update its "
                    "new parent first, or pass the primary key to delete all stored children",
                    field=field,
                )
            pending += [child for child in change.unchanged if child not in seen]
            seen.update(change.unchanged)


def _has_unwritten_removal(session: Session, change: RelationshipChange) -> bool:
    """Return whether a child has left this relationship in memory, although its row still belongs to the parent."""
    kept: set[Any] = set()
    for child in change.current:
        # A detached child stays in its former parent's collection when it is assigned to another parent.
        parent = parents_of(child).get(id(change.relationship), change.state)
        if parent is not False and parent.key == change.state.key:
            kept.add(child.key)
    removed = [child for child in change.original if child.has_identity and child.key not in kept]
    if not removed:
        return False
    key = get_key(change.state)
    return any(key in keys for keys in _read_parent_keys(session, change.relationship, removed).values())


def forget_removal(change: RelationshipChange, children: list[State]) -> None:
    """Discard the pending removal of these children on both sides of the relationship."""
    change.forget(children)
    for child in children:
        parents_of(child).pop(id(change.relationship), None)
        if change.backref is not None and child.dict.get(change.backref) is None:
            child.dict.pop(change.backref, None)
            originals_of(child).pop(change.backref, None)


def _read_parent_keys(
    session: Session, relationship: RelationshipProperty[Any], children: Collection[State]
) -> dict[State, set[Any]]:
    """Return the primary keys of each child's stored parents.

    The rows are not locked, because other writes lock a parent before its children and could deadlock with this one.
    """
    parent = model_of(relationship.parent.class_)
    target = model_of(relationship.mapper.class_)
    alias = aliased(parent.model, flat=True)
    child_key = target.key_attributes  # The child has no alias, because `text()` in the join may name its table.
    query = sa.select(*child_key, *(getattr(alias, name) for name in parent.keys))
    query = query.select_from(alias).join(getattr(alias, relationship.key).of_type(target.model))
    found = defaultdict[Any, set[Any]](set)
    for row in session.execute(query.where(target.has_any_key([child.identity or () for child in children]))):
        values: tuple[Any, ...] = tuple(row)
        found[target.canonical_key(values[: len(child_key)])].add(parent.canonical_key(values[len(child_key) :]))
    return {child: found[get_key(child)] for child in children}


def get_key(state: State) -> Any:
    return model_of(state.class_).canonical_key(state.identity or ())


# Write objects that include several reads of one row, although a Session can hold only one object per row. One object
# represents each row, and receives the changes of its duplicates. `Session.merge` is no substitute: it would
# overwrite rows with stale columns, and pass copies to the listeners.
class Duplicates(dict[State, State]):
    """The representative of each duplicate."""

    def merge(self, changes: Iterable[RelationshipChange]) -> None:
        """Give the representatives the changes of their duplicates, and put them in their place in relationships.

        Raises:
            InvalidInputError: Two objects for one row have contradictory changes.
        """
        involved = {*self, *self.values()}
        # Group the changes by the representative and the relationship that they concern.
        groups = defaultdict[tuple[State, RelationshipProperty[Any]], list[RelationshipChange]](list)
        # For each side of a backref, collect the objects that have added this one to their own side.
        owners = defaultdict[tuple[State, str | None], list[State]](list)
        for change in changes:
            if not involved.isdisjoint([change.state, *change.current, *change.deleted]):
                groups[self.get(change.state, change.state), change.relationship].append(change)
                for item in self._represent(change.added):
                    owners[item, change.backref].append(change.state)

        parents: dict[tuple[State, RelationshipProperty[Any]], State] = {}
        for (state, link), group in groups.items():
            target = RelationshipChange(state, link)
            changed = [change for change in group if change.added or change.deleted or change.is_cleared]
            if not changed:  # Only put the representatives in the place of their duplicates.
                target.settle(self._represent(target.current))
                continue
            combine = self._combine_collections if link.uselist else self._combine_scalars
            original, current = combine(target, changed, owners[state, link.key])
            target.replace(original, current, is_loaded=any(change.is_loaded for change in [target, *changed]))
            # A child has only one parent. A removed one becomes an orphan, and two parents must not add the same one.
            if link.direction is ONETOMANY or link.single_parent:
                for item in involved.intersection(original).difference(current):
                    parents_of(item)[id(link)] = False
                for item in self._represent(item for change in changed for item in change.added):
                    if parents.setdefault((item, link), state) is not state:
                        raise _contradiction(state, link.key)
        self._move_values(parents)

    def _move_values(self, parents: dict[tuple[State, RelationshipProperty[Any]], State]) -> None:
        for (item, link), state in parents.items():
            parents_of(item)[id(link)] = state
        for duplicate, representative in self.items():
            _copy_columns(duplicate, representative)
            # If the duplicate was removed from a collection, SQLAlchemy remembers it as an orphan, and a later write of
            # it would delete the row. Its representative has taken over that removal.
            parents_of(duplicate).clear()

    def _represent(self, states: Iterable[State]) -> list[State]:
        """Return the representatives of these objects, each only once."""
        return list(dict.fromkeys(self.get(state, state) for state in states))

    def _combine_scalars(
        self, target: RelationshipChange, changes: list[RelationshipChange], owners: list[State]
    ) -> tuple[list[State], list[State]]:
        """Return the former and the new object. An assignment takes precedence over the None that a backref has set."""
        assigned = self._represent(item for change in changes for item in change.added)
        is_cleared = any(not change.current for change in changes)
        if not assigned:  # A flush may have erased the assignment from the session's object.
            assigned = self._represent(owners)
        if len(assigned) > 1 or (assigned and is_cleared and target.backref is None):
            raise _contradiction(target.state, target.relationship.key)
        return self._represent(item for change in (target, *changes) for item in change.original), assigned

    def _combine_collections(
        self, target: RelationshipChange, changes: list[RelationshipChange], owners: list[State]
    ) -> tuple[list[State], list[State]]:
        """Return the former and the new members. Exchanging one for another read of its row changes nothing."""
        added: set[State] = set()
        removed: set[State] = set()
        for change in changes:
            before = set(self._represent(change.original))
            after = set(self._represent(change.current))
            removed |= before - after
            # After `tag.hosts.append(host)`, the backref records an addition to `host.tags` even if that collection is
            # not loaded, and already has the tag in the database. Such a record does not count as an addition.
            if change.relationship.key in change.state.dict or change.relationship.secondary is None:
                added |= after - before
        added.difference_update(self._represent(item for change in changes for item in change.deleted))
        removed.difference_update(self._represent([*owners, *(item for change in changes for item in change.added)]))
        known = self._represent(item for change in (target, *changes) for item in (*change.current, *change.deleted))
        return [item for item in known if item not in added], [item for item in known if item not in removed]


def _copy_columns(source: State, target: State) -> None:
    """Give a representative the column values that the caller has assigned to its duplicate."""
    columns = preparer_of(model_of(source.class_)).columns
    names = [name for name in columns.writable & originals_of(source).keys() if source.attrs[name].history.added]
    version = columns.version
    if names and version and source.dict.get(version) != target.dict.get(version):
        raise StaleDataError(f"two {source.class_.__name__} objects for one row have different versions")
    for name in names:
        value = source.dict[name]
        if target.detached and name in originals_of(target) and target.dict.get(name, value) != value:
            raise _contradiction(target, name)
        stored = originals_of(target).get(name, target.dict.get(name, NO_VALUE))
        share_value(source, target, name)  # An assignment would convert the value again with the model's validators.
        flag_modified(target.obj(), name)
        if stored is not NO_VALUE:
            originals_of(target)[name] = _choose_former(target, name, stored)


def _contradiction(state: State, name: str) -> InvalidInputError:
    field = f"{state.class_.__name__}.{name}"
    message = f"two changed objects for one row have different values of {field}; change only one of them"
    return InvalidInputError(message, field=field)


def attach_restored(session: Session, objects: CallerObjects, restored: list[Any]) -> list[Any]:
    """Attach the stored objects again, as in any Session, and return them.

    One with an edit from before the transaction or savepoint keeps that edit, which no flush may write unasked.
    """
    attached: list[Any] = []
    for entity in restored:
        state = instance_state(entity)
        if objects.detached is not None and state in objects.detached:
            # An argument of `put` or `update` stays outside. The commit must not refuse its in-place changes so far.
            objects.detached.accept_documents([state])
        elif not state.detached or isinstance(entity, RUNTIME_MODELS) or state in objects.scopes.unstored:
            continue  # It has no row, or is a runtime entry, which never belongs to the session.
        elif state.modified or cast("Any", state.key) in session.identity_map:
            # It has that earlier edit, or the session has another object for its row by now.
            objects.watch_detached(state, REJECTED)
        else:
            attach_alone(session, state)
            attached.append(entity)
    return attached
