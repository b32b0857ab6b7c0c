"""The undo log of a caller's objects: after a rollback they are as they were before a repository wrote them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any
from weakref import ref

from sqlalchemy import inspect
from sqlalchemy.orm import InstanceState, LoaderCallableStatus, make_transient, make_transient_to_detached
from sqlalchemy.orm.attributes import flag_modified, set_committed_value

from mesh_storage.models.base import UNDONE, WRITTEN, Base, Versioned, is_new
from mesh_storage.models.inspection import renewed_names, version_name


class UndoLog:
    """What a transaction or savepoint has written of the caller's objects, and how they were before."""

    def __init__(self, outer: UndoLog | None = None) -> None:
        self.stand = True
        """Whether the writes were not rolled back."""
        self.states: list[ref[InstanceState[Any]]] = []
        """The instance states of constructed objects that these writes have marked as persistent."""
        self.inner: list[UndoLog] = []
        self.before: list[Callable[[], None]] = []
        """What makes the objects as they were, in the order of the writes."""
        self._since: UndoLog | None = None
        if outer is not None:
            outer.inner.append(self)
            outer.before.append(self.undo)

    @property
    def latest(self) -> UndoLog:
        """What to add to: those since the last savepoint of the session's own, unless they were undone."""
        return self if self._since is None or not self._since.stand else self._since.latest

    def split(self) -> UndoLog:
        """Return the writes from now on, which can be undone alone."""
        self._since = UndoLog(self)
        return self._since

    def join(self) -> None:
        """Add to these again, after a `split`."""
        self._since = None

    def note_change(self, entity: Any) -> None:
        """Note what an object holds, and which changes of it are not stored, before they are."""
        state = inspect(entity)
        values = {name: state.dict[name] for name in state.mapper.column_attrs.keys() & state.dict.keys()}
        self.before.append(partial(_restore, ref(entity), values, dict(state.committed_state)))

    def undo(self) -> None:
        """Make the objects as they were: without what the database has given them since, and new if they were."""
        if not self.stand:
            return  # a savepoint that was undone before
        self.stand = False
        for restore in reversed(self.before):
            restore()
        for each in self.states:
            state = each()
            entity = None if state is None else state.obj()
            if entity is not None:
                make_transient(entity)

    def settle(self) -> None:
        """Forget how the objects were, since the writes stand for good."""
        self.before.clear()
        for inner in self.inner:
            inner.settle()
        self.inner.clear()


def mark_written(
    entity: Any, writes: UndoLog, generated: Iterable[str], before: Mapping[str, Any] | None = None
) -> None:
    """Mark an aggregate as persistent for any session it is added to, unless these writes are rolled back.

    Then it also loses the attributes that the database has given it, and has the values from `before` again.
    """
    if generated or before:
        writes.before.append(partial(_forget, ref(entity), generated, before or {}))
    if "_sa_instance_state" not in entity.__dict__:
        if is_new(entity):
            setattr(entity, WRITTEN, writes)
        return
    state = inspect(entity)
    if state.key is None:
        writes.states.append(ref(state))
        session = state.session
        if session is not None:  # pending, so the next flush would insert it again
            session.expunge(entity)
        make_transient_to_detached(entity)
        if session is not None:
            session.add(entity)


def _forget(reference: ref[Base], names: Iterable[str], before: Mapping[str, Any]) -> None:
    """Take from an object what the database has given it, and give back what that has replaced."""
    entity = reference()
    if entity is not None:
        for name in names:
            vars(entity).pop(name, None)
        vars(entity).update(before)


def _restore(reference: ref[Base], values: dict[str, Any], originals: dict[str, Any]) -> None:
    """Give an object back what it had of the database; `originals` are the stored values of what was changed since.

    Its changes are to be stored again; but an open session undoes them, and loads what it has expired.
    """
    entity = reference()
    if entity is None:
        return
    state, held, renewed = inspect(entity), vars(entity), renewed_names(type(entity))
    if isinstance(entity, Versioned):
        setattr(entity, UNDONE, held.get(version_name(type(entity))))
    if state.session is not None:
        before = {
            name: value
            for name, value in (values | originals).items()
            if name in held and value is not LoaderCallableStatus.NO_VALUE
        }
    else:
        before = {name: value for name, value in values.items() if name in renewed or name not in held}
    for name, value in before.items():
        set_committed_value(entity, name, value)
    if state.session is None:
        for name in originals.keys() & values.keys():
            flag_modified(entity, name)
        state.committed_state.update(originals)
