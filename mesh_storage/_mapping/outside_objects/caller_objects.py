"""The objects of a transaction that are outside its Session.

No flush sees these objects, so three parts look after them:

- `scopes` restores them after a rollback.
- `entries` makes the commit refuse an edit of a runtime entry that no `update` has stored.
- `detached` does the same for the arguments of `put` and `update`, and for objects that have left the Session.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any
from weakref import WeakSet, ref

from sqlalchemy.orm import InstanceState

from mesh_storage._adapters.sqlalchemy.object_state import Snapshot
from mesh_storage._mapping.outside_objects.detached_objects import DetachedObjects
from mesh_storage._mapping.outside_objects.entry_edits import JSON_ATTRIBUTES, EntryEdits
from mesh_storage._mapping.outside_objects.snapshots import Scopes
from mesh_storage._mapping.row_loader import Loader
from mesh_storage._postgres.statement import Row
from mesh_storage.models.base import READER
from mesh_storage.models.runtime import RUNTIME_MODELS

type _State = InstanceState[Any]


class CallerObjects:
    """The runtime entries that a transaction has returned, and the objects that its caller has passed to it.

    Most transactions are direct calls that have none, so each part is created when it is first needed.
    """

    # These defaults are class attributes, because every call creates an instance.
    is_callers = False
    """Whether the application opened the transaction, which may be read-only."""
    is_attempt = False
    """Whether the application's work may be called again if the transaction fails."""
    entries: EntryEdits | None = None
    detached: DetachedObjects | None = None
    _may_write = False
    """Whether the caller may expect that a commit stores its in-place changes."""
    _scopes: Scopes | None = None
    _is_in_work: Callable[[], bool] | None = None
    """For work that may be retried, a function that tells whether the work's own thread or task is calling it."""
    _is_redelivered = False
    """Whether the work is a handler or a task, which is called again after every failure."""
    _constructed: WeakSet[_State] | None = None
    """The objects that this attempt has constructed, and that a retry constructs again."""
    _restored: Sequence[Any] = ()
    """The objects that the end of an attempt has restored, until `undo_edits` returns them."""

    @property
    def scopes(self) -> Scopes:
        """The changes outside the session that a rollback has to undo."""
        if self._scopes is None:
            self._scopes = Scopes(self._is_in_work)
        return self._scopes

    @property
    def has_scopes(self) -> bool:
        return self._scopes is not None

    def hand_to_caller(self, *, may_write: bool) -> None:
        """Start to watch objects, because the application receives this transaction as its unit of work."""
        self.is_callers = True
        self._may_write = may_write

    def hand_to_attempt(self, is_in_work: Callable[[], bool], *, is_redelivered: bool) -> None:
        """Prepare for work that may be repeated. A handler's or a task's is repeated after every failure."""
        self.is_callers = self.is_attempt = self._may_write = True
        self._is_in_work = is_in_work
        self._is_redelivered = is_redelivered

    def watch[T](self, entry: T) -> T:
        """Let the commit refuse an edit of a runtime entry that is not stored."""
        if self.is_callers:
            setattr(entry, READER, ref(self))
            if self._may_write and (name := JSON_ATTRIBUTES.get(entry.__class__)) is not None:
                self._open_entries().watch([entry], name)
        return entry

    def load_entries[T](self, loader: Loader[T], rows: list[Row]) -> Iterable[T]:
        """Build runtime entries from their rows, and `watch` them."""
        if not self.is_callers:
            return loader.many(rows)
        entries = list(loader.many(rows, ref(self)))
        if self._may_write and entries and (name := JSON_ATTRIBUTES.get(entries[0].__class__)) is not None:
            self._open_entries().watch(entries.copy(), name)
        return entries

    def record_entry_edit(self, entry: object) -> None:
        self._open_entries().record_assignment(entry)

    def _open_entries(self) -> EntryEdits:
        if self.entries is None:
            self.entries = EntryEdits(self.scopes)
        return self.entries

    def watch_detached(self, state: _State, explanation: str, *, is_written: bool = False) -> None:
        """Let the commit refuse the further edits of an object that is outside the session."""
        if not self.is_callers:
            return
        if self.detached is None:
            self.detached = DetachedObjects(self.scopes)
        self.detached.watch(state, explanation, is_written=is_written)
        if issubclass(state.class_, RUNTIME_MODELS):  # They have their own listeners.
            setattr(state.obj(), READER, ref(self))

    def watch_arguments(self, states: Sequence[_State]) -> None:
        """Like `watch_detached`, for the constructed objects of a `put` whose copies have joined the session."""
        if self.detached is None:
            self.detached = DetachedObjects(self.scopes)
        self.detached.watch_arguments(states)

    def restore_all_on_rollback(self, states: Sequence[_State], *, are_inserted: bool) -> list[Snapshot]:
        """Let a rollback restore constructed objects. Call this before they receive their keys and other values."""
        if self.detached is not None:
            for state in states:
                self.detached.forget(state)
        return self.scopes.restore_all_on_rollback(states, are_inserted=are_inserted)

    def mark_constructed(self, state: _State) -> None:
        """Exempt an object from being restored for a retry, which will construct its own."""
        if self._constructed is None:
            self._constructed = WeakSet()
        self._constructed.add(state)

    def snapshot_before_edit(self, state: _State, column: str | None, value: Any) -> Snapshot | None:
        """Prepare to undo the edit of an outside object. Of the new objects, only a retry has to restore any."""
        if state.key is None and (self._is_in_work is None or state in (self._constructed or ())):
            return None
        return self.scopes.snapshot_before_edit(state, column, value)

    def check_edits(self) -> None:
        """Raise `InvalidInputError` if a commit would leave out an edit."""
        if self.entries is not None:
            self.entries.check()
        if self.detached is not None:
            self.detached.check()

    def mark_committed(self) -> None:
        """Forget what a rollback would undo, because the work is stored."""
        if self._scopes is not None:
            self._scopes.forget_all()
        if self.entries is not None:
            self.entries.count_commit()

    def undo(self, *, is_last: bool) -> list[Any]:
        """Restore the objects from outside after a rollback, and return them. If `is_last`, the block has ended."""
        if self._scopes is None:
            return []
        restored = self._scopes.undo()
        if not is_last:
            # The block continues after `uow.rollback()`, which cannot undo a change such as `node.data["key"] = 1`. The
            # caller meant to discard that change, so the next commit must not refuse it as unstored.
            if self.entries is not None:
                self.entries.discard_in_place_changes()
            if self.detached is not None:
                self.detached.accept_documents()
        elif self._is_in_work is not None:
            self._restored = restored
            if self._is_redelivered:
                self.undo_edits()
        return restored

    def undo_edits(self) -> list[Any]:
        """Before a retry, also restore the objects that the work has only edited, and return all restored objects."""
        if self._is_in_work is None:
            return []
        restored = [*self._restored, *self.scopes.undo_edits()]
        self._restored = restored
        return restored

    def close(self) -> None:
        """Release the watched objects, because the block has ended."""
        self.entries = None
        if self.detached is not None:
            self.detached.close()
