"""Admit and complete the detached object that a direct `update` writes without a Session."""

from typing import Any

from sqlalchemy.orm import InstanceState

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage._adapters.sqlalchemy.object_state import mark_stored
from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.mutation_tracking import get_documents, record_documents
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel
from mesh_storage._mapping.precompiled_writes.put_queries import find_changes
from mesh_storage._mapping.precompiled_writes.row_binding import Values
from mesh_storage._mapping.session.shared_values import SharedValues
from mesh_storage.models.labels import copy_assigned_labels

type _State = InstanceState[Any]


def is_fully_loaded(plain: PlainModel, state: _State) -> bool:
    """Return whether the library has read all columns of a detached object, and none of its relationships."""
    model = plain.model
    values = state.dict
    # A document that has neither a fingerprint nor an assignment may have been changed in place without a trace.
    tracked = get_documents(state).keys() | originals_of(state).keys()
    if state.class_ is not model.model or not state.detached or state.was_deleted:
        return False
    if plain.has_fetched_columns or vars(state).get("parents"):
        return False
    return (
        model.has_only_columns(values)
        and values.keys() >= model.columns.keys()
        and all(name in tracked or values[name] is None for name in model.documents)
    )


def list_differing(state: _State, row: Values) -> Values:
    """Return the object's values that its row does not have."""
    values = {name: state.dict[name] for name in row}
    return find_changes(model_of(state.class_), values, row)


def mark_written(model: ModelInfo[Any], state: _State) -> None:
    """Record that the row has the object's values, and untie those from the ones that the caller may reuse."""
    if model.documents:
        sharing = SharedValues()
        sharing.unexplored.add(state)
        for name in model.documents:
            if state.dict[name] is not None:
                sharing.untie(state, name)
        record_documents(state, model.documents)
        sharing.copy_for_commit()
    copy_assigned_labels(state.obj())
    mark_stored(state, state.key)
