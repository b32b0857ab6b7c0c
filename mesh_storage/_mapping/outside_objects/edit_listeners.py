"""The attribute listeners that report the edits of objects outside a Session, or refuse them."""

from functools import partial
from typing import Any
from weakref import WeakSet

from sqlalchemy import event
from sqlalchemy.orm import InstanceState, Mapper, RelationshipProperty

from mesh_storage._adapters.sqlalchemy import STATE, listen_safely, parents_of
from mesh_storage._adapters.sqlalchemy.object_state import RelationshipChange, Snapshot
from mesh_storage._mapping.outside_objects.deep_copies import record_removal
from mesh_storage._mapping.outside_objects.detached_objects import WAS_WATCHED, find_watcher
from mesh_storage._mapping.outside_objects.snapshots import COPIED_VALUES
from mesh_storage._util.callers import EDITING
from mesh_storage.models.labels import TrackedLabels
from mesh_storage.models.runtime import RUNTIME_MODELS
from mesh_storage.models.shared_objects import check_not_shared

type _State = InstanceState[Any]

_watched = WeakSet[Mapper[Any]]()


def watch_edits(mapper: Mapper[Any]) -> None:
    """Listen for the edits of a model and of the models that it refers to."""
    if mapper in _watched or issubclass(mapper.class_, RUNTIME_MODELS):
        return
    _watched.add(mapper)
    manager = mapper.class_manager
    event.listen(mapper, "init", _report_construction, raw=True)
    if hasattr(mapper.class_, "model_copy"):
        event.listen(mapper, "pickle", _attach_copied_values, raw=True)
    for name in manager.keys() & mapper.column_attrs.keys():
        listen_safely(manager[name], "set", partial(_before_assignment, name), raw=True)
        listen_safely(manager[name], "remove", _before_deletion, raw=True)
    for link in mapper.relationships:
        if link.key in manager:
            _watch_relationship(manager[link.key], link)
    for other in (*mapper.self_and_descendants, *(link.mapper for link in mapper.relationships if not link.viewonly)):
        watch_edits(other)


def _watch_relationship(attribute: Any, link: RelationshipProperty[Any]) -> None:
    if link.uselist:
        listen_safely(attribute, "append", partial(_before_member_change, link.key, "append"), raw=True)
        listen_safely(attribute, "remove", partial(_before_member_change, link.key, "remove"), raw=True)
        listen_safely(attribute, "bulk_replace", _before_replacement, raw=True)
    else:
        listen_safely(attribute, "set", _before_link, raw=True)
    if link.cascade.delete_orphan:
        removal = "remove" if link.uselist else "set"
        listen_safely(attribute, removal, partial(_forget_orphan_on_restore, link), raw=True)


def _report_construction(state: _State, *_: object) -> None:
    """Tell the running attempt that it has constructed this object, which a retry therefore need not restore."""
    if (objects := EDITING.get()) is not None and objects.is_attempt:
        objects.mark_constructed(state)


def _attach_copied_values(state: _State, copied_state: dict[str, Any]) -> None:
    """Give a deep copy the values that it starts with, because `model_copy(update=...)` leaves no history."""
    info = copied_state.get("info", {})
    if state.key is not None and info.get(COPIED_VALUES) is None:
        values = {name: value for name, value in state.dict.items() if name in state.mapper.columns}
        copied_state["info"] = {**info, COPIED_VALUES: values}


def _before_edit(state: _State, column: str | None = None, value: Any = None) -> Snapshot | None:
    """Report an edit, and return the snapshot that this has taken of the object, if any."""
    # A Session tracks the edits of its own objects. If the object has been freed, as when the caller has kept only its
    # collection, SQLAlchemy raises an error for the edit itself.
    if state.session_id is not None or state.obj() is None:
        return None
    check_not_shared(state)
    snapshot: Snapshot | None = None
    # Two units of work may care: one that has to refuse the edit, and the open one, whose retry has to undo it.
    if (watcher := find_watcher(state)) is not None:
        snapshot = watcher.record_edit(state, column, value)
    if (objects := EDITING.get()) is not None:
        snapshot = objects.snapshot_before_edit(state, column, value) or snapshot
    return snapshot


def _before_assignment(name: str, state: _State, value: Any, former: Any, *_: object) -> None:
    if former.__class__ is TrackedLabels and former is not value:
        # After `old = node.labels` and `node.labels = new`, the caller may still change `old`, for example to find the
        # removed labels. That must no longer count as an edit of the node.
        former.node = None
    if state.session_id is not None:
        return
    # Constructors make most assignments. Their objects are neither stored nor watched, and only a retry restores them.
    if state.key is None and WAS_WATCHED not in state.__dict__.get("info", ()):
        if (objects := EDITING.get()) is not None and objects.is_attempt:
            objects.snapshot_before_edit(state, name, value)
    else:
        _before_edit(state, name, value)


def _before_deletion(state: _State, *_: object) -> None:
    _before_edit(state)


def _before_link(state: _State, related: Any, *_: object) -> None:
    _check_related(related)
    _before_edit(state)


def _before_replacement(state: _State, members: list[Any], *_: object) -> None:
    for member in members:
        _check_related(member)
    _before_edit(state)


def _before_member_change(name: str, change: str, state: _State, member: Any, *_: object) -> None:
    _check_related(member)
    if change == "remove":
        record_removal(state, name, member)
    if (snapshot := _before_edit(state)) is not None:
        snapshot.revert(name, member, is_removal=change == "remove")


def _check_related(related: Any) -> None:
    if (state := getattr(related, STATE, None)) is not None:
        check_not_shared(state)


def _forget_orphan_on_restore(
    link: RelationshipProperty[Any], state: _State, value: Any, previous: Any, *_: object
) -> None:
    """Keep a flush from deleting a child whose removal was undone. It is an orphan before any snapshot is taken."""
    removed = value if link.uselist else previous
    child: Any = getattr(removed, STATE, None)

    def forget() -> None:
        if state.obj() is not None and child not in RelationshipChange(state, link).deleted:
            parents_of(child).pop(id(link), None)

    if child is not None and state.session_id is None and (objects := EDITING.get()) is not None:
        objects.scopes.on_restore(forget)
