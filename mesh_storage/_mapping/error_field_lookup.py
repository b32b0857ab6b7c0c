"""Find the attribute whose value the server rejected."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import psycopg
from sqlalchemy.exc import StatementError

from mesh_storage._mapping.column_codecs import ColumnCodec, is_sql
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._postgres.error_translation import QUOTED
from mesh_storage.errors import InvalidInputError, MeshStorageError

_DATA_EXCEPTION = "22"
_PARAMETER_CONTEXT = re.compile(r".*\$\d+ = '.*'")
"""The CONTEXT field of an error in parsing a bound parameter, which is how a Session sends values."""


def with_field(
    error: MeshStorageError, model: ModelInfo[Any], rows: Sequence[Mapping[str, Any]]
) -> InvalidInputError | None:
    """Return an error that names the attribute that the server rejected, or None if it cannot be identified.

    Values of types such as INET are sent as text and cast by the server. The error for a failed cast does not name the
    column, but it does quote the value or name the type.
    """
    cause = error.__cause__
    if not isinstance(cause, StatementError) and not (isinstance(error, InvalidInputError) and error.field is None):
        return None
    columns = {name: model.values[name] for name in model.checked_columns}
    try:
        sent = {name: _encode(codec, [row[name] for row in rows if name in row]) for name, codec in columns.items()}
    except InvalidInputError as invalid:
        return invalid
    if not isinstance(cause, psycopg.Error):
        return None
    diag = cause.diag
    # An error from other code, such as a trigger, cannot be traced to an attribute.
    if diag.context and not _PARAMETER_CONTEXT.fullmatch(diag.context):
        return None
    if not (diag.datatype_name or (cause.sqlstate or "").startswith(_DATA_EXCEPTION)):
        return None
    quoted = QUOTED.search(diag.message_primary or "")
    unquoted = QUOTED.sub("", diag.message_primary or "")
    words = {diag.datatype_name, *re.findall(r"\w+", unquoted), (diag.source_file or "").removesuffix(".c")}

    def evidence(name: str) -> tuple[bool, bool, bool]:
        text = quoted[0][1:-1] if quoted else None
        contains_text = text is not None and any(text in value for value in sent[name])
        return contains_text, not words.isdisjoint(columns[name].type_words), text in sent[name]

    ranked = sorted(((evidence(name), name) for name in columns if sent[name] and columns[name].is_cast), reverse=True)
    if not ranked:
        return None
    (best, name), *others = ranked
    contains_text, _, _ = best
    # If several columns match the type named in the error, the rejected attribute cannot be identified.
    if not any(best) or (not contains_text and any(found == best for found, _ in others)):
        return None
    values = columns[name]
    return InvalidInputError(
        f"{values.field} must be a valid {values.type_name}; the server rejected it (SQLSTATE {error.sqlstate})",
        field=values.field,
        sqlstate=error.sqlstate,
        constraint=error.constraint,
    )


def _encode(codec: ColumnCodec, values: list[Any]) -> list[str]:
    given = (value for value in values if (codec.is_decorated or value is not None) and not is_sql(value.__class__))
    return [text for text in map(codec.send, given) if isinstance(text, str)]
