"""Decide whether a transaction may use precompiled SQL for a model, given the listeners that are registered now."""

from typing import Any

from mesh_storage._adapters.sqlalchemy import find_own_events, has_own_listeners
from mesh_storage._mapping.allowlist import READS, WRITES, allowlist_of
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage.aio._postgres.transaction import AsyncTransaction

_FLUSH_EVENTS = ("before_flush", "after_flush", "after_flush_postexec")


def may_bypass_session(transaction: AsyncTransaction, model: ModelInfo[Any], call: str) -> bool:
    """Return whether no listener or feature needs SQLAlchemy to execute the reads or the writes of a model."""
    allowlist = allowlist_of(model)
    sessions = transaction.checkout.pool.sessions
    session = transaction.session
    # Each `any` saves a call in the usual case, in which nothing is registered.
    if any(allowlist.by_call[call]) and allowlist.blocks(call, model.mapper):
        return False
    if any(sessions.by_call[call]) and sessions.blocks(call, model.mapper):
        return False
    # An application that has reached this session or its connection may have added listeners or options to them.
    if session is not None and (session.is_exposed or transaction.checkout.connection.is_shared):
        return not any(session.fallback_reasons(call))
    return True


def has_query_listeners(transaction: AsyncTransaction) -> bool:
    """Return whether the Session has to see the queries of a write, for example to hide soft-deleted rows."""
    session = transaction.session
    return any(transaction.pool.sessions.by_call[READS]) or (
        session is not None and any(session.fallback_reasons(READS))
    )


def may_write_rows(transaction: AsyncTransaction, model: ModelInfo[Any], call: str = WRITES) -> bool:
    """Return whether precompiled statements may write the rows of a model, in a call or in a flush."""
    if not may_bypass_session(transaction, model, call):
        return False
    listeners = transaction.pool.listeners.current()
    if transaction.is_waiting:  # A listener of the checkout or of the transaction may add one to the `Connection`.
        may_have_own = listeners.sets_state_at_checkout or listeners.on_transaction
    else:
        may_have_own = has_own_listeners(transaction.connection.sqlalchemy)
    if may_have_own or listeners.need_flush:
        return False
    session: Any = transaction.session
    # An application can also reach the session through `object_session`, and listen for its flushes.
    return call != WRITES or session is None or not find_own_events(session, _FLUSH_EVENTS)
