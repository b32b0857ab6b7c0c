"""Decide whether a cursor is still valid for a table whose description has changed."""

from collections.abc import Awaitable, Callable

from psycopg.sql import Identifier

from mesh_storage._features.changes import table_checks
from mesh_storage._features.changes.cursor import Cursor
from mesh_storage._features.changes.table_checks import Doubt, select_older_row, select_unlogged_row
from mesh_storage._features.changes.table_states import Description
from mesh_storage._postgres.statement import Parameters, Row, Statement


class AsyncTableCheck:
    """One search for changes of a table that the log lacks. Whatever it cannot rule out counts as such a change."""

    def __init__(
        self, fetch: Callable[[Statement, Parameters], Awaitable[list[Row]]], doubt: Doubt, since: Cursor
    ) -> None:
        self._fetch_all = fetch
        self._table, self._description, self._then = doubt
        self._oid = int(self._description.table)
        self._parameters = {"table": self._oid, "xmin": since.xmin, "snapshot": since.snapshot}

    async def is_log_complete(self, *, allows_new_columns: bool) -> bool:
        """Return whether the log has all changes of the rows' values since the cursor."""
        has_same_definition = self._then.definition == self._description.state.definition
        if not has_same_definition and not (allows_new_columns and await self._has_only_gained_empty_columns()):
            return False
        if self._description.may_be_converted(self._then) and not await self._has_only_moved_its_rows():
            return False
        partitions = self._description.list_partitions()
        old = partitions[: self._then.partition_count]
        if not self._description.keeps_partitions(self._then) and not await self._have_only_moved_their_rows(old):
            return False
        return await self._have_brought_no_rows(partitions[len(old) :])

    async def _has_only_gained_empty_columns(self) -> bool:
        statement = table_checks.select_earlier_descriptions(self._table)
        ids = [self._oid, *self._description.list_partitions()]
        for line, added, has_implicit_values in await self._fetch(statement, ids=ids):
            without_added = Description(line)
            if without_added.state.definition != self._then.definition:
                continue
            # A rewrite stores a column's default in the rows, and removes its trace from the catalog.
            has_same_files = without_added.state.file == self._then.file and without_added.keeps_partitions(self._then)
            if has_same_files and not has_implicit_values:
                return True
            has_value = " OR ".join(f"num_nonnulls({Identifier(name).as_string()}) > 0" for name in added)
            return await self._may_read_all() and not await self._fetch(select_unlogged_row(self._table, has_value))
        return False

    async def _has_only_moved_its_rows(self) -> bool:
        if not await self._may_read_all():
            return False
        if await self._fetch(select_older_row(self._table)):
            return True
        # If the log has every row, as for an empty table, then only a conversion of the keys would go unreported.
        ((has_same_key,),) = await self._fetch(table_checks.HAS_SAME_KEY)
        return has_same_key and not await self._fetch(select_unlogged_row(self._table))

    async def _have_only_moved_their_rows(self, partitions: list[int]) -> bool:
        if len(partitions) < self._then.partition_count or not await self._may_read_all():
            return False
        described = await self._fetch(table_checks.DESCRIBE_PARTITIONS, ids=partitions)
        for is_inside, was_attached, has_same_file in described:
            if not was_attached:
                return False
            if not has_same_file and not await self._fetch(select_older_row(self._table, is_inside)):
                return False
        return True

    async def _have_brought_no_rows(self, new_partitions: list[int]) -> bool:
        if not new_partitions:
            return True
        described = await self._fetch(table_checks.DESCRIBE_PARTITIONS, ids=new_partitions)
        is_inside = " OR ".join(condition for condition, *_ in described)
        return not await self._fetch(select_unlogged_row(self._table, is_inside, limit=None))

    async def _may_read_all(self) -> bool:
        return await self._fetch(table_checks.MAY_READ_ALL) == [(True,)]

    async def _fetch(self, statement: Statement, **parameters: object) -> list[Row]:
        return await self._fetch_all(statement, {**self._parameters, **parameters})
