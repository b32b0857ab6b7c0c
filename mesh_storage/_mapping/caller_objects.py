"""The objects of a transaction that are outside its Session."""

from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import ref

from sqlalchemy.orm.attributes import instance_state

from mesh_storage._mapping.snapshots import Scopes
from mesh_storage.models.base import READER
from mesh_storage.models.entries import EditedEntries


class CallerObjects:
    """The runtime entries that a transaction has returned, and the objects that its caller has passed to it."""

    __slots__ = ("__weakref__", "_scopes", "edited_entries", "is_attempt", "is_callers", "restored")

    def __init__(self) -> None:
        self.is_callers = False
        """Whether the application opened the transaction, which may be read-only."""
        self.is_attempt = False
        """Whether the application's work may be called again if the transaction fails."""
        self.restored: Sequence[Any] = ()
        """The objects from outside that the rollback at the end of the block has restored."""
        self.edited_entries: EditedEntries | None = None
        self._scopes: Scopes | None = None

    @property
    def scopes(self) -> Scopes:
        """The changes outside the session that a rollback has to undo."""
        if self._scopes is None:
            self._scopes = Scopes()
        return self._scopes

    @property
    def has_scopes(self) -> bool:
        return self._scopes is not None

    @property
    def has_resumed_objects(self) -> bool:
        return self._scopes is not None and bool(self._scopes.resumed)

    def hand_to_caller(self, *, is_attempt: bool) -> None:
        self.is_callers = True
        self.is_attempt = is_attempt

    def watch[T](self, entry: T) -> T:
        """Let the commit refuse an assignment to a runtime entry that is not stored."""
        if self.is_callers:
            setattr(entry, READER, ref(self))
        return entry

    def note_entry_edit(self, entry: object) -> None:
        if self.edited_entries is None:
            self.edited_entries = EditedEntries()
        self.scopes.note_joining(instance_state(entry))  # A rollback discards the edit.
        if id(entry) not in self.edited_entries:
            self.edited_entries[id(entry)] = entry
            self.scopes.on_rollback(partial(self.edited_entries.pop, id(entry), None))

    def settle(self) -> None:
        """Forget what a rollback would undo, because the work is stored."""
        if self._scopes is not None:
            self._scopes.settle()

    def undo(self, *, is_last: bool) -> list[Any]:
        """Restore the objects from outside after a rollback, and return them."""
        restored = [] if self._scopes is None else self._scopes.undo(is_attempt=is_last and self.is_attempt)
        if is_last:
            self.restored = restored
        return restored
