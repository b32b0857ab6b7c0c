"""Make the cascade of a deletion follow the current rows, and not the children that were loaded earlier.

Suppose that a block loads `host.disks` and commits, and another transaction then moves one of the disks. Deleting the
host must spare that disk, and must reach the disks that have been added since.
"""

from typing import Any

from sqlalchemy import TextClause
from sqlalchemy.orm import MANYTOONE, InstanceState, RelationshipProperty, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import events_of, originals_of
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.related_objects import (
    Loaded,
    is_contradicted,
    list_joined,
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
    for (state, link), load_filter in [*filters.items()]:
        is_loaded = link.key in state.dict
        # With `passive_deletes`, the foreign key's action follows the current rows.
        is_left_to_session = link.passive_deletes or not _can_load_together(state, link)
        if is_left_to_session and is_loaded:
            session.expire(state.obj(), [link.key])
        if is_left_to_session or (load_filter is WHOLE and not is_loaded):
            del filters[state, link]
        elif link.lazy not in ("noload", None) or load_filter.members is None:
            filters[state, link] = WHOLE  # The filter of a read must not limit the deletion.
    former = {(state, link): list_related(state.dict, link) for state, link in filters}
    outdated.reload_relationships(filters)
    if events_of(session).do_orm_execute:
        _add_hidden_members(outdated, former)
    # A reload keeps the columns of the members that the session knows, whose foreign keys may name another parent.
    doubtful = [
        pair
        for pair in list_loaded({state for state, _ in filters})
        if pair in filters and is_contradicted(pair[0].dict, pair[1])
    ]
    outdated.refresh_columns(list_members(filters) & outdated.columns | list_members(doubtful))
    for state, link in doubtful:  # The database does not know of a move that is still pending.
        if link.uselist:
            set_committed_value(state.obj(), link.key, list_joined(state.dict, link))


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
        pair: {*map(instance_state, members)} - list_members([pair])
        for pair, members in former.items()
        if pair[1].uselist
    }
    gone = {*map(instance_state, outdated.refresh_columns({member for group in hidden.values() for member in group}))}
    for (state, link), members in hidden.items():
        if remaining := [member.obj() for member in members - gone if member.persistent]:
            set_committed_value(state.obj(), link.key, [*list_related(state.dict, link), *remaining])
