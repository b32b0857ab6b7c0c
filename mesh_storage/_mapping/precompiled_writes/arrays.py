"""The statements that write plain meshes, nodes or routes. Their parameters are one array per column.

A flush needs several times the CPU time for the inserts, and sends one UPDATE for each row that has a version.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm.attributes import instance_dict, instance_state

from mesh_storage._adapters.sqlalchemy.object_state import mark_stored
from mesh_storage._mapping.column_codecs import NUMBER, internal, numbered_rows
from mesh_storage._mapping.column_values import Names, preparer_of
from mesh_storage._mapping.criteria_cache import Bound, Query
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.validation import Check
from mesh_storage._postgres.query_plans import look_up, seek_expression
from mesh_storage._postgres.statement import IDENTITIES, Parameters, Row, split_arrays
from mesh_storage.models.base import new_id, new_ids, set_generated

type Values = Mapping[str, Any]

_MIN_CONSECUTIVE_IDS = 1000
"""`new_ids` generates IDs with a timestamp 1 ms in the future. Storing this many objects takes longer than 1 ms."""


def insert(model: ModelInfo[Any], entities: Sequence[Any], *, skips_existing: bool = False) -> Bound:
    """Validate new objects, give them their ids, and return the statement that inserts them."""
    rows = [instance_dict(entity) for entity in entities]
    keyless = [instance_state(entity) for entity in entities if entity.__dict__.get("id") is None]
    prefix = model.columns["id"].info.get("prefix", "mesh")
    are_many = len(keyless) >= _MIN_CONSECUTIVE_IDS
    ids = new_ids(prefix, len(keyless)) if are_many else [new_id(prefix) for _ in keyless]
    for state, new in zip(keyless, ids, strict=True):
        set_generated(state, "id", new)
    columns = preparer_of(model).columns
    given = columns.required.union(*rows) & columns.writable
    names = tuple(name for name in model.columns if name in given)
    return _insert(model, names, skips_existing=skips_existing).bound(_encode(model, names, rows))


def find(model: ModelInfo[Any], by: Names, keys: Sequence[Values]) -> Bound:
    """Return the query for the rows of keys that have None in the same places. Each row ends with its key's index."""
    known = tuple(name for name in by if keys[0][name] is not None)
    return _find(model, by, known).bound(_encode(model, known, keys))


def lock(model: ModelInfo[Any], rows: Sequence[Values]) -> Bound:
    """Return the query that locks the rows with these ids, in the given order, and selects their ids and versions."""
    return _lock(model).bound(_encode(model, ("id",), rows))


def update(model: ModelInfo[Any], by: Names, rows: Sequence[Values]) -> Bound:
    """Return the statement that writes values to the rows with their ids, unless those have lost the key `by`."""
    names = tuple(name for name in model.columns if name in rows[0])
    return _update(model, names, by).bound(_encode(model, names, rows))


def split(model: ModelInfo[Any], parameters: Parameters) -> list[Parameters]:
    """Divide the parameters of an INSERT or UPDATE, so that no statement has many large rows."""
    return split_arrays(parameters, parameters.keys() & _list_unbounded(model))


@cache
def _list_unbounded(model: ModelInfo[Any]) -> set[str]:
    """Return the parameters of the columns without a maximum length."""
    return {internal(name) for name in (*preparer_of(model).unbounded, *model.documents)}


def fill(model: ModelInfo[Any], entities: Sequence[Any], rows: Sequence[Row]) -> None:
    """Make each object stand for its row, which must have been through `model.read`."""
    names = tuple(model.columns)
    identity_class = model.mapper.identity_key_from_primary_key(())[0]
    for entity, row in zip(entities, rows, strict=True):
        entity.__dict__.update(zip(names, row, strict=False))
        mark_stored(instance_state(entity), (identity_class, row[:1], None))


