"""The tenant column of an application's model."""

from typing import Any
from weakref import WeakSet

from sqlalchemy import Column, Table, Text, event, text
from sqlalchemy.orm import MappedColumn, mapped_column

CURRENT_TENANT = "NULLIF(current_setting('app.tenant'::text, true), ''::text)"
"""The SQL for the transaction's tenant, or NULL. Alembic compares it with the server's spelling of the default."""
TENANT_TABLES = WeakSet[Table[Any]]()
"""The tables of the models that declare a tenant column."""


def tenant_column(**options: Any) -> MappedColumn[Any]:
    """Declare the column that `schema.isolate_table` adds to an application's table.

    Write `tenant: Mapped[str] = models.tenant_column()` in the model. The database assigns the current tenant to each
    new row. In a dataclass, the field has a default.

    Args:
        **options: Other arguments of `mapped_column`, such as `primary_key` or `index`.
    """
    # `default` is the only dataclass option that an ordinary model accepts too.
    declared = mapped_column(
        "tenant", Text, nullable=False, default=None, server_default=text(CURRENT_TENANT), **options
    )
    event.listen(declared.column, "after_parent_attach", _note_table, propagate=True)  # A mixin's column is copied.
    return declared


def is_tenant_column(column: Column[Any]) -> bool:
    """Return whether `tenant_column` has declared a column."""
    return column.name == "tenant" and column.table in TENANT_TABLES


def _note_table(_column: Column[Any], table: Table[Any]) -> None:
    TENANT_TABLES.add(table)
