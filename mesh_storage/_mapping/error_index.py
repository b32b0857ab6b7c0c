"""Find the object of an `add_many` or `put_many` that an error is about.

These calls sort and split their objects, and send many of them in one statement. Tracking positions would slow down
every call, so this module examines the objects only after a failure. It returns None rather than guess.
"""

import re
from collections.abc import Collection, Sequence
from datetime import date, datetime
from typing import Any, cast
from uuid import UUID

import psycopg
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from mesh_storage._mapping.allowlist import has_insert_listener
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.column_values import REPEATED_KEY, preparer_of
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._postgres.error_translation import QUOTED, get_table_and_constraint
from mesh_storage.errors import AlreadyExistsError, ConflictError, InvalidInputError, MeshStorageError
from mesh_storage.models.constraints import find_constraint_columns

_KEY_VALUES = re.compile(r"[^(]*\((.*?)\)=\((.*)\)", re.DOTALL)
"""Matches the key in a DETAIL field. Unlike `KEY_DETAIL`, it also accepts an expression such as `lower(email)`."""
_ROW_VALUES = re.compile(r"[^(]*\((.*)\)", re.DOTALL)
_MAX_SHOWN_BYTES = 64
"""The server shortens each value of a rejected row to this length."""


def find_index(error: MeshStorageError, model: ModelInfo[Any], entities: Sequence[Any]) -> int | None:
    """Return the position of the object that has caused an error, or None if that is uncertain."""
    seen: set[int] = set()
    for index, entity in enumerate(entities):
        if not isinstance(entity, model.model) or id(entity) in seen:
            return index
        seen.add(id(entity))
    rows: list[dict[str, Any]] = [vars(entity) for entity in entities]
    if names := vars(error).get(REPEATED_KEY):
        return _find_repeated_key(rows, names, nullable={name for name in names if model.columns[name].nullable})
    cause = error.__cause__
    if isinstance(cause, DBAPIError):
        cause = cause.orig
    if isinstance(cause, psycopg.Error) and error.sqlstate is not None:
        return _find_rejected_by_server(error, cause, model, rows)
    if isinstance(error, ConflictError):
        return _find_stale(error, model, rows)
    if isinstance(error, InvalidInputError):
        return _find_invalid(error, model, rows)
    return None


def _find_repeated_key(rows: list[dict[str, Any]], names: Sequence[str], nullable: Collection[str] = ()) -> int | None:
    """Return the first row that has the key of an earlier one. A None counts as a value only in `nullable`."""
    seen: set[str] = set()
    for index, row in enumerate(rows):
        key = [row.get(name) for name in names]
        is_generated = any(row.get(name) is None and name not in nullable for name in names)
        if is_generated or any(is_sql(cast("type", value.__class__)) for value in key):
            continue
        if repr(key) in seen:
            return index
        seen.add(repr(key))
    return None


def _find_invalid(error: InvalidInputError, model: ModelInfo[Any], rows: list[dict[str, Any]]) -> int | None:
    """Validate the objects one at a time, until one fails for the same attribute."""
    preparer = preparer_of(model)
    names = [name for name in model.checked_columns if model.values[name].field == error.field]
    for pair in preparer.columns.differing:
        if pair[0] in names:
            names.append(pair[1])
    omitted: list[int] = []
    for index, row in enumerate(rows):
        values = {name: row[name] for name in names if row.get(name) is not None and not is_sql(row[name].__class__)}
        try:
            preparer.encode(values)
        except InvalidInputError as invalid:
            if invalid.field == error.field:
                return index
        if names and row.get(names[0]) is None and not model.columns[names[0]].nullable:
            omitted.append(index)
    # Each value is valid, so one is missing. The update of a row may omit it, but must not set it to None.
    explicit = [index for index in omitted if names[0] in rows[index]]
    if explicit:
        return explicit[0]
    return omitted[0] if len(omitted) == 1 and names[0] not in preparer.columns.filled_in else None


def _find_stale(error: ConflictError, model: ModelInfo[Any], rows: list[dict[str, Any]]) -> int | None:
    for index, row in enumerate(rows):
        key = tuple(row.get(name) for name in model.keys)
        version = row.get(preparer_of(model).columns.version or "")
        if error.compared == (model.name, key[0] if len(key) == 1 else key, version):
            return index
    return None


