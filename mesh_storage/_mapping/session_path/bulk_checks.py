"""Check the rows of a Session's bulk writes for mistakes that SQLAlchemy would ignore, or would not explain."""

from collections.abc import Iterable, Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import ORMExecuteState
from sqlalchemy.sql import visitors

from mesh_storage.errors import InvalidInputError
from mesh_storage.models.inspection import LABELS
from mesh_storage.models.labels import has_library_labels


def check_bulk_statement(executed: ORMExecuteState) -> None:
    rows = executed.parameters
    if rows and (executed.is_insert or executed.is_update) and executed.bind_mapper is not None:
        check_bulk_labels(executed.bind_mapper, [rows] if isinstance(rows, Mapping) else rows, executed.statement)
    _check_versions(executed)


def check_bulk_labels(entity: Any, rows: Iterable[Mapping[str, Any]], statement: Any = None) -> None:
    """Reject `labels` in the rows of a session's bulk write, because SQLAlchemy ignores keys that are not mapped."""
    model = sa.inspect(entity).class_
    if not has_library_labels(model) or not any("labels" in row for row in rows):
        return
    if not any(isinstance(part, sa.BindParameter) and part.key == "labels" for part in visitors.iterate(statement)):
        field = f"{model.__name__}.labels"
        raise InvalidInputError(f"{field} is named {LABELS} in the rows of a bulk write; rename the key", field=field)


def _check_versions(executed: ORMExecuteState) -> None:
    """Raise a clear error if a bulk UPDATE by primary key omits the row versions. SQLAlchemy would raise `KeyError`."""
    mapper = executed.bind_mapper
    statement = executed.statement
    rows = executed.parameters
    if mapper is None or mapper.version_id_col is None or not isinstance(rows, list):
        return
    name = mapper.get_property_by_column(mapper.version_id_col).key
    if isinstance(statement, sa.Update) and statement.whereclause is None and any(name not in row for row in rows):
        raise InvalidInputError(
            f"a bulk update by primary key needs the {name} of each row, as it was read; or select the rows with "
            f"update({mapper.class_.__name__}).where(...)",
            field=name,
        )
