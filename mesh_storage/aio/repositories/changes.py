"""Read the changes to watched tables since a cursor."""

from collections.abc import Iterable
from functools import partial

from mesh_storage._call_modes import reads
from mesh_storage._features.changes.cursor import CURSOR, Cursor, cursor_of, decode, find_earliest, omit_xmin
from mesh_storage._features.changes.spool import Spool
from mesh_storage._features.changes.sql import LARGEST_WHOLE, PART_SIZE, ChangeQuery, VisibleKeys, query_of, split_names
from mesh_storage._features.changes.table_states import create_changed_error
from mesh_storage._features.changes.tables import LOOK_UP, service_tables
from mesh_storage._features.changes.types import WATCHABLE, Batch, Watchable
from mesh_storage._features.kv.sql import key_range
from mesh_storage._features.kv.timing import RESERVED_PREFIX
from mesh_storage._postgres.statement import Parameters, Row, Statement
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories._table_check import AsyncTableCheck


async def fit_to_role(transaction: AsyncTransaction, statement: Statement) -> Statement:
    """Return the form of a statement on the change log that the storage's role may execute."""
    await transaction.connect()  # A lazy storage has not checked its privileges yet.
    return omit_xmin(statement) if transaction.pool.server.hides_xmin else statement


async def _fetch_for_role(transaction: AsyncTransaction, statement: Statement, parameters: Parameters) -> list[Row]:
    return await transaction.fetch_all(await fit_to_role(transaction, statement), parameters)


