"""Check the node labels that a Session writes, because it bypasses the repositories."""

from collections.abc import Iterable, Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy.sql import visitors

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.labels import check_labels
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Node
from mesh_storage.models.inspection import LABELS
from mesh_storage.models.labels import has_library_labels


def check_changed_labels(entities: Iterable[object]) -> None:
    """Validate the node labels that a session is about to write."""
    for entity in entities:
        if isinstance(entity, Node):
            state = sa.inspect(entity)
            labels = state.dict.get(LABELS)
            is_written = not state.has_identity or LABELS in originals_of(state)
            if is_written and labels is not None and not is_sql(labels.__class__):
                check_labels(f"{type(entity).__name__}.labels", labels)


def check_bulk_labels(entity: Any, rows: Iterable[Mapping[str, Any]], statement: Any = None) -> None:
    """Reject `labels` in the rows of a session's bulk write, because SQLAlchemy ignores keys that are not mapped."""
    model = sa.inspect(entity).class_
    if not has_library_labels(model) or not any("labels" in row for row in rows):
        return
    if not any(isinstance(part, sa.BindParameter) and part.key == "labels" for part in visitors.iterate(statement)):
        field = f"{model.__name__}.labels"
        raise InvalidInputError(f"{field} is named {LABELS} in the rows of a bulk write; rename the key", field=field)
