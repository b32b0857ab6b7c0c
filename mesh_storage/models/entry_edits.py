"""Refuse a commit that would lose an assignment to a runtime entry, which is not in the Session."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage._util.open_unit import EDITING
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.base import READER
from mesh_storage.models.inspection import key_names
from mesh_storage.models.runtime import LogEntry, Message


def note_assignment(state: InstanceState[Any], *_: object) -> None:
    """Report an assignment to the transaction that has returned the entry, and let a retry undo it."""
    if (editing := EDITING.get()) is not None and state.key is not None and state.session_id is None:
        editing.scopes.note_edit(state)
    entry = state.obj()
    if (reader := getattr(entry, READER, None)) is not None and (transaction := reader()) is not None:
        transaction.note_entry_edit(entry)


class EditedEntries(dict[int, Any]):
    """The entries with an assignment that no write has followed, by their `id()`."""

    def note_write(self, model: type, keys: Iterable[object]) -> None:
        """Accept the edits of the entries with these keys, because the caller has decided what their rows contain."""
        written = {key for key in keys if isinstance(key, str)}
        name = key_names(model)[0]
        for number, entry in [*self.items()]:
            if entry.__class__ is model and isinstance(key := entry.__dict__.get(name), str) and key in written:
                del self[number]

    def check(self) -> None:
        """Raise `InvalidInputError` if an entry still differs from what was read."""
        for entry in self.values():
            state: InstanceState[Any] = instance_state(entry)
            for name in originals_of(state) if state.session is None else ():
                if state.attrs[name].history.has_changes():
                    field = f"{type(entry).__name__}.{name}"
                    remedy = "a stored one cannot change" if isinstance(entry, (Message, LogEntry)) else None
                    raise InvalidInputError(
                        f"{field} was assigned, but not stored; {remedy or 'pass the entry to update()'}, or assign "
                        "to a copy.copy() of it",
                        field=field,
                    )
        self.clear()
