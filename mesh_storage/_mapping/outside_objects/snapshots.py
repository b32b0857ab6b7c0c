"""Return the objects that came from outside a transaction to their earlier state if it rolls back.

A Session would expire them, and so lose the edits that were made before the transaction began. Suppose that the caller
sets `node.port = 1` on a detached node, and passes it to `uow.nodes.update`. After a rollback, the node must have its
old version and that pending edit again, so that a second `update` stores it.

A *snapshot* is a copy of an object's values and pending changes. A *scope* holds the snapshots of a transaction, a
savepoint or a single call. An object with a snapshot is in one of two situations:

- It has *joined* if it was passed to a write, or added to the Session. Every rollback restores it.
- It has only been *edited*, as by `node.port += 1` in the block. Only a retry restores it, because the work will make
  that edit again. The *work* is the function that `run`, a consumer or a periodic task calls.

A snapshot shares its JSON values with the object, so it cannot undo `node.data["key"] = 1`. `mark_undone` marks such a
value instead, and a later write refuses it.
"""

from collections.abc import Callable, Container, Iterable, Sequence
from functools import cache, cached_property
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy.orm import NO_VALUE, InstanceState, Mapper
from sqlalchemy.orm.attributes import flag_modified, instance_state

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage._adapters.sqlalchemy.object_state import Snapshot, is_copy
from mesh_storage._mapping import mutation_tracking
from mesh_storage._mapping.outside_objects.deep_copies import check_removals
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.base import OMITTED, STORED_DOCUMENTS, set_generated
from mesh_storage.models.inspection import LABELS
from mesh_storage.models.labels import TrackedLabels
from mesh_storage.models.shared_objects import check_not_shared

type _State = InstanceState[Any]
# In `InstanceState.info`, the key `(_UNDONE, name)` holds a JSON value with a change that was rolled back.
_UNDONE = "mesh_storage.undone"
_RESTORED_INFO = (OMITTED, STORED_DOCUMENTS)
COPIED_VALUES = "mesh_storage.copied"
"""The key in `InstanceState.info` for the column values that a pydantic object had when it was copied.

It holds None once those values have been compared.
"""


