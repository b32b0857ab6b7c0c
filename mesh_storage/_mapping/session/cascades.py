"""Make the cascade of a deletion follow the current rows, and not the children that were loaded earlier.

Suppose that a block loads `host.disks` and commits, and another transaction then moves one of the disks. Deleting the
host must spare that disk, and must reach the disks that have been added since.

Nothing is flushed first, because the caller may be halfway through moving a child. The queries therefore miss the
pending changes, which this module applies to their results.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from sqlalchemy import ColumnClause, TextClause
from sqlalchemy.orm import MANYTOONE, ONETOMANY, InstanceState, RelationshipProperty, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import events_of, originals_of, parents_of
from mesh_storage._adapters.sqlalchemy.flush import get_modified, get_new
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange, retire
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.related_objects import (
    Loaded,
    find_links,
    is_contradicted,
    is_joined,
    list_loadable,
    list_loaded,
    list_members,
    list_related,
)
from mesh_storage._mapping.session.load_filters import WHOLE, find_filters
from mesh_storage._mapping.session.outdated import OutdatedObjects
from mesh_storage.errors import InvalidInputError

type _State = InstanceState[Any]


def reload_cascades(session: Session, outdated: OutdatedObjects, roots: set[_State], *, only_outdated: bool) -> None:
    """Load the relationships again that deleting these objects follows, with one query for each level of a tree."""
    seen = set(roots)
    level = roots
    while level:
        stale = {
            state for state in level if state.persistent and (state in outdated.relationships or not only_outdated)
        }
        outdated.refresh_columns({state for state in stale & outdated.columns if _deletes_parent(state)})
        _reload_level(session, outdated, [(state, link) for state in stale for link in _list_affected_links(state)])
        _update_changed_collections(session, outdated, stale)
        outdated.mark_relationships_current(stale)
        level = list_members(pair for pair in list_loaded(level) if pair[1].cascade.delete) - seen
        seen |= level


def _deletes_parent(state: _State) -> bool:
    return any(link.direction is MANYTOONE and link.cascade.delete for link in state.mapper.relationships)


def _list_affected_links(state: _State) -> list[RelationshipProperty[Any]]:
    """Return the relationships whose rows a deletion deletes or unlinks, apart from those with a pending change."""
    links = (link for link in list_loadable(state.mapper) if link.cascade.delete or link.direction is not MANYTOONE)
    return [link for link in links if not link.viewonly and link.key not in originals_of(state)]


def _reload_level(session: Session, outdated: OutdatedObjects, affected: list[Loaded]) -> None:
    filters = find_filters(affected)
    for (state, link), load_filter in list(filters.items()):
        is_loaded = link.key in state.dict
        is_left_to_session = _is_left_to_session(state, link)
        if is_left_to_session and is_loaded:
            session.expire(state.obj(), [link.key])
        if is_left_to_session or (load_filter is WHOLE and not is_loaded):
            del filters[state, link]
        elif link.lazy not in ("noload", None) or load_filter.members is None:
            # The read may have loaded only some children, as with `Host.disks.and_(...)`. The deletion has to reach the
            # others too.
            filters[state, link] = WHOLE
    former = {(state, link): list_related(state.dict, link) for state, link in filters}
    outdated.reload_relationships(filters)
    if events_of(session).do_orm_execute:
        _add_hidden_members(outdated, former)
    # If another transaction has moved a disk to this host, the reload finds it, but the session's object for that disk
    # keeps its former `host_id`. Refresh such members, or `_apply_moves` would take them for leaving.
    doubtful = [
        pair
        for pair in list_loaded({state for state, _ in filters})
        if pair in filters and is_contradicted(pair[0].dict, pair[1])
    ]
    outdated.refresh_columns(list_members(filters) & outdated.columns | list_members(doubtful))
    stored = {(state, link): list_related(state.dict, link) for state, link in filters if link.key in state.dict}
    for (state, link), members in _apply_moves(session, stored).items():
        if members != [instance_state(entity) for entity in stored[state, link]]:
            entities = [member.obj() for member in members]
            set_committed_value(state.obj(), link.key, entities if link.uselist else next(iter(entities), None))


def _update_changed_collections(session: Session, outdated: OutdatedObjects, states: set[_State]) -> None:
    """Apply the pending changes of collections to their current members, instead of to those that were loaded."""
    changes = {
        (state, change.relationship): change
        for state in states
        for change in RelationshipChange.find_all(state)
        if change.relationship.uselist and change.is_loaded and not _is_left_to_session(state, change.relationship)
    }
    stored = outdated.read_stored_members(dict.fromkeys(changes, WHOLE))
    found = {instance_state(entity) for entities in stored.values() for entity in entities}
    outdated.refresh_columns(found & outdated.columns)
    if events_of(session).do_orm_execute:
        # A listener's filter, such as one for soft deletion, may have hidden members from the query above. Keep those
        # that the collection already had, so that the deletion still reaches them.
        for pair, entities in stored.items():
            entities.extend(member.obj() for member in changes[pair].unchanged)
    for (state, link), members in _apply_moves(session, stored).items():
        change = changes[state, link]
        changed = {*change.added, *change.deleted}
        kept = [member for member in members if member not in changed]
        if set(kept) != set(change.unchanged):
            retire(state.dict[link.key])
            change.replace([*kept, *change.deleted], [*kept, *change.added], is_loaded=True)


def _apply_moves(session: Session, stored: Mapping[Loaded, list[Any]]) -> dict[Loaded, list[_State]]:
    """Return the members that relationships have once the pending moves are flushed."""
    members = {pair: [instance_state(entity) for entity in entities] for pair, entities in stored.items()}
    for link in {link for _, link in stored if link.direction is ONETOMANY}:
        parents = [parent for parent, own_link in stored if own_link is link]
        for parent, child in _find_arrivals(session, link, parents):
            if not child.pending or not link.cascade.delete:
                members[parent, link].append(child)
            elif not _is_leaving(child, parent, link):
                # The caller has added a new child with the key of a parent that is being deleted. The cascade would
                # skip it, because it has no row yet, so keep the flush from inserting it.
                session.expunge(child.obj())
        for parent in parents:
            members[parent, link] = [child for child in members[parent, link] if not _is_leaving(child, parent, link)]
    return {pair: list(dict.fromkeys(states)) for pair, states in members.items()}


def _find_arrivals(
    session: Session, link: RelationshipProperty[Any], parents: list[_State]
) -> Iterator[tuple[_State, _State]]:
    """Yield each of these parents with the children that have been assigned its key."""
    links = find_links(link)
    columns: set[object] = {part for part in visitors.iterate(link.primaryjoin) if isinstance(part, ColumnClause)}
    # If the join has a further condition, such as `Disk.is_active`, the foreign key alone does not tell whether a child
    # belongs to the relationship.
    if not links or len(columns) != 2 * len(links):
        return
    _, own_name, name = links[0]
    groups = defaultdict[str, list[_State]](list)
    for parent in parents:
        if parent.dict.get(own_name) is not None:
            groups[str(parent.dict[own_name])].append(parent)  # A UUID may have been assigned as a string.
    for child in [*get_modified(session), *get_new(session)]:
        for parent in groups.get(str(child.dict.get(name)), ()):
            is_moved = any(name in originals_of(child) for _, _, name in links) and child.mapper.isa(link.mapper)
            is_known = all(own_name in parent.dict and name in child.dict for _, own_name, name in links)
            if is_moved and is_known and is_joined(parent.dict, child.dict, links):
                yield parent, child


def _is_leaving(child: _State, parent: _State, link: RelationshipProperty[Any]) -> bool:
    """Return whether a pending change gives a child another parent, by its foreign key or by any relationship."""
    links = find_links(link)
    new_parent = parents_of(child).get(id(link))
    if new_parent and new_parent is not parent and link.key in originals_of(new_parent):
        return True
    foreign_keys = {column for column, _, _ in links}
    for change in RelationshipChange.find_all(child):
        backref = change.relationship
        if backref.direction is MANYTOONE and not foreign_keys.isdisjoint(backref.local_columns):
            return change.current != [parent]
    return not is_joined(parent.dict, child.dict, links)


def _is_left_to_session(state: _State, link: RelationshipProperty[Any]) -> bool:
    # With `passive_deletes`, the server's ON DELETE action handles the children that are not loaded. It sees the
    # current rows, so the relationship only has to be unloaded.
    return bool(link.passive_deletes) or not _can_load_together(state, link)


def _can_load_together(state: _State, link: RelationshipProperty[Any]) -> bool:
    """Return False if only a lazy load works, as for a `UUID` object in a text key, or for `text()` in the join."""
    model = model_of(state.class_)
    if any(isinstance(part, TextClause) for part in visitors.iterate(link.primaryjoin)):
        return False
    try:
        model.key(state.identity or ())
    except InvalidInputError:
        return False
    return len(model.keys) == 1 or model.checked_columns.issuperset(model.keys)


def _add_hidden_members(outdated: OutdatedObjects, former: dict[Loaded, list[Any]]) -> None:
    """Keep the former children that a filter of the Session now hides, such as soft-deleted ones, if they are left."""
    hidden = {
        pair: {instance_state(member) for member in members} - list_members([pair])
        for pair, members in former.items()
        if pair[1].uselist
    }
    all_hidden = {member for group in hidden.values() for member in group}
    gone = {instance_state(entity) for entity in outdated.refresh_columns(all_hidden)}
    for (state, link), members in hidden.items():
        if remaining := [member.obj() for member in members - gone if member.persistent]:
            set_committed_value(state.obj(), link.key, [*list_related(state.dict, link), *remaining])
