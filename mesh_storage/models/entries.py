"""Construct runtime entries, which stay outside the Session, and refuse a commit that would lose their edits."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import INIT_LISTENERS, get_listeners, originals_of
from mesh_storage._util.callers import EDITING
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.base import READER
from mesh_storage.models.inspection import attribute_names, key_names
from mesh_storage.models.runtime import LogEntry, Message


def quick_constructor(model: Any) -> Callable[..., None]:
    """Return an `__init__` that creates no instance state, unless the application has added a listener.

    With SQLAlchemy's constructor, storing 1,000 new messages uses 3.5 times as much CPU.
    """
    instrumented = model.__init__
    manager = model.__mapper__.class_manager
    are_columns = frozenset(attribute_names(model)).issuperset
    listeners = [get_listeners(manager, "init")[1], *(get_listeners(manager[name], "set")[1] for name in manager)]
    built_in = sum(map(len, listeners))  # Comparing the listeners themselves would add 2% to storing a message.

    def __init__(self: Any, **values: Any) -> None:  # noqa: N807 - name shown in tracebacks
        if type(self) is model and are_columns(values) and sum(map(len, listeners)) == built_in and not INIT_LISTENERS:
            self._is_new = True
            self.__dict__ = values
        else:
            self._given = {*values}
            instrumented(self, **values)

    __init__.__qualname__ = f"{model.__qualname__}.__init__"
    return __init__


def note_assignment(state: InstanceState[Any], *_: object) -> None:
    """Report an assignment to the transaction that has returned the entry, and let a retry undo it."""
    if (editing := EDITING.get()) is not None and state.key is not None and state.session_id is None:
        editing.scopes.note_edit(state)
    entry = state.obj()
    if (reader := getattr(entry, READER, None)) is not None and (objects := reader()) is not None:
        objects.note_entry_edit(entry)


class EditedEntries(dict[int, Any]):
    """The entries with an assignment that no write has followed, by their `id()`."""

    def forget_written(self, model: type, keys: Iterable[object], names: Collection[str] | None) -> dict[int, Any]:
        """Remove and return the entries with these keys, if a write decides all their edited attributes."""
        written = {key for key in keys if isinstance(key, str)}
        key_name = key_names(model)[0]
        return {
            number: self.pop(number)
            for number, entry in [*self.items()]
            if entry.__class__ is model and isinstance(key := entry.__dict__.get(key_name), str) and key in written
            if names is None or originals_of(instance_state(entry)).keys() <= {key_name, *names}
        }

    def check(self) -> None:
        """Refuse the commit if an edit is left."""
        for entry in self.values():
            check_stored(entry)
        self.clear()


def check_stored(entry: object) -> None:
    """Raise `InvalidInputError` if an entry differs from what was read."""
    state: InstanceState[Any] = instance_state(entry)
    for name, original in originals_of(state).items() if state.session is None else ():
        # `+=` changes a list in place, and then assigns it.
        is_mutated = isinstance(original, (dict, list)) and original is state.dict.get(name)
        if is_mutated or state.attrs[name].history.has_changes():
            field = f"{type(entry).__name__}.{name}"
            is_fixed = isinstance(entry, (Message, LogEntry))
            remedy = "a stored one cannot change, so" if is_fixed else "pass the entry to update(), or"
            message = f"{field} was assigned, but not stored; {remedy} assign to a copy.copy() of it"
            raise InvalidInputError(message, field=field)