class Scope:
    """The changes that the rollback of a transaction, a savepoint or a rejected call has to undo."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], object]] = []

    @cached_property  # The runtime repositories need only the callbacks.
    def snapshots(self) -> WeakKeyDictionary[_State, Snapshot]:
        return WeakKeyDictionary()


class Scopes:
    """The open scopes of a transaction, outermost first."""

    unstored: Container[_State] = ()
    """The objects whose insertion the last rollback has undone. One that was read elsewhere has a key, but no row."""

    def __init__(self, is_in_work: Callable[[], bool] | None) -> None:
        """For work that may be retried, `is_in_work` tells whether its own thread or task is running."""
        self._open = [Scope()]
        self._is_in_work = is_in_work
        self.changed_in_place: list[object] = []
        """The JSON values of outside objects that had been changed before those objects were written."""

    @cached_property
    def kept_assignments(self) -> dict[tuple[_State, str], Any]:
        """The values that other threads or tasks have assigned to restored objects, which keep them."""
        return {}

    @cached_property
    def _orphan_repairs(self) -> list[Callable[[], object]]:
        """The callbacks of `on_restore`, which `undo_edits` calls again."""
        return []

    @property
    def has_savepoint(self) -> bool:
        return len(self._open) > 1

    @property
    def has_snapshots(self) -> bool:
        # Reading `scope.snapshots` would create the mapping.
        return any(vars(scope).get("snapshots") for scope in self._open)

    def on_rollback(self, callback: Callable[[], object]) -> None:
        self._open[-1].callbacks.append(callback)

    def on_savepoint_rollback(self, callback: Callable[[], object]) -> None:
        if self.has_savepoint:
            self.on_rollback(callback)

    def on_restore(self, callback: Callable[[], object]) -> None:
        """Call a function after a rollback, and again after `undo_edits`."""
        self.on_rollback(callback)
        if self._is_in_work is not None:
            self._orphan_repairs.append(callback)

    def snapshot_before_edit(self, state: _State, column: str | None = None, value: Any = None) -> Snapshot | None:
        """Take and return a snapshot of an object outside the session, unless the innermost scope has one.

        `column` and `value` describe the edit if it is the assignment of a column.
        """
        # If a savepoint edits a new object, adds it and fails, the object keeps that edit. A retry has to undo it, so
        # the snapshot of a new object belongs to the outermost scope.
        scope = self._open[-1] if state.key else self._open[0]
        snapshots = scope.snapshots
        is_first = state not in snapshots
        snapshot = snapshots.setdefault(state, _take_snapshot(state)) if is_first else snapshots[state]
        if self._is_in_work is None or self._is_in_work():
            snapshot.is_edited_by_work = True
        elif column is not None:
            # Another thread or task has assigned the column. A retry will not repeat that, so restoring must keep it.
            snapshot.assigned_by_others = {**snapshot.assigned_by_others, column: value}
        return snapshot if is_first else None

    def restore_on_rollback(self, state: _State, *, is_inserted: bool = False) -> None:
        """Mark an object as joined, so that a rollback restores it. If `is_inserted`, it will be a new object again."""
        snapshots = self._open[-1].snapshots
        snapshot = snapshots.get(state)
        if snapshot is None:
            snapshot = snapshots[state] = _take_snapshot(state)
        snapshot.has_joined = True
        snapshot.is_inserted |= is_inserted
        if snapshot.assigned_by_others and self._is_in_work is not None and not self._is_in_work():
            # Another thread or task has edited this object, and is now writing it through the unit of work. It
            # therefore runs a part of the work, which a retry repeats, so restoring must not keep its assignments.
            snapshot.assigned_by_others = {}

    def restore_all_on_rollback(self, states: Sequence[_State], *, are_inserted: bool) -> list[Snapshot]:
        """Like `restore_on_rollback` for many objects, and return their snapshots."""
        snapshots = self._open[-1].snapshots
        # Usually, a batch has only objects that were just constructed. It then needs no call for each of them.
        if self._is_in_work is not None or (snapshots and any(state in snapshots for state in states)):
            for state in states:
                self.restore_on_rollback(state, is_inserted=are_inserted)
            return [snapshots[state] for state in states]
        taken = [_take_snapshot(state) for state in states]
        for snapshot in taken:
            snapshot.has_joined = True
            snapshot.is_inserted = are_inserted
        snapshots.update(dict(zip(states, taken, strict=True)))
        return taken

    def make_new_on_rollback(self, copies: Iterable[tuple[_State, Snapshot]]) -> None:
        """Let a rollback make these objects new again, each with the snapshot of the argument that it copies."""
        self._open[-1].snapshots.update({state: snapshot.copy_as_inserted() for state, snapshot in copies})

    def admit(self, state: _State) -> None:
        """Prepare an outside object for a write: flag its in-place changes, and let a rollback restore it.

        Raises:
            InvalidInputError: The object belongs to a mirror or another Session, has a change that was rolled back, or
                is a deep copy that has lost a member of a collection.
        """
        check_not_shared(state)
        check_removals(state)
        if state.session_id is not None and state.session is not None:
            raise InvalidInputError(
                f"this {state.class_.__name__} belongs to another Session, unit of work or concurrent call; write it "
                "there, or refer to it by its key",
                field="entities",
            )
        if is_copy(state) and COPIED_VALUES not in state.info:
            _flag_fields_of_copy(state)
        for name in _list_mutated(state):
            has_joined = any(scope.snapshots[state].has_joined for scope in self._open if state in scope.snapshots)
            check_not_undone(state, name)
            flag_modified(state.obj(), name)
            if not has_joined:  # The work may have made this change, and a retry would then make it twice.
                self.changed_in_place.append(state.dict[name])
        self.restore_on_rollback(state)

    def forget(self, states: Iterable[_State]) -> None:
        """Leave these objects to the Session's rollback, as if it had read them. Inserted ones are still restored."""
        snapshots = self._open[-1].snapshots
        for state in states:
            if state in snapshots and not snapshots[state].is_inserted:
                del snapshots[state]

    def enter(self) -> Scope:
        """Open and return a scope for a savepoint or a call. Leave it with `keep` or `undo`."""
        self._open.append(Scope())
        return self._open[-1]

    def keep(self, scope: Scope) -> None:
        """Leave a scope and those inside it, whose work now depends on the enclosing scope."""
        while scope in self._open[1:]:
            inner = self._open.pop()
            self._open[-1].callbacks += inner.callbacks
            self._take_over(vars(inner).get("snapshots", {}).items())

    def _take_over(self, snapshots: Iterable[tuple[_State, Snapshot]]) -> None:
        """Add snapshots to the innermost scope. If it has one for the same object, that one is older, and stays."""
        for state, snapshot in snapshots:
            earlier = self._open[-1].snapshots.setdefault(state, snapshot)
            earlier.has_joined |= snapshot.has_joined
            earlier.is_inserted |= snapshot.is_inserted
            earlier.is_edited_by_work |= snapshot.is_edited_by_work
            if snapshot.assigned_by_others:
                earlier.assigned_by_others = {**earlier.assigned_by_others, **snapshot.assigned_by_others}

    def undo(self, scope: Scope | None = None) -> list[Any]:
        """Undo and leave a scope, by default the transaction's, and return the restored objects.

        Call this after the session has rolled back. An object that has only been edited keeps its edits.
        """
        scope = scope or self._open[0]
        if scope not in self._open:  # A commit or the rollback of an enclosing scope has already closed it.
            return []
        inner = self._open[self._open.index(scope) + 1 :]
        if inner:
            self.keep(inner[0])
        if len(self._open) > 1:
            del self._open[-1]
        else:  # The block may continue with another transaction, which needs its own scope.
            self._open[0] = Scope()

        snapshots = list(scope.snapshots.items())
        if self._is_in_work is not None:  # Before a retry, `undo_edits` restores the objects that were only edited.
            self._take_over((state, snapshot) for state, snapshot in snapshots if not snapshot.has_joined)
        joined = [(state, snapshot) for state, snapshot in snapshots if snapshot.has_joined]
        restored = self._restore(joined)
        for entity in restored:
            state = instance_state(entity)
            # Taking a snapshot flags the in-place changes so far, so they have a history again by now. A change without
            # one was made in the work that was just undone, and no later write may store it.
            for name in set(_list_mutated(state)) - originals_of(state).keys():
                mark_undone(state, name)
        for callback in reversed(scope.callbacks):
            callback()
        self.unstored = WeakSet(state for state, snapshot in joined if snapshot.is_inserted)
        return restored

    def undo_savepoint(self, scope: Scope) -> list[Any]:
        """Like `undo`, but mark all in-place changes of the restored objects as undone.

        No event tells whether a value was changed before the savepoint or inside it, so neither change may be stored.
        """
        restored = self.undo(scope)
        for entity in restored:
            state = instance_state(entity)
            for name in _list_mutated(state):
                mark_undone(state, name)
        return restored

    def undo_edits(self) -> list[Any]:
        """After `undo`, also restore the objects that the work has only edited, so that a retry repeats no `+=`."""
        snapshots = list(self._open[0].snapshots.items())
        self._open = [Scope()]
        for state, snapshot in snapshots:
            self.kept_assignments.update(((state, name), value) for name, value in snapshot.assigned_by_others.items())
        # An object that has meanwhile joined a Session belongs to that Session.
        edited = [
            (state, snapshot) for state, snapshot in snapshots if snapshot.is_edited_by_work and not state.session_id
        ]
        restored = self._restore(edited)
        for repair in self._orphan_repairs:
            repair()
        return restored

    def list_assignments_by_others(self) -> dict[tuple[_State, str], Any]:
        """Return the values that other threads or tasks have assigned to the objects of this transaction."""
        return {
            (state, name): value
            for state, snapshot in self._open[0].snapshots.items()
            if snapshot.has_joined
            for name, value in snapshot.assigned_by_others.items()
        }

    def _restore(self, snapshots: list[tuple[_State, Snapshot]]) -> list[Any]:
        """Restore the objects that have not been freed, and return them."""
        alive = [(entity, state, snapshot) for state, snapshot in snapshots if (entity := state.obj()) is not None]
        for _, state, snapshot in alive:
            for name, value in snapshot.assigned_by_others.items():
                snapshot.keep_assignment(name, value)
                self.kept_assignments[state, name] = value
            _restore_columns(state, snapshot)
        for _, state, snapshot in alive:
            # A collection that is a dict or a set reads the columns of its members for their keys or hashes, so the
            # columns of all objects had to be restored first.
            snapshot.restore_members(state)
        return [entity for entity, _, _ in alive]

    def forget_all(self) -> None:
        """Forget what a rollback would undo, because the work is committed."""
        self._open = [Scope()]


