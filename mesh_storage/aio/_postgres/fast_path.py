"""Decide whether a transaction may use precompiled SQL for a model, given the listeners that are registered now."""

from typing import Any

from mesh_storage._adapters.sqlalchemy import find_own_events
from mesh_storage._mapping.allowlist import WRITES, allowlist_of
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


def may_write_rows(transaction: AsyncTransaction, model: ModelInfo[Any]) -> bool:
    """Return whether a pipeline may write the rows of a model. It emits no event for its statements."""
    if transaction.is_waiting:  # A listener of the checkout or of the transaction may add a statement listener.
        is_observed = any(transaction.pool.listeners.current().by_event.values())
    else:
        is_observed = transaction.connection.has_statement_listeners()
    session: Any = transaction.session
    # An application can also reach the session through `object_session`, and listen for its flushes.
    is_observed = is_observed or (session is not None and bool(find_own_events(session, _FLUSH_EVENTS)))
    return not is_observed and may_bypass_session(transaction, model, WRITES)
