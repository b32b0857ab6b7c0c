"""Look up the constraint that a server error names in the declarations of the mapped tables."""

from collections.abc import Iterator, Sequence
from typing import Any

import sqlalchemy as sa

from mesh_storage.models.base import Base
from mesh_storage.models.inspection import REGISTRIES


def find_constraint_columns(table_name: str, constraint_name: str | None) -> list[str]:
    """Return the column names of a constraint or index, or an empty list if no model declares it."""
    for table in _list_tables(table_name):
        declared: list[Any] = [*table.constraints, *table.indexes]
        for constraint in declared:
            columns = [column.name for column in constraint.columns]
            if constraint_name == (constraint.name or _build_default_name(constraint, table_name, columns)):
                return columns
    return []


def has_foreign_key(table_name: str, columns: Sequence[str]) -> bool:
    """Return whether a model declares a foreign key of these columns."""
    return any(
        [column.name for column in constraint.columns] == columns
        for table in _list_tables(table_name)
        for constraint in table.foreign_key_constraints
    )


def _list_tables(name: str) -> Iterator[sa.Table]:
    for registry in (Base.registry, *REGISTRIES):
        for table in registry.metadata.tables.values():
            if table.name == name:
                yield table


def _build_default_name(constraint: object, table_name: str, columns: list[str]) -> str:
    """Return the name that PostgreSQL gives to an unnamed key, unless that name is too long or already taken."""
    if isinstance(constraint, sa.PrimaryKeyConstraint):
        return f"{table_name}_pkey"
    suffix = "fkey" if isinstance(constraint, sa.ForeignKeyConstraint) else "key"
    return "_".join([table_name, *columns, suffix])