def mark_undone(state: _State, name: str) -> None:
    """Make a later write refuse this JSON value, because it still has an in-place change that was rolled back."""
    state.info[_UNDONE, name] = state.dict[name]


def is_undone(state: _State, name: str) -> bool:
    """Return whether a JSON value may still have a change that was rolled back."""
    return state.info.get((_UNDONE, name), ...) is state.dict.get(name)


def check_not_undone(state: _State, name: str) -> None:
    if is_undone(state, name):
        field = f"{state.class_.__name__}.{name}"
        message = f"{field} was changed in place, which a rollback could not undo; read the object again"
        raise InvalidInputError(message, field=field)


def _list_mutated(state: _State) -> list[str]:
    """Return the JSON attributes that have changed since they were read, without a history that shows it."""
    changed = mutation_tracking.changed_since_read(state)
    return [name for name in changed if originals_of(state).get(name, NO_VALUE) in (NO_VALUE, state.dict[name])]


def _take_snapshot(state: _State) -> Snapshot:
    info: dict[Any, Any] | None = vars(state).get("info")
    # A stored object may have edits that SQLAlchemy has not seen. Give them a history first, so that they are still
    # pending after the snapshot is restored.
    if info and state.key is not None:
        if (copied := info.get(COPIED_VALUES)) is not None:
            info[COPIED_VALUES] = None
            _record_updates_of_copy(state, copied)
        for name in _list_mutated(state):
            flag_modified(state.obj(), name)
    snapshot = Snapshot(state)
    if info:
        snapshot.info = {key: info[key] for key in _RESTORED_INFO if key in info}
    # A rollback also undoes `node.labels["site"] = "ams"`, so the snapshot needs its own copy of the labels.
    if isinstance(labels := snapshot.values.get(LABELS), TrackedLabels):
        snapshot.values[LABELS] = dict(labels)
    return snapshot


