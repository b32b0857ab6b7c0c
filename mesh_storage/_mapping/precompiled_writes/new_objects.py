"""Admit, validate and complete the constructed objects that `add` and `put` write without a flush.

A function that finds an unusual or invalid value only says so. The flush then handles it, or names it in its error.
"""

from collections.abc import Collection, Sequence
from enum import Enum
from types import NoneType
from typing import Any

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy.object_copies import copy_objects
from mesh_storage._adapters.sqlalchemy.object_state import mark_stored
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.mutation_tracking import get_documents
from mesh_storage._mapping.precompiled_writes.plain_models import PlainModel
from mesh_storage._mapping.precompiled_writes.row_binding import Values
from mesh_storage._mapping.precompiled_writes.statements import is_plain_json
from mesh_storage._mapping.session.shared_values import record_copies
from mesh_storage._mapping.table_sql import values_of
from mesh_storage._postgres import jsonb
from mesh_storage._util.nested_sizes import is_small_builtin
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.inspection import LABELS
from mesh_storage.models.labels import copy_assigned_labels

type _State = InstanceState[Any]


def are_constructed(model: ModelInfo[Any], states: Sequence[_State], rows: Sequence[Values]) -> bool:
    """Return whether these are new objects of exactly this model, with nothing but plain values for their columns."""
    for state in states:
        if state.class_ is not model.model or state.key or state.session_id:
            return False
    for row in rows:
        if not model.has_only_columns(row):
            return False
    kinds: set[type] = {type(value) for row in rows for value in row.values()}
    if any(is_sql(kind) for kind in kinds):
        return False
    return not (model.documents and any(get_documents(state) for state in states))


def are_valid(plain: PlainModel, rows: list[Values]) -> bool:
    """Return whether the values of new objects can be sent as they are. Binding them validates small JSON values."""
    model = plain.model
    columns = plain.columns
    given = set[str]().union(*rows) & model.columns.keys()
    if not (plain.required <= given and columns.fixed.isdisjoint(given)):
        return False
    for name in given:
        values = values_of(name, rows)
        if name != LABELS and is_plain_json(model.columns[name], values):
            if not is_small_builtin(values) and not jsonb.are_valid(values):
                return False
            continue
        kinds: set[type] = {type(value) for value in values}
        if NoneType in kinds:
            if name in plain.required:
                return False
            values = [value for value in values if value is not None]
        if _needs_conversion(plain, name, kinds):
            return False
        try:
            model.values[name].send_many(values)
        except InvalidInputError:
            return False
    return not any(row.get(name) == row.get(other) for name, other in columns.differing for row in rows)


def _needs_conversion(plain: PlainModel, name: str, kinds: Collection[type]) -> bool:
    if plain.model.values[name].is_sent_unchanged:
        return any(issubclass(kind, Enum) for kind in kinds)
    return name in plain.columns.ours and any(issubclass(kind, float) for kind in kinds)


def mark_written(model: ModelInfo[Any], states: Sequence[_State], rows: list[Values]) -> None:
    """Make written objects stand for their rows. A column that an INSERT has omitted, without a default, is NULL."""
    identity_class = model.mapper.identity_key_from_primary_key(())[0]
    keys = zip(*(values_of(name, rows) for name in model.keys), strict=True)
    names = model.columns.keys()
    for state, row, key in zip(states, rows, keys, strict=True):
        # A complete `__dict__` has all columns and the instance state, so a shorter one lacks a column.
        if len(row) <= len(names):
            row.update(dict.fromkeys(names - row.keys()))
        mark_stored(state, (identity_class, key, None))
    _copy_mutable_values(model, states)


def copy_stored(model: ModelInfo[Any], states: Sequence[_State], rows: list[Values]) -> list[Any]:
    """Return a copy of each object that has been written, to join the session in its place."""
    if isinstance(object.__getstate__(states[0].obj()), tuple):  # pydantic, for example, keeps further values in slots.
        copies = list(copy_objects(states).values())
    else:
        copies = model.build(list(zip(*(values_of(name, rows) for name in model.columns), strict=True)))
    _copy_mutable_values(model, [instance_state(copied) for copied in copies])
    return copies


def _copy_mutable_values(model: ModelInfo[Any], states: Sequence[_State]) -> None:
    """Untie the written JSON values, arrays and labels from the caller's, and record them as stored."""
    if model.documents:
        for state in states:
            record_copies(state, model.documents)
    if LABELS in model.columns:
        for state in states:
            copy_assigned_labels(state.obj())