def _encode(model: ModelInfo[Any], names: Names, rows: Sequence[Values]) -> dict[str, Any]:
    preparer = preparer_of(model)
    parameters: dict[str, Any] = {IDENTITIES: (), NUMBER: list(range(len(rows)))}
    owners = rows if len(rows) > 1 else ()
    for name in names:
        codec = model.values[name]
        values = [row.get(name) for row in rows]
        if name in preparer.columns.required or not any(value is None for value in values):
            values = codec.send_many(values, owners)
        else:
            # If no row has a value, send an empty array. psycopg cannot infer the type of an array of NULLs, and
            # `unnest` pads the empty one with NULLs anyway.
            values = Check(codec.send).optional().column(values, owners)
            values = [] if values.count(None) == len(values) else values
        parameters[internal(name)] = values
    for pair in preparer.columns.differing:
        if not set(pair).issubset(names):
            continue
        # If a row has the same value in two columns that must differ, encode the rows one by one to raise the error.
        firsts, seconds = (parameters[internal(name)] for name in pair)
        if any(first == second for first, second in zip(firsts, seconds, strict=True)):
            for row in rows:
                preparer.encode({name: row[name] for name in pair})
    return parameters


def _input(model: ModelInfo[Any], names: Names) -> tuple[Any, dict[str, Any]]:
    source = numbered_rows({internal(name): model.values[name] for name in names})
    return source, {name: model.values[name].received(source.c[internal(name)]) for name in names}


@cache
def _insert(model: ModelInfo[Any], names: Names, *, skips_existing: bool) -> Query:
    _, values = _input(model, names)
    for name, column in model.columns.items():
        default = _build_default(model, name)
        if default is not None and name in values:
            # A column is sent for all rows as soon as one of them has a value. The others have NULL in that array, and
            # still need the default.
            values[name] = sa.func.coalesce(values[name], default)
        elif default is not None and column.default is not None:
            values[name] = default
    columns = [model.columns[name] for name in values]
    added = postgresql.insert(model.table).from_select(columns, sa.select(*values.values()), include_defaults=False)
    added = added.on_conflict_do_nothing() if skips_existing else added
    return model.query(added.returning(*model.columns.values()), writes=True, of_arrays=True)


def _build_default(model: ModelInfo[Any], name: str) -> Any:
    """Return the SQL for a column's constant or server default, or None if it has neither."""
    column: Any = model.columns[name]
    codec = model.values[name]
    if column.default is not None and column.default.is_scalar:
        return codec.received(sa.literal(codec.send(column.default.arg), codec.sent_as))
    if column.default is None and isinstance(column.server_default, sa.DefaultClause):
        default = column.server_default.arg
        return sa.cast(sa.literal(default, sa.Text) if isinstance(default, str) else default, column.type)
    return None


@cache
def _find(model: ModelInfo[Any], by: Names, known: Names) -> Query:
    source, values = _input(model, known)
    rows = model.selected.add_columns(source.c[NUMBER])
    key = {model.columns[name]: values.get(name) for name in by}  # A comparison with None is rendered as IS NULL.
    return model.query(look_up(source, model.where_equal(rows, key)), of_arrays=True)


@cache
def _lock(model: ModelInfo[Any]) -> Query:
    source, values = _input(model, ("id",))
    rows = sa.select(model.columns["id"], model.columns[preparer_of(model).columns.version or ""])
    rows = rows.where(model.columns["id"] == values["id"]).with_for_update(key_share=True)
    return model.query(look_up(source, rows), of_arrays=True)


@cache
def _update(model: ModelInfo[Any], names: Names, by: Names) -> Query:
    _, values = _input(model, names)
    columns = model.columns
    has_key = sa.and_(*(columns[name].is_not_distinct_from(values[name]) for name in by))
    # SQLAlchemy would otherwise apply the `onupdate` of the columns that a subclass has added to the table.
    kept = {column: column for column in model.table.c if column.onupdate and column not in set(columns.values())}
    changed = sa.update(model.table).where(seek_expression(columns["id"], values["id"]), has_key)
    changed = changed.values(kept | {columns[name]: values[name] for name in names if name not in ("id", *by)})
    return model.query(changed.returning(*columns.values()), writes=True, of_arrays=True)