def _find_rejected_by_server(
    error: MeshStorageError, cause: psycopg.Error, model: ModelInfo[Any], rows: list[dict[str, Any]]
) -> int | None:
    """Compare the objects with the values that the server quotes. Under row-level security, it quotes no key or row."""
    table, constraint = get_table_and_constraint(cause)
    if table is None:
        # The server could not parse a value, such as an address for an INET column.
        quoted = QUOTED.search(cause.diag.message_primary or "")
        names = [name for name, codec in model.values.items() if codec.field == error.field]
        return next(iter(_match_key(model, rows, names, quoted[0][1:-1])), None) if quoted and names else None
    if table not in {mapped.name for mapped in model.mapper.tables}:
        return None
    detail = cause.diag.message_detail or ""
    if isinstance(cause, (psycopg.errors.NotNullViolation, psycopg.errors.CheckViolation)):
        shown = _ROW_VALUES.match(detail)
        return _match_row(model, rows, table, shown[1], cause.diag.column_name) if shown else None
    by_column = {column.name: name for name, column in model.columns.items()}
    matches: list[int] = []
    if key := _KEY_VALUES.match(detail):
        names = [by_column[word] for word in re.findall(r"\w+", key[1]) if word in by_column]
        matches = _match_key(model, rows, names, key[2], ignore_case="(" in key[1])
    if len(matches) == 1 or not isinstance(error, AlreadyExistsError):
        return next(iter(matches), None)
    # If two objects have the duplicate key, the first may be acceptable, but the second never is. That does not hold
    # for a partial index, which may not cover both.
    columns = find_constraint_columns(table, constraint)
    if not columns or not by_column.keys() >= set(columns) or _is_partial(model, constraint):
        return None
    if matches:
        return matches[1]
    if has_insert_listener(model.mapper):  # It may have replaced the values.
        return None
    return _find_repeated_key(rows, [by_column[column] for column in columns])


def _is_partial(model: ModelInfo[Any], index_name: str | None) -> bool:
    indexes: list[sa.Index] = [index for table in model.mapper.tables for index in getattr(table, "indexes", ())]
    return any(
        index.name == index_name and index.dialect_kwargs.get("postgresql_where") is not None for index in indexes
    )


def _match_key(
    model: ModelInfo[Any], rows: list[dict[str, Any]], names: list[str], shown: str, *, ignore_case: bool = False
) -> list[int]:
    """Return the positions of the rows whose values for these attributes are those that the server has shown."""
    # The server prints NULL and the text "null" alike. If any object has that text, a None must not match it.
    has_text_null = any(_render(model, name, row.get(name)) == "null" for row in rows for name in names)
    null = "" if has_text_null else "null"
    matches: list[int] = []
    for index, row in enumerate(rows):
        text = ", ".join(_render(model, name, row.get(name)) or null for name in names)
        if text == shown or (ignore_case and text.casefold() == shown.casefold()):
            matches.append(index)
    return matches


def _match_row(
    model: ModelInfo[Any], rows: list[dict[str, Any]], table: str, shown: str, null_column: str | None
) -> int | None:
    """Return the position of the row whose values all occur in the rejected row. Their order there is unknown."""
    nulls = [name for name, column in model.columns.items() if column.name == null_column]
    overwritten = preparer_of(model).columns.overwritten
    # Compare only the values that the server prints as they were sent. A padded CHAR, for example, would rule out the
    # rejected object, and might leave another one as the only match.
    names = [
        name
        for name, column in model.columns.items()
        if column.table.name == table and name not in overwritten and _is_printed_as_sent(column.type)
    ]
    matches: list[int] = []
    for index, row in enumerate(rows):
        texts = [text for name in names if (text := _render(model, name, row.get(name)))]
        short = [text for text in texts if len(text.encode()) <= _MAX_SHOWN_BYTES]
        if all(f", {text}, " in f", {shown}, " for text in short) and all(row.get(name) is None for name in nulls):
            matches.append(index)
    distinct = {repr([rows[index].get(name) for name in model.columns]) for index in matches}
    return matches[0] if len(distinct) == 1 else None


def _is_printed_as_sent(column_type: object) -> bool:
    if isinstance(column_type, sa.TypeDecorator):
        return _is_printed_as_sent(column_type.impl_instance)
    is_padded = isinstance(column_type, sa.CHAR)
    return isinstance(column_type, (sa.String, sa.Integer, sa.Boolean, sa.Date)) and not is_padded


def _render(model: ModelInfo[Any], name: str, value: object) -> str | None:
    """Return a value as the server prints it, or None if that depends on the server or on the column's type."""
    if value is None or name not in model.checked_columns or is_sql(cast("type", value.__class__)):
        return None
    if not isinstance(value, (str, int, UUID, date)) or isinstance(value, datetime):
        return None
    try:
        sent = model.values[name].send(value)
    except InvalidInputError:  # A listener may have been about to convert it.
        return None
    if isinstance(sent, bool):
        return "t" if sent else "f"
    return str(sent)
