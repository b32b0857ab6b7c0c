"""Choose between the fast path and a private Session for a call that works with detached objects."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mesh_storage._mapping.fast_path.allowlist import allowlist_of, allows_load
from mesh_storage._mapping.listeners import DELETES, READS, WRITES
from mesh_storage._mapping.model_info import M, ModelInfo, model_of
from mesh_storage._mapping.write_values import preparer_of
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories._model_paths.base import AsyncCallPath
from mesh_storage.aio.repositories._model_paths.fast import AsyncFastPath
from mesh_storage.aio.repositories._model_paths.session import AsyncSessionPath
from mesh_storage.models.inspection import LIBRARY_OBJECTS


def choose_path(transaction: AsyncTransaction, model: ModelInfo[M], call: str, load: Sequence[Any]) -> AsyncCallPath[M]:
    """Return the path for reads, writes or deletes, as the current listeners allow."""
    allowlist = allowlist_of(model)
    sessions = transaction.checkout.pool.sessions
    needs_session = (  # `any` saves the calls to `blocks` if there are no listeners.
        (any(allowlist.by_call[call]) and allowlist.blocks(call, model.mapper))
        or (any(sessions.by_call[call]) and sessions.blocks(call, model.mapper))
        or (transaction.session is not None and any(transaction.session.fallback_reasons(call)))
        or (load and not allows_load(load))
    )
    return AsyncSessionPath(transaction, model) if needs_session else AsyncFastPath(transaction, model)


def choose_write_path(
    transaction: AsyncTransaction, model: ModelInfo[M], entities: list[M], method: str
) -> AsyncCallPath[M]:
    """Return the path on which `add`, `put` or `update` writes these objects.

    Raises:
        InvalidInputError: A mesh, node or route has related objects to write.
    """
    allowlist = allowlist_of(model)
    attribute_dicts = list(map(vars, entities))
    if not allowlist.allows_values(attribute_dicts):
        preparer_of(model).reject_related(attribute_dicts)
        return AsyncSessionPath(transaction, model)
    if method == "update" and not allowlist.allows_update(attribute_dicts[0]):
        return AsyncSessionPath(transaction, model)
    for subclass in set(map(type, entities)) - {model.model}:  # A subclass may have additional listeners.
        known: ModelInfo[Any] = model_of(subclass)
        if allowlist_of(known).blocks(WRITES, known.mapper):
            return AsyncSessionPath(transaction, model)
    path = choose_path(transaction, model, WRITES, ())
    return choose_path(transaction, model, READS, ()) if method == "put" and path.is_fast else path


def choose_delete_path(transaction: AsyncTransaction, model: ModelInfo[M], *, cascade: bool) -> AsyncCallPath[M]:
    """Return the path for a deletion. The library's own relationships leave cascades to the foreign keys."""
    if cascade and (transaction.session is not None or not LIBRARY_OBJECTS.issuperset(model.mapper.attrs)):
        return AsyncSessionPath(transaction, model)
    return choose_path(transaction, model, DELETES, ())
