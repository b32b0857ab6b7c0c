"""Construct runtime entries, which stay outside the Session, and report their edits."""

from collections.abc import Callable
from inspect import isfunction
from typing import Any, Literal

from sqlalchemy.orm import NO_VALUE, InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import INIT_LISTENERS, get_listeners, originals_of
from mesh_storage._util import json_bytes
from mesh_storage._util.callers import EDITING
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.base import READER, new_id
from mesh_storage.models.inspection import attribute_names
from mesh_storage.models.runtime import LogEntry, Message
from mesh_storage.models.shared_objects import check_not_shared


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
        if model is Message and ("id" not in values or "json" in values):
            _complete_message(type(self), values)
        if type(self) is model and are_columns(values) and sum(map(len, listeners)) == built_in and not INIT_LISTENERS:
            self._is_new = True
            self.__dict__ = values
        else:
            self._given = {*values}
            instrumented(self, **values)

    __init__.__qualname__ = f"{model.__qualname__}.__init__"
    return __init__


def _complete_message(model: Any, values: dict[str, Any]) -> None:
    """Generate an omitted id, and replace the constructor's argument `json` with the content."""
    if "id" not in values:
        values["id"] = new_id("msg")
    if "json" in values and isfunction(model.json):  # An application may have mapped a column with this name.
        if "content" in values:
            raise InvalidInputError("a Message takes either content or json, but not both", field="json")
        values["content"] = json_bytes.encode(values.pop("json"))


class _UnassignableMethod:
    """Keeps `message.json = value` from hiding the method, after which `send` would send the former content."""

    def __init__(self, function: Any) -> None:
        self._function = function

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self._function.__get__(instance, owner)

    def __set__(self, instance: object, value: object) -> None:
        raise AttributeError("Message.json is a method; pass json= to the constructor of a new Message instead")


type.__setattr__(Message, "json", _UnassignableMethod(Message.json))


def note_assignment(name: str, state: InstanceState[Any], value: object, *_: object) -> None:
    """Report an assignment to the transaction that has returned the entry, and let a retry undo it."""
    check_not_shared(state)
    if (editing := EDITING.get()) is not None and state.key is not None and state.session_id is None:
        editing.scopes.snapshot_before_edit(state, name, value)
    note_flagged(state)


def note_flagged(state: InstanceState[Any], *_: object) -> None:
    """Report an edit, such as that of `flag_modified`, to the transaction that has returned the entry."""
    entry = state.obj()
    reader: Any = getattr(entry, READER, None)
    objects: Any = reader() if callable(reader) else None
    if objects is not None:
        objects.record_entry_edit(entry)


def check_stored(entry: object) -> None:
    """Raise `InvalidInputError` if an entry differs from what was read."""
    state: InstanceState[Any] = instance_state(entry)
    for name, original in originals_of(state).items() if state.session is None else ():
        # `+=` changes a list in place, and then assigns it.
        is_mutated = isinstance(original, (dict, list)) and original is state.dict.get(name)
        if is_mutated or state.attrs[name].history.has_changes():
            raise refuse_edit(entry, name, "changed in place" if original is NO_VALUE else "assigned")


def refuse_edit(entry: object, name: str, edit: Literal["assigned", "changed in place"]) -> InvalidInputError:
    """Return the error for an edit that no write has stored."""
    field = f"{type(entry).__name__}.{name}"
    is_fixed = isinstance(entry, (Message, LogEntry))
    store = "a stored one cannot change, so" if is_fixed else "pass the entry to update(), or"
    copy = "assign to a copy.copy() of it" if edit == "assigned" else "change a copy.deepcopy() of the value"
    return InvalidInputError(f"{field} was {edit}, but not stored; {store} {copy}", field=field)
