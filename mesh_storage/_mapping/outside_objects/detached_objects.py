"""Refuse a commit that would silently leave out the edit of an object that has left the unit of work.

After `uow.nodes.update(node)` with an object from outside, or after `uow.session.close()`, no flush stores
`node.port = 1`. The caller may expect that it does, so the commit raises unless another write has stored the edit.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy.object_state import Snapshot, list_edited
from mesh_storage._mapping.mutation_tracking import changed_since_read, fingerprint_unchecked, get_documents
from mesh_storage._mapping.outside_objects.snapshots import Scopes
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.inspection import public_name

type _State = InstanceState[Any]

ARGUMENT = (
    "after the object was passed to a write, which has copied it; change the object that put() or update() returns, "
    "or pass this one to update() again"
)
REJECTED = "after a write had rejected the object, or a rollback had detached it; pass it to update()"
CLOSED = "after closing the session had detached the object; read it again, or pass it to update()"

WAS_WATCHED = "mesh_storage.watched"
"""A key in `InstanceState.info`, by which a listener can tell a new object from one that it may have to report."""

_MIN_SWEEP_THRESHOLD = 1000
_watchers = WeakKeyDictionary[_State, "tuple[ref[DetachedObjects], str]"]()
"""Maps each watched object to its watcher, and to the explanation for the error."""


def find_watcher(state: _State) -> DetachedObjects | None:
    """Return the watcher of the unit of work that has to refuse this object's edits, if there still is one."""
    reference, _ = _watchers.get(state, (None, ""))
    return None if reference is None else reference()


class DetachedObjects:
    """The objects outside the Session whose further edits one unit of work has to refuse."""

    def __init__(self, scopes: Scopes) -> None:
        self._scopes = scopes
        self._is_open = True
        self._edited: dict[_State, Any] = {}
        self._with_documents: dict[_State, Any] = {}
        """The objects with JSON values or arrays. No event reports their changes, so they must stay alive."""
        self._sweep_threshold = _MIN_SWEEP_THRESHOLD
        self._earlier_changes = WeakKeyDictionary[_State, dict[str, bytes]]()
        """The fingerprints of values that had been changed in place before their objects were watched."""
        self._rejoin = WeakKeyDictionary[_State, Callable[[_State], None]]()
        self.written = WeakSet[_State]()
        """The objects that show their rows as a write of this unit of work has left them."""

    def __contains__(self, state: _State) -> bool:
        return find_watcher(state) is self

    def watch(self, state: _State, explanation: str, *, is_written: bool = False) -> None:
        """Refuse the edits that follow. The caller has asked for a write of the earlier ones, or has discarded them."""
        _watchers[state] = ref(self), explanation
        state.info[WAS_WATCHED] = True
        self._rejoin.pop(state, None)
        # If the caller edits a watched object and passes it to `update` again, the commit need not refuse that edit. If
        # the write is in a savepoint that then fails, however, the edit is unstored again.
        if (entity := self._edited.pop(state, None)) is not None:
            self._scopes.on_savepoint_rollback(partial(self._edited.update, {state: entity}))
        if is_written and state not in self.written:
            self.written.add(state)
            self._scopes.on_rollback(partial(_discard, self.written, [ref(state)]))
        if get_documents(state):
            self.accept_documents([state])
            self._keep_alive([state])

    def watch_arguments(self, states: Sequence[_State]) -> None:
        """Like `watch`, for many objects that a `put` has just stored for the first time."""
        _watchers.update(dict.fromkeys(states, (ref(self), ARGUMENT)))
        for state in states:
            state.info[WAS_WATCHED] = True
        self.written.update(states)
        self._scopes.on_rollback(partial(_discard, self.written, [ref(state) for state in states]))
        self._keep_alive(state for state in states if get_documents(state))

    def _keep_alive(self, states: Iterable[_State]) -> None:
        self._with_documents.update((state, state.obj()) for state in states)
        if len(self._with_documents) > self._sweep_threshold:
            self._sweep()

    def rejoin_on_edit(self, state: _State, rejoin: Callable[[_State], None]) -> None:
        """Try to attach an object again when the caller corrects it."""
        self._rejoin[state] = rejoin

    def forget(self, state: _State) -> None:
        """Stop watching an object, because it has joined the session."""
        if state in self:
            del _watchers[state]
            self._edited.pop(state, None)
            self._with_documents.pop(state, None)

    def accept_documents(self, states: Iterable[_State] | None = None) -> None:
        """Ignore the in-place changes that these objects, or all, have now. A rollback cannot undo them."""
        if states is None:
            states = list(self._with_documents)
        for state in states:
            self._earlier_changes[state] = _fingerprint_changes(state)

    def record_edit(self, state: _State, column: str | None, value: Any) -> Snapshot | None:
        """Record an edit that is about to happen, for `check`. Return the snapshot that this has taken, if any."""
        if not self._is_open:
            return None
        # The caller is correcting an object that a write has rejected. If it can rejoin the session, a flush stores the
        # edit.
        if (rejoin := self._rejoin.pop(state, None)) is not None:
            rejoin(state)
            if state not in self:
                return None
        snapshot = self._scopes.snapshot_before_edit(state, column, value)
        self._scopes.restore_on_rollback(state)  # A rollback discards the edit.
        if state not in self._edited:
            self._edited[state] = state.obj()
            self._scopes.on_rollback(partial(self._edited.pop, state, None))
        return snapshot

    def check(self) -> None:
        """Raise `InvalidInputError` if an object has an edit that no write has stored."""
        edits = [(state, name) for state in self._edited for name in list_edited(state)]
        edits += [(state, name) for state in self._with_documents for name in self._list_changed_in_place(state)]
        for state, name in edits:
            if state.session_id is None:  # Otherwise, the Session that it has joined since will store the edit.
                field = f"{state.class_.__name__}.{public_name(name)}"
                _, explanation = _watchers.get(state, (None, ARGUMENT))
                raise InvalidInputError(f"{field} was changed {explanation}", field=field)
        self._edited.clear()

    def close(self) -> None:
        """Ignore all further edits, because the block has ended."""
        self._is_open = False
        self._rejoin.clear()
        self._edited.clear()
        self._with_documents.clear()

    def _list_changed_in_place(self, state: _State) -> list[str]:
        earlier = self._earlier_changes.get(state, {})
        return [name for name, form in _fingerprint_changes(state).items() if form != earlier.get(name)]

    def _sweep(self) -> None:
        """Release the unchanged objects that the caller has dropped, so that a long loop uses constant memory."""
        changed = [entity for state, entity in self._with_documents.items() if self._list_changed_in_place(state)]
        states = list(self._with_documents)
        self._with_documents.clear()
        alive = [*changed, *(entity for state in states if (entity := state.obj()) is not None)]
        self._with_documents.update((instance_state(entity), entity) for entity in alive)
        self._sweep_threshold = max(_MIN_SWEEP_THRESHOLD, 2 * len(self._with_documents))


def _fingerprint_changes(state: _State) -> dict[str, bytes]:
    return {name: fingerprint_unchecked(state.dict[name]) for name in changed_since_read(state)}


def _discard(states: WeakSet[_State], references: list[ref[_State]]) -> None:
    for reference in references:
        if (state := reference()) is not None:
            states.discard(state)
