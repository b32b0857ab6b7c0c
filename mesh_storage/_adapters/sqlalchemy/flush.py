"""The parts of SQLAlchemy's flush that the precompiled writes read or repeat.

tests/mapping/test_write_equivalence.py compares those writes with the flush, and fails if one of these parts changes.
"""

# pyright: reportPrivateUsage=false

from collections.abc import Callable, Collection, Iterable
from operator import attrgetter
from typing import Any

from sqlalchemy.orm import MANYTOONE, InstanceState, Mapper, PassiveFlag, RelationshipProperty, Session
from sqlalchemy.orm.attributes import get_history

type _State = InstanceState[Any]

get_new: Callable[[Session], Collection[_State]] = attrgetter("_new")
"""Return the live collection of the pending objects, in the order in which they were added."""
get_deleted: Callable[[Session], Collection[_State]] = attrgetter("_deleted")
get_modified: Callable[[Session], set[_State]] = attrgetter("identity_map._modified")
"""Return the live set of the persistent objects that have been edited, including those that are being deleted."""
get_flush_order: Callable[[Mapper[Any]], str] = attrgetter("_sort_key")
"""Return the text by which a flush sorts models that do not depend on each other."""


def list_changes(session: Session) -> tuple[list[Any], list[Any], list[Any]]:
    """Return the new, dirty and deleted objects. The public properties build a set for each."""
    deleted = session._deleted
    dirty = [state.obj() for state in session.identity_map._modified if state not in deleted]
    return list(session._new.values()), dirty, list(deleted.values())


def list_written(session: Session) -> list[_State]:
    """Return the objects that the flushes of the current transaction have inserted or updated."""
    transaction = session._autobegin_t()
    return [*transaction._new, *transaction._dirty]


def list_incoming(mapper: Mapper[Any]) -> list[RelationshipProperty[Any]]:
    """Return the many-to-one relationships of any model that a flush follows when it writes this one."""
    processors: list[Any] = mapper._dependency_processors
    return [processor.prop for processor in processors]


def list_dataclass_defaults(mapper: Mapper[Any]) -> dict[Any, Any]:
    """Return the defaults of a dataclass's fields, which its constructor leaves to the flush."""
    return {column: value for _, column, value in mapper._insert_orm_defaults[mapper.local_table]}


def mark_flushed(session: Session, *, new: Iterable[_State], edited: list[_State], deleted: list[_State]) -> None:
    """Reset the histories of written objects, and let a rollback restore them."""
    session._autobegin_t()
    if deleted:
        for state in deleted:
            _load_known_parents(state)
        session._remove_newly_deleted(deleted)
    if edited:  # `_register_persistent` would also look for changed primary keys, which takes twice as long.
        InstanceState._commit_all_states([(state, state.dict) for state in edited], session.identity_map)
        session._register_altered(edited)
    if inserted := set(new):
        session._register_persistent(inserted)


def mark_inserted(session: Session, states: Iterable[_State]) -> None:
    """Let the session's rollback expunge these objects instead of expiring them."""
    session._autobegin_t()._new.update(dict.fromkeys(states, True))


def _load_known_parents(state: _State) -> None:
    """Give a deleted object those of its parents that the session has, as a flush does."""
    for link in state.manager.mapper.relationships:
        if link.direction is MANYTOONE and not (link.viewonly or link.passive_deletes or link.key in state.dict):
            get_history(state.obj(), link.key, PassiveFlag.PASSIVE_NO_FETCH | PassiveFlag.NO_RAISE)


def abort_flush(session: Session) -> None:
    """Roll back the innermost savepoint or the transaction, as a failed flush does. Call this in an `except` block."""
    session._autobegin_t()._begin().rollback(_capture_exception=True)
