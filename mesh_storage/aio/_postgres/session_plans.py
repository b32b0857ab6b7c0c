"""Give the statements that the Session sends for the library's tables the planner settings of `query_plans.py`.

The same hook limits the size of the statements with which SQLAlchemy inserts many rows.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

from sqlalchemy.engine.interfaces import ExecuteStyle

from mesh_storage._adapters.sqlalchemy.shared_defaults import CopyingContext
from mesh_storage._postgres.row_sizes import limit_page_size, refers_ahead
from mesh_storage._postgres.statement import FORCES_PLAN, Plan, Statement
from mesh_storage.aio._concurrency.primitives import call_back
from mesh_storage.models.table_names import TABLES

_PAGE_SIZE = "insertmanyvalues_page_size"


@cache
def _describe(command: str, table: str) -> Statement:
    """Return a stand-in for the Session's statement, with just enough SQL to choose its settings."""
    return Statement(f"{command} {table}", plan=Plan.FORCED)


@cache
def _list_keys(table: Any) -> set[str]:
    return {column.key for column in table.c if column.foreign_keys or column.primary_key}


class AsyncPlanningContext(CopyingContext):
    """The execution of one statement. After an error, the rollback restores the settings."""

    _restore: Sequence[bytes] = ()

    def pre_exec(self) -> None:
        super().pre_exec()
        if self.execute_style is ExecuteStyle.INSERTMANYVALUES:
            self._limit_page_size()
        connection: Any = self.root_connection.connection.driver_connection
        table = self.execution_options.get(FORCES_PLAN) or (connection.is_flushing and self._find_flushed_table())
        if not table:
            return
        if not self.is_crud:
            command = "FROM"
        elif self.isinsert:
            command = "INSERT INTO"
        elif self.isupdate:
            command = "UPDATE"
        else:
            command = "DELETE FROM"
        wrapping = connection.choose_wrapping(_describe(command, table))
        if wrapping:
            apply, self._restore = wrapping.in_transaction
            call_back(connection.command(b"; ".join(apply)))

    def post_exec(self) -> None:
        super().post_exec()
        if self._restore:
            connection: Any = self.root_connection.connection.driver_connection
            call_back(connection.command(b"; ".join(self._restore)))

    def _limit_page_size(self) -> None:
        compiled: Any = self.compiled
        rows: Any = self.parameters
        keys = {escaped: key for key, escaped in compiled.escaped_bind_names.items()}  # A name may contain a space.
        columns = {keys.get(name, name): [row.get(name) for row in rows] for name in rows[0]}
        configured = self.execution_options.get(_PAGE_SIZE, self.dialect.insertmanyvalues_page_size)
        size = limit_page_size(columns.values(), configured)
        if size < configured and not refers_ahead(compiled.statement.table, columns):
            self.execution_options = self.execution_options.union({_PAGE_SIZE: size})

    def _find_flushed_table(self) -> str | None:
        """Return the library table of a write that needs the settings, for example to check foreign keys."""
        compiled: Any = self.compiled
        table = compiled.statement.table if self.is_crud else None
        if table is None or table.name not in TABLES:
            return None
        # The settings cost two round trips. Only meshes are so narrow that a lookup may scan a thousand of them.
        is_lookup = self.isupdate and _list_keys(table).isdisjoint(compiled.column_keys)
        if is_lookup and table.name != "mesh":
            return None
        return str(table.name)
