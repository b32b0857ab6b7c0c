"""The changes of all watched aggregates since a cursor."""

from __future__ import annotations

from collections.abc import Iterable

from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.changefeed.app_tables import LOOK_UP, service_tables
from mesh_storage.changefeed.cursor import CURSOR, Cursor, cursor_of, decode
from mesh_storage.changefeed.sql import PART_SIZE, ChangeQuery, query_of, split_names
from mesh_storage.changefeed.types import Batch, Watchable
from mesh_storage.kv.prefix_range import key_range
from mesh_storage.postgres.spool import Spool
from mesh_storage.postgres.statement import Row


class AsyncChangeReader:
    """Reads the changes of the aggregates that a caller has named, of which a service's own tables are looked up."""

    def __init__(self, aggregates: Iterable[Watchable], prefix: str) -> None:
        self._ours, self._service_tables = split_names(aggregates)
        self._keys = key_range(prefix)
        self._query = None if self._service_tables else query_of(*self._ours)

    async def read(
        self, transaction: AsyncTransaction, since: Cursor | None, limit: int | None = None
    ) -> tuple[ChangeQuery, Cursor, list[Row] | None]:
        """Return the query of a batch, its cursor, and its rows: None if there are `limit` changes or more."""
        while True:
            query = self._query or await self._look_up(transaction)
            rows = await transaction.fetch_all(query.whole[since is None], self._parameters(since, limit))
            now, number, changed = query.read(rows, since)
            if number is not None:
                return query, now, changed if limit is None or number < limit else None
            self._query = None

    async def read_into(
        self, spool: Spool, transaction: AsyncTransaction, since: Cursor | None
    ) -> tuple[ChangeQuery, Cursor]:
        """Write the rows of a batch of any size to a spool, in a transaction with one snapshot."""
        query = await self._look_up(transaction)

        def take(rows: list[Row]) -> None:
            query.check(rows)
            spool.append(rows)

        (row,) = await transaction.fetch_all(CURSOR)
        now = cursor_of(row, since)
        await transaction.stream(query.streamed[since is None], self._parameters(since, None), take, PART_SIZE)
        return query, now

    def forget(self) -> bool:
        """Look own tables up again, if any were; return whether that may help where a column is missing."""
        if not self._service_tables or self._query is None:
            return False
        self._query = None
        return True

    async def _look_up(self, transaction: AsyncTransaction) -> ChangeQuery:
        """Return the query for the columns that own tables have now."""
        names = self._service_tables
        rows = await transaction.fetch_all(LOOK_UP, {"names": list(names)}) if names else []
        self._query = query_of(*self._ours, *service_tables(names, rows))
        return self._query

    def _parameters(self, since: Cursor | None, limit: int | None) -> dict[str, object]:
        return {**self._keys, "limit": limit, "snapshot": None if since is None else since.snapshot}


class AsyncChangeRepository:
    """What changed, whoever wrote.

    In `meshes`, `nodes`, `routes`, `state`, `runtime_config` and `routing_table`, and in a service's own tables.
    Of `node_states`, it is who is lost and who is back.
    """

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._transaction = transaction

    async def since(self, cursor: str | None, aggregates: Iterable[Watchable], prefix: str = "") -> Batch:
        """Return the last change of every key that changed since a cursor, or all that is there if it is None.

        One statement reads all of it into memory, as of one moment: of the statement, or of the transaction's snapshot
        at "repeatable read" and "serializable". `storage.watch` reads a large batch in parts.

        Args:
            cursor: The cursor of a batch, or None.
            aggregates: Names of repositories, such as `["state", "runtime_config"]`, and of own tables for which a
                migration has called `schema.watch_table`; or models, whose objects the entries are then.
            prefix: Only keys that start with it.

        Raises:
            CompactedError: The changes since the cursor are no longer kept, or it is from before a restore, a TRUNCATE
                or a failover; begin anew with None.
            ConfigurationError: The server is a standby.
            InvalidInputError: An argument is invalid, or this unit of work has itself changed what can be watched.
        """
        query, now, rows = await AsyncChangeReader(aggregates, prefix).read(self._transaction, decode("cursor", cursor))
        return Batch(query.changes(rows or []), str(now))

    async def cursor(self) -> str:
        """Return the cursor of this moment: what is committed later comes after it.

        In a unit of work at "repeatable read" or "serializable" it is the cursor of its snapshot, so that a listing
        and the changes after it make a whole.

        Raises:
            ConfigurationError: The server is a standby.
        """
        (row,) = await self._transaction.fetch_all(CURSOR, {})
        return str(cursor_of(row))
