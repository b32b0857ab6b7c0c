"""The steps of SQLAlchemy's flush that emit events, for a flush whose order and statements are the library's.

SQLAlchemy's own functions emit the mapper events. Its unit of work, which this leaves out, would add a quarter to the
CPU time of an edit. tests/mapping/test_write_equivalence.py compares what listeners see with and without it.
"""

# pyright: reportPrivateUsage=false

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import util
from sqlalchemy.orm import InstanceState, Mapper, Session, UOWTransaction, persistence

from mesh_storage._adapters.sqlalchemy import get_listeners

type _State = InstanceState[Any]

_steps: Any = persistence


@contextmanager
def listening_last(session: Session, listener: Callable[..., None]) -> Generator[None]:
    """Add a last `before_flush` listener during the block. `event.listen` and `remove` add a tenth to a small flush."""
    listeners: Any = get_listeners(session, "before_flush")[1]
    listeners.append(listener)
    try:
        yield
    finally:
        listeners.remove(listener)


@contextmanager
def executing(context: UOWTransaction, *, saved: list[_State], deleted: list[_State]) -> Generator[None]:
    """Show the objects in the flush's context, and make the session warn if a listener adds or deletes one."""
    session = context.session
    context.transaction = session._autobegin_t()
    context.states = dict.fromkeys(saved, (False, False)) | dict.fromkeys(deleted, (True, False))
    for state in context.states:
        context.mappers[state.manager.mapper].add(state)
    session._warn_on_events = True
    try:
        yield
    finally:
        session._warn_on_events = False


def save_with_events(
    context: UOWTransaction,
    mapper: Mapper[Any],
    states: list[_State],
    write: Callable[[list[_State], list[_State]], bool],
) -> None:
    """Repeat `_save_obj` for one table. If `write` declines the new and the edited objects, SQLAlchemy writes them."""
    base: Any = mapper.base_mapper
    inserts: list[Any] = []
    updates: list[Any] = []
    for state, values, _, connection, is_stored, _, version in _steps._organize_states_for_save(base, states, context):
        if is_stored:
            updates.append((state, values, mapper, connection, version))
        else:
            inserts.append((state, values, mapper, connection))
    if not write([row[0] for row in inserts], [row[0] for row in updates]):
        table = mapper.persist_selectable
        owner = base._sorted_tables[table]
        updated = _steps._collect_update_commands(context, table, updates)
        _steps._emit_update_statements(base, context, owner, table, updated)
        _steps._emit_insert_statements(base, context, owner, table, _steps._collect_insert_commands(table, inserts))
    written = [(*row, False) for row in inserts] + [(*row[:-1], True) for row in updates]
    _steps._finalize_insert_update_commands(base, context, written)


def delete_with_events(
    context: UOWTransaction, mapper: Mapper[Any], states: list[_State], write: Callable[[list[_State]], bool]
) -> None:
    """Repeat `_delete_obj` for one table. If `write` declines the objects, SQLAlchemy deletes them."""
    base: Any = mapper.base_mapper
    rows = list(_steps._organize_states_for_delete(base, states, context))
    if not write([row[0] for row in rows]):
        table = mapper.persist_selectable
        owner = base._sorted_tables[table]
        deleted = _steps._collect_delete_commands(base, context, table, rows)
        _steps._emit_delete_statements(base, context, owner, table, deleted)
    for state, _, _, connection, _ in rows:
        mapper.dispatch.after_delete(mapper, connection, state)


def reset_late_edits(session: Session) -> None:
    """Forget the edits that listeners have made to objects outside the flush, with SQLAlchemy's warning."""
    if late := [(state, state.dict) for state in session.identity_map._modified]:
        InstanceState._commit_all_states(late, session.identity_map)
        util.warn(
            f"Attribute history events accumulated on {len(late)} previously clean instances within inner-flush event "
            "handlers have been reset, and will not result in database updates. Consider using set_committed_value() "
            "within inner-flush event handlers to avoid this warning."
        )