def _record_updates_of_copy(state: _State, copied: dict[str, Any]) -> None:
    """Give a history to the values of `model_copy(update=...)`, which pydantic sets without an assignment."""
    for name in (state.dict.keys() & state.mapper.columns.keys()) - originals_of(state).keys():
        former = copied.get(name, NO_VALUE)
        if former is not state.dict[name] and former != state.dict[name]:
            flag_modified(state.obj(), name)
            originals_of(state)[name] = former


def _flag_fields_of_copy(state: _State) -> None:
    """Treat a pydantic object like a constructed one if it was copied before the library first saw its model."""
    state.info[COPIED_VALUES] = None
    columns: Any = state.mapper.columns
    for name in getattr(state.obj(), "model_fields_set", ()):
        if name in columns and name in state.dict and name not in originals_of(state) and not columns[name].primary_key:
            flag_modified(state.obj(), name)


def _restore_columns(state: _State, snapshot: Snapshot) -> None:
    if info := vars(state).get("info"):
        for key in _RESTORED_INFO:
            info.pop(key, None)
        info.update(snapshot.info)
    keys: dict[str, Any] = {}
    if snapshot.is_inserted:
        # The object keeps a key from a Python default, such as `uuid4`. If the commit's outcome was unknown, a retry
        # then fails on that key instead of storing a second row.
        names = _list_defaulted_keys(state.mapper) - state.expired_attributes
        keys = {name: state.dict.get(name) for name in names if snapshot.values.get(name) is None}
    snapshot.restore(state)
    for name, value in keys.items():
        if value is not None:
            set_generated(state, name, value)


@cache
def _list_defaulted_keys(mapper: Mapper[Any]) -> set[str]:
    """Return the primary key attributes whose default is a Python function."""
    columns = (column for column in mapper.primary_key if getattr(column.default, "is_callable", False))
    return {mapper.get_property_by_column(column).key for column in columns}