class AsyncChangeReader:
    """Reads the changes to the requested tables, looking up the columns of any application tables first."""

    def __init__(self, aggregates: Iterable[Watchable], prefix: str, *, for_mirror: bool = False) -> None:
        self._is_for_mirror = for_mirror
        self._query_of = partial(query_of, reports_expiry=for_mirror)
        self._library_tables, self._app_tables = split_names(aggregates)
        self._keys = key_range(prefix)
        self.prefix = prefix
        self.visible = VisibleKeys()
        is_reserved = prefix.startswith(RESERVED_PREFIX)
        self.sharing_key = (*self._library_tables, *self._app_tables.items(), for_mirror, is_reserved)
        """A value that is equal for the readers that `read_for_many` can serve together."""
        self._query = None if self._app_tables else self._query_of(*self._library_tables)

    def list_tables(self) -> list[str]:
        """Return the names of the tables in the database."""
        return [*(WATCHABLE[watched.name].table.name for watched in self._library_tables), *self._app_tables]

    async def read(
        self, transaction: AsyncTransaction, since: Cursor | None, limit: int | None = None
    ) -> tuple[ChangeQuery, Cursor, list[Row] | None]:
        """Read one batch of changes, and return the query that was used, the new cursor and the rows.

        The rows are None if the batch has `limit` or more changes.
        """
        is_first = since is None
        while True:
            query = self._query or await self._look_up(transaction)
            statement = query.select_whole(is_first=is_first)
            rows = await _fetch_for_role(transaction, statement, self._parameters(since, limit))
            now, number, changed = query.read(rows, since)
            if number is not None:
                await self._check_tables(transaction, query, rows[0], since)
                self.visible.begin_batch(is_secured=query.is_secured(rows), is_first=is_first)
                self.visible.check(query, changed)
                return query, now, changed if limit is None or number < limit else None
            self._query = None

    async def read_for_many(
        self, transaction: AsyncTransaction, positions: list[tuple[Cursor, str]]
    ) -> tuple[ChangeQuery, list[tuple[Cursor, list[Row]]]] | None:
        """Return the new cursor and the rows for each cursor and prefix, or None if each needs its own query."""
        if (query := self._query) is None:
            return None
        prefixes = [*{prefix for _, prefix in positions}]
        parameters = {
            **key_range(RESERVED_PREFIX if self.prefix.startswith(RESERVED_PREFIX) else ""),
            "prefixes": prefixes,
            "limit": LARGEST_WHOLE + 1,
            "snapshot": find_earliest({cursor for cursor, _ in positions}).snapshot,
        }
        rows = await _fetch_for_role(transaction, query.select_shared, parameters)
        parts = query.divide(rows, positions)
        return None if parts is None else (query, parts)

    async def read_into(
        self, spool: Spool, transaction: AsyncTransaction, since: Cursor | None
    ) -> tuple[ChangeQuery, Cursor]:
        """Write a batch of any size to a spool. The transaction must use a single snapshot."""
        query = await self._look_up(transaction)

        def take(rows: list[Row]) -> None:
            query.check(rows)
            self.visible.check(query, rows)
            spool.append(rows)

        (row,) = await transaction.fetch_all(await fit_to_role(transaction, query.select_cursor))
        now = cursor_of(row, since)
        await self._check_tables(transaction, query, row, since)
        statement = await fit_to_role(transaction, query.select_streamed(is_first=since is None))
        await transaction.perform(transaction.begin)
        await transaction.perform(
            transaction.connection.stream, statement, self._parameters(since, None), take, PART_SIZE
        )
        return query, now

    def forget(self) -> bool:
        """Discard the cached columns of application tables, and return whether any were cached."""
        if not self._app_tables or self._query is None:
            return False
        self._query = None
        return True

    async def _check_tables(
        self, transaction: AsyncTransaction, query: ChangeQuery, row: Row, since: Cursor | None
    ) -> None:
        """Raise `CompactedError` if the log lacks any change after `since`, such as the rows of an attached table."""
        if since is None:
            return
        for doubt in query.list_doubts(row, since):
            check = AsyncTableCheck(partial(_fetch_for_role, transaction), doubt, since)
            # A mirror reloads its dictionaries after a new column, so that all of them have the same keys.
            keeps_dictionaries = self._is_for_mirror and doubt.table.model is None
            if not await check.is_log_complete(allows_new_columns=not keeps_dictionaries):
                raise create_changed_error()

    async def _look_up(self, transaction: AsyncTransaction) -> ChangeQuery:
        """Build the query for the current columns of the application tables."""
        names = self._app_tables
        rows = await transaction.fetch_all(LOOK_UP, {"names": list(names)}) if names else []
        tables = service_tables(names, rows, has_tenant=transaction.pool.tenancy is not None)
        self._query = self._query_of(*self._library_tables, *tables)
        return self._query

    def _parameters(self, since: Cursor | None, limit: int | None) -> dict[str, object]:
        return {**self._keys, "limit": limit, "snapshot": None if since is None else since.snapshot}


class AsyncChangeRepository:
    """The change feed, which reports the changes made by any writer."""

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._transaction = transaction

    @reads
    async def since(self, cursor: str | None, aggregates: Iterable[Watchable], prefix: str = "") -> Batch:
        """Return the latest change of each key since `cursor`, or all current entries if `cursor` is None.

        It reads the whole batch into memory from one snapshot, which above READ COMMITTED is the transaction's.

        Args:
            cursor: The cursor of an earlier batch.
            aggregates: The tables, as for `watch`.
            prefix: The prefix of the keys to include.

        Raises:
            CompactedError: The cursor is outdated, as for `watch`.
            ConfigurationError: The server is a standby.
            InvalidInputError: An argument is invalid, or this unit of work has already written to a table that can be
                watched.
        """
        query, now, rows = await AsyncChangeReader(aggregates, prefix).read(self._transaction, decode("cursor", cursor))
        return Batch(query.changes(rows or []), str(now))

    @reads
    async def cursor(self) -> str:
        """Return a cursor for the current position, from which `since` returns the changes committed later.

        Above READ COMMITTED, it matches the transaction's snapshot, so you can list a table there and then miss no
        change.

        Raises:
            ConfigurationError: The server is a standby.
        """
        (row,) = await self._transaction.fetch_all(await fit_to_role(self._transaction, CURSOR))
        return str(cursor_of(row))
