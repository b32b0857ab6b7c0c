"""Give the copy of a mesh its join key, or refuse to write it. The hash is hidden, so SQLAlchemy would drop it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import NO_VALUE, ColumnProperty, InstanceState, Session
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.models.hidden_attributes import WITHHELD, StandIn
from mesh_storage.models.infrastructure import Mesh
from mesh_storage.models.inspection import unlisted

_HASH = "withheld_join_key_hash"
_SLOT = unlisted(_HASH)
_HAS_NO_KEY = "mesh_storage.inserted_without_join_key"
"""Marks a mesh whose insert may be repeated after a rollback. It then looks as if a Session had read it."""


def protect_copies() -> None:
    """Make `merge` and inserts keep the join key in every Session."""
    Mesh.__mapper__.column_attrs[_HASH].__class__ = _HashProperty
    # With `raw` and `retval`, SQLAlchemy does not wrap a listener, so the fast path can recognize it.
    event.listen(Mesh, "before_insert", reveal_hash, raw=True, retval=True, propagate=True)
    event.listen(Mesh, "after_insert", hide_hash, raw=True, retval=True, propagate=True)


def would_lose_key(entity: object) -> bool:
    """Return whether this is a mesh that allows joining, and was read without its hash."""
    return isinstance(entity, Mesh) and bool(vars(entity).get("allow_join")) and _find_hash(entity) == WITHHELD


def check_new(entity: object) -> None:
    """Raise `InvalidInputError` if inserting this object could lose a join key."""
    if would_lose_key(entity):
        raise _explain_missing_hash(entity)


def find_replaced_hash(entity: object, row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hidden hash that `put` must write to an existing row. A mesh without a key leaves the row's alone.

    Raises:
        ConflictError: The row's key may be the newer one.
        InvalidInputError: The row is a copy, and the mesh was read without its hash.
    """
    if not isinstance(entity, Mesh):
        return {}
    values = vars(entity)
    hashed = _find_hash(entity)
    is_assigned = _HASH in originals_of(instance_state(entity)) and values.get(_HASH) != WITHHELD
    # A constructed mesh has a hidden hash only if a `put` that was rolled back has copied it from the row.
    if is_assigned or hashed in (None, row[_HASH]) or not _was_read(entity):
        return {}
    is_row_current = _is_at_least_as_new(row, values)
    if hashed == WITHHELD:
        if not is_row_current:
            check_new(entity)
        return {}
    if not is_row_current:
        return {_HASH: hashed}
    if values.get("version") not in (None, row["version"]) and row[_HASH] is not None:
        return {}  # An earlier read must not undo `set_join_key`.
    raise ConflictError(
        f"{entity!r} has another join key than its row, which has changed more recently; read it again, or replace "
        "the row's key by assigning mesh.join_key_hash = mesh.join_key_hash"
    )


def reveal_hash(_mapper: object, _connection: object, state: InstanceState[Any]) -> None:
    """Let a flush insert the hidden hash of a new mesh, or refuse the mesh if that is unknown."""
    mesh: Any = state.obj()
    check_new(mesh)
    hashed = _find_hash(mesh)
    if hashed is None:
        state.info[_HAS_NO_KEY] = True
    elif hashed != WITHHELD:
        state.dict[_HASH] = hashed
        originals_of(state).setdefault(_HASH, NO_VALUE)  # A flush updates a deleted row with the same id instead.


def hide_hash(_mapper: object, _connection: object, state: InstanceState[Any]) -> None:
    """Undo `reveal_hash` after the insert."""
    if (hashed := getattr(state.obj(), _SLOT, None)) is not None and state.dict.get(_HASH) == hashed:
        del state.dict[_HASH]


class _HashProperty(ColumnProperty[Any]):
    """The hash's column. `Session.merge` has no event, but asks each property to copy its value."""

    __slots__ = ()
    inherit_cache = True

    def merge(
        self,
        session: Session,
        source_state: InstanceState[Any],
        source_dict: dict[str, Any],
        dest_state: InstanceState[Any],
        *arguments: Any,
        **options: Any,
    ) -> None:
        source: Any = source_state.obj()
        if dest_state.pending and would_lose_key(source):
            session.expunge(dest_state.obj())
            raise _explain_missing_hash(source)
        if dest_state.pending and hasattr(source, _SLOT):
            setattr(dest_state.obj(), _SLOT, getattr(source, _SLOT))
        super().merge(session, source_state, source_dict, dest_state, *arguments, **options)


def _find_hash(mesh: Mesh) -> object:
    """Return the hash, None if the mesh has no key, or `WITHHELD` if that is unknown."""
    if _HASH not in vars(mesh) and not hasattr(mesh, _SLOT):
        return WITHHELD if _was_read(mesh) else None
    hashed = vars(mesh).get(_HASH, getattr(mesh, _SLOT, None))
    return hashed.hidden_value if isinstance(hashed, StandIn) else hashed


def _was_read(mesh: Mesh) -> bool:
    """Return whether a mesh comes from a database, even if `make_transient` has removed its identity since."""
    state = instance_state(mesh)
    if state.has_identity:
        return True
    has_stored_time = "created" in state.dict and "created" not in originals_of(state)
    return has_stored_time and _HAS_NO_KEY not in state.info


def _is_at_least_as_new(row: Mapping[str, Any], values: Mapping[str, Any]) -> bool:
    """Return whether a row may be the one from which a mesh was read.

    An earlier copy has the same id and creation time, but it is older than a mesh whose key was set afterwards.
    """
    if values.get("id") != row["id"]:
        return False
    if values.get("version") == row["version"]:
        return True
    updated = values.get("updated")
    if not isinstance(updated, datetime) or updated.tzinfo is None or row["updated"] is None:
        return False
    return bool(values.get("created") == row["created"] and row["updated"] >= updated)


def _explain_missing_hash(mesh: object) -> InvalidInputError:
    return InvalidInputError(
        f"{mesh!r} was read without its join key, so a copy would lose it; read it with meshes.get() or "
        "undefer(Mesh.join_key_hash), or assign join_key_hash = None and call set_join_key() on the copy",
        field="Mesh.join_key_hash",
    )
