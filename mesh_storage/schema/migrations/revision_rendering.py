"""Correct the parts of a generated revision that would not run as Alembic writes them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import sqlalchemy as sa
from sqlalchemy.schema import conv

from mesh_storage._adapters.alembic import get_options

_FOREIGN_KEY_OPTIONS = ("onupdate", "ondelete", "initially", "deferrable", "use_alter", "match")


def render_item(first: Callable[..., Any] | None, kind: str, item: Any, context: Any) -> Any:
    """Implement Alembic's hook of this name. `first` is the application's hook, which takes precedence."""
    rendered = first(kind, item, context) if first else False
    if rendered is not False:
        return rendered
    if kind == "type":
        module = item.__class__.__module__
        is_user_type = not module.startswith("sqlalchemy.")
        if is_user_type and get_options(context.migration_context)["user_module_prefix"] is None:
            context.imports.add(f"import {module}")  # Alembic qualifies the type with this module.
    return _render_foreign_key(item, context) if kind == "foreign_key" else False


def _render_foreign_key(copied: sa.ForeignKeyConstraint, context: Any) -> str | Literal[False]:
    """Render a reference to a table without a schema. Alembic would prefix the schema of the referring metadata."""
    table: sa.Table | None = context.table_key_to_table.get(copied.table.key)
    if table is None or table.metadata.schema is None:
        return False
    columns = [key.parent.name for key in copied.elements]
    matches = (
        known
        for known in table.foreign_key_constraints
        if [key.parent.name for key in known.elements] == columns
        and (known.referred_table.schema, known.referred_table.name) == (None, copied.referred_table.name)
    )
    if (constraint := next(matches, None)) is None:
        return False
    name = constraint.name
    arguments = [
        repr([str(key.parent.name) for key in constraint.elements]),
        repr([f"{key.column.table.name}.{key.column.name}" for key in constraint.elements]),
        *(f"{option}={value!r}" for option in _FOREIGN_KEY_OPTIONS if (value := getattr(constraint, option))),
    ]
    if isinstance(name, str):
        arguments.append(f"name=op.f({str(name)!r})" if isinstance(name, conv) else f"name={name!r}")
    prefix = get_options(context.migration_context)["sqlalchemy_module_prefix"] or ""
    return f"{prefix}ForeignKeyConstraint({', '.join(arguments)})"
