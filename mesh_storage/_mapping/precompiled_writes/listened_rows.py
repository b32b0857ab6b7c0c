"""Write the objects of one model between their mapper events, for a flush that has listeners.

A listener may have changed any object of the flush, so the changes are found only after the `before_` events.
"""

from collections.abc import Callable, Sequence
from typing import Any

from sqlalchemy.orm import InstanceState, Mapper, Session, UOWTransaction

from mesh_storage._adapters.sqlalchemy import events_of, originals_of
from mesh_storage._adapters.sqlalchemy.flush_events import delete_with_events, save_with_events
from mesh_storage._adapters.sqlalchemy.mutable import wrap_values
from mesh_storage._mapping.allowlist import has_statement_callbacks
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel
from mesh_storage._mapping.precompiled_writes.row_binding import (
    Change,
    UpdateWrite,
    Write,
    bind_deletes,
    bind_inserts,
    bind_updates,
)
from mesh_storage._mapping.session.statement_scope import Catalog

type _State = InstanceState[Any]
type Execute = Callable[[Callable[[], Sequence[Write]]], Sequence[Write]]
"""Calls a function that binds writes, and returns them after it has sent and filled them."""


def has_after_flush_listeners(session: Session) -> bool:
    """Return whether the application listens for an event that follows the statements of a flush."""
    events = events_of(session)
    shared = (events.after_flush, events.pending_to_persistent, events.persistent_to_deleted)
    return any(len(listeners) > 1 for listeners in shared) or bool(events.after_flush_postexec)  # One is the library's.


class ListenedRows:
    """The rows of one model in one flush. SQLAlchemy writes them if a listener has assigned SQL or changed a key."""

    def __init__(self, plain: PlainModel, context: UOWTransaction, execute: Execute, catalog: Catalog) -> None:
        self._plain = plain
        self._context = context
        self._execute = execute
        self._catalog = catalog

    def save(self, states: list[_State]) -> None:
        save_with_events(self._context, self._plain.model.mapper, states, self._write)

    def delete(self, states: list[_State]) -> None:
        delete_with_events(self._context, self._plain.model.mapper, states, self._delete)

    def _write(self, new: list[_State], edited: list[_State]) -> bool:
        plain = self._plain
        rows = [state.dict for state in new]
        if plain.extends_defaults or has_statement_callbacks(plain.model.mapper) or not _can_insert(plain, rows):
            return False
        changes: list[Change] = []
        for state in edited:
            if (changed := plain.list_changed(state)) is None:
                return False
            if changed:
                changes.append(Change(state.identity or (), state.dict, changed))
        if rows or changes:
            try:
                writes = self._execute(lambda: [*bind_updates(plain, changes), *bind_inserts(plain, rows)])
            except Exception:
                # The statements before the failed one have put their defaults straight into the objects. A `Mutable`
                # column still has to wrap such a value, or it would not report the caller's next change.
                for state in new:
                    wrap_values(state)
                raise
            states = {id(state.dict): state for state in (*new, *edited)}
            for write in writes:
                self._finish(write, [states[id(row)] for row in write.rows])
        return True

    def _delete(self, deleted: list[_State]) -> bool:
        plain = self._plain
        for state in deleted:
            has_new_key = not originals_of(state).keys().isdisjoint(plain.model.keys)
            if has_new_key or state.expired_attributes or not plain.knows_version(state):
                return False
        self._execute(lambda: [bind_deletes(plain, deleted)])
        return True

    def _finish(self, write: Write, states: list[_State]) -> None:
        """Leave the objects as SQLAlchemy's statement would, for the listeners that come next."""
        context = self._context
        mapper = self._plain.model.mapper
        expired: Sequence[str] = ()
        if isinstance(write, UpdateWrite):
            # A later listener, such as `after_update` or the `after_insert` of another model, may change the row again
            # with its own SQL. The computed values that the UPDATE has returned early would then be wrong, so they are
            # expired, as in SQLAlchemy's flush.
            is_watched = _has_later_listeners(context, mapper)
            expired = [*write.expired, *write.returned_early] if is_watched else write.list_expired(self._catalog)
        defaulted = write.list_defaulted()
        refreshed = [name for name in (*write.list_returned(), *defaulted) if name not in expired]
        # SQLAlchemy emits this event for the values that a statement has generated. A `Mutable` type listens for it to
        # wrap a default, such as `default=dict`.
        emit_refresh = events_of(mapper.class_manager).refresh_flush
        for state in states:
            # An `onupdate` default has replaced the value that was read. SQLAlchemy's flush does not show that as a
            # change in the history, which the `after_update` listeners may inspect.
            for name in defaulted:
                originals_of(state).pop(name, None)
            if emit_refresh and refreshed:
                emit_refresh(state, context, refreshed)
            if expired:
                context.session.expire(state.obj(), expired)


def _has_later_listeners(context: UOWTransaction, updated: Mapper[Any]) -> bool:
    """Return whether a listener of any model in this flush may run after the UPDATEs of one model."""
    for mapper in context.mappers:
        events = events_of(mapper)
        if events.after_insert or events.after_update or events.before_delete or events.after_delete:
            return True
        if mapper is not updated and (events.before_insert or events.before_update):
            return True
    return has_after_flush_listeners(context.session)


def _can_insert(plain: PlainModel, rows: list[dict[str, Any]]) -> bool:
    """Return False if a listener has assigned SQL or removed a key."""
    kinds: set[type] = {type(value) for row in rows for value in row.values()}
    given_keys = [name for name in plain.model.keys if name not in plain.generated_keys]
    has_keys = all(row.get(name) is not None for name in given_keys for row in rows)
    return has_keys and not any(is_sql(kind) for kind in kinds)
