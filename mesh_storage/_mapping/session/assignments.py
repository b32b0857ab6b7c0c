"""Show the changes of an outside object to the validators and `set` listeners of its stored row.

The constructor of `Order(id=1, status="draft")` has run them, but on an empty object without a Session. A rule such as
"a shipped order is final" needs the stored status. As in `Session.merge`, they therefore run for the stored row too.
Their results are ignored, because the values are converted already, and a password must not be hashed twice.

If the object was read from its row, they have already seen the stored value, and a listener that keeps a total must
not count the change twice. They then run again only if another transaction has changed that value.
"""

from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from sqlalchemy.orm import NO_VALUE, Session
from sqlalchemy.orm.attributes import instance_state, set_committed_value

from mesh_storage._adapters.sqlalchemy import attach_alone, expunge_alone, originals_of
from mesh_storage._adapters.sqlalchemy.flush import get_new
from mesh_storage._adapters.sqlalchemy.mutable import wrap_values
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange, State, fire_set
from mesh_storage._mapping.column_values import find_differences, preparer_of
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.mutation_tracking import copy_unchecked, is_own


class Assignments(NamedTuple):
    """The caller's assignments to an object outside the session."""

    row: Mapping[str, Any]
    """The stored values of all assigned columns."""
    unchecked: list[str]
    """The columns whose listeners have not seen the stored value, in the order of their assignment."""


def list_assignments(found: Iterable[tuple[Any, Mapping[str, Any]]]) -> dict[State, Assignments]:
    """Describe those of these objects whose listeners have to run for their rows."""
    assignments: dict[State, Assignments] = {}
    for entity, row in found:
        state = instance_state(entity)
        model = model_of(state.class_)
        if state.persistent or not model.has_set_listeners():
            continue
        read = {name: value for name, value in originals_of(state).items() if name in row and name in state.dict}
        changed = find_differences(model, {name: state.dict[name] for name in read}, row)
        unchecked = [
            name
            for name in changed
            if name in preparer_of(model).columns.writable and _has_missed_row(state, name, read[name], row)
        ]
        if unchecked:
            assignments[state] = Assignments({name: row[name] for name in read}, unchecked)
    return assignments


def _has_missed_row(state: State, name: str, read: Any, row: Mapping[str, Any]) -> bool:
    if not state.has_identity:
        return True
    # The history lacks the former value if the attribute was assigned without being loaded, or if `flag_modified` has
    # marked a change in place. The latter is not an assignment, and leaves the attribute its own value.
    if read is NO_VALUE:
        return not is_own(state, name)
    return bool(find_differences(model_of(state.class_), {name: read}, row))


def repeat_assignments(
    session: Session, representatives: Mapping[State, State], assignments: Mapping[State, Assignments]
) -> None:
    """Fire the `set` events of each outside object on its representative, which joins the session for that."""
    with discarding_on_error(session, [representatives[state] for state in assignments]):
        for state, assigned in assignments.items():
            target = representatives[state]
            if target.detached:
                attach_alone(session, target)
            # A listener may append an audit entry to a collection for each assignment. It has already done so for the
            # outside object, so the second entry that the events below produce has to be discarded.
            extended = [
                RelationshipChange(target, change.relationship)
                for change in RelationshipChange.find_all(state)
                if change.relationship.uselist and any(member.key is None for member in change.added)
            ]
            _fire_events(state, target, assigned)
            for before in extended:
                _discard_additions(session, before)


def _fire_events(source: State, target: State, assigned: Assignments) -> None:
    """Let `target` show the row, assign the values of `source` one by one, and then put its own back.

    A column that only a listener assigns, such as the time of the last change, keeps that value.
    """
    documents = model_of(source.class_).documents

    def copy_documents(values: Mapping[str, Any]) -> dict[str, Any]:
        # A validator may change the dict that it gets in place. Its result is ignored here, so it must not get the
        # caller's dict or that of the row.
        return {name: copy_unchecked(value) if name in documents else value for name, value in values.items()}

    values = copy_documents({name: source.dict[name] for name in assigned.unchecked})
    shown = {name: target.dict[name] for name in assigned.row if name in target.dict}
    target.dict.update(copy_documents({name: assigned.row[name] for name in shown}))
    try:
        for name, value in values.items():
            fire_set(target, name, value)
            target.dict[name] = value
    finally:
        target.dict.update(shown)
        wrap_values(target)


def _discard_additions(session: Session, before: RelationshipChange) -> None:
    after = RelationshipChange(before.state, before.relationship)
    repeated = [member for member in after.added if member.key is None and member not in before.added]
    if repeated:
        current = [member for member in after.current if member not in repeated]
        after.replace(after.original, current, is_loaded=after.is_loaded)
    for member in repeated:
        expunge_alone(session, member.obj())


@contextmanager
def discarding_on_error(session: Session, states: Collection[State]) -> Generator[None]:
    """Undo the block's assignments to these objects if it raises, and expunge the objects that it has added.

    If a validator rejects the second value, and the caller continues, neither the first value nor its audit row may
    be committed.
    """
    pending = set(get_new(session))
    edited = {state: set(originals_of(state)) for state in states if state.persistent}
    try:
        yield
    except Exception:
        for state in set(get_new(session)) - pending:
            expunge_alone(session, state.obj())
        for state, earlier in edited.items():
            for name in originals_of(state).keys() - earlier:
                former = originals_of(state)[name]
                if former is NO_VALUE or name not in model_of(state.class_).columns:
                    session.expire(state.obj(), [name])
                else:
                    set_committed_value(state.obj(), name, former)
            wrap_values(state)
        raise
