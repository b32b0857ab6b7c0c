"""The base classes of the runtime repositories: pagination, and operations by primary key."""

import builtins
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from dataclasses import replace
from operator import itemgetter
from typing import Any

from mesh_storage._call_modes import autocommits, reads, streams_pages_of
from mesh_storage._mapping import validation
from mesh_storage._mapping.pagination import MAX_ROWS, Page, Position, StreamCursor, decode, encode
from mesh_storage._mapping.table_sql import TableStatements
from mesh_storage._postgres.statement import Row, Statement, StatementVariants
from mesh_storage.aio._features.citus.shards import is_single_server
from mesh_storage.aio._features.citus.writers import AsyncCitusWriter, AsyncServerWriter, AsyncWriter
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import NotFoundError
from mesh_storage.models.base import Base

_NO_LIMIT = 2**31 - 2


def _check_limit(limit: int | None) -> int:
    if limit is None:
        return _NO_LIMIT
    return min(_NO_LIMIT, validation.integer("limit", limit, 0, 2**31 - 1))


class AsyncPaginator[T]:
    """Keyset pagination. Each page or batch is fetched by one statement that starts after the previous sort key."""

    def __init__(
        self,
        fetch: Callable[[Position | None, int], Awaitable[list[Row]]],
        load: Callable[[list[Row]], Iterable[T]],
        position: Callable[[Row], Position] = itemgetter(slice(1)),
        *shapes: tuple[type[str | int], ...],
    ) -> None:
        """Initialize the paginator with functions that fetch rows, load items and extract a row's sort key.

        The sort key defaults to the first column. `shapes` lists the column types that a cursor's sort key may have,
        including the types in older cursor formats.
        """
        self._fetch = fetch
        self._load = load
        self._position = position
        self._shapes = shapes or ((str,),)

    async def page(self, after: str | StreamCursor | None, limit: int) -> Page[T]:
        """Return up to `limit` rows after the cursor `after`."""
        validation.integer("limit", limit, 1, MAX_ROWS)
        position = None if after is None or isinstance(after, StreamCursor) else decode(after, *self._shapes)
        rows = await self._fetch(position, limit + 1)
        next_cursor = encode(self._position(rows[limit - 1])) if len(rows) > limit else None
        return Page(list(self._load(rows[:limit])), next_cursor)

    async def fetch_first(self, limit: int | None) -> list[T]:
        """Return up to `limit` rows with one statement."""
        return list(self._load(await self._fetch(None, _check_limit(limit))))

    def stream(self, batch_size: int) -> AsyncGenerator[T]:
        """Yield all rows in batches of `batch_size`. No server-side cursor stays open between batches."""
        validation.integer("batch_size", batch_size, 1, MAX_ROWS)
        return self._rows(batch_size)

    async def _rows(self, batch_size: int) -> AsyncGenerator[T]:
        position = None
        while True:
            rows = await self._fetch(position, batch_size)
            for item in self._load(rows):
                yield item
            if len(rows) < batch_size:
                return
            position = self._position(rows[-1])


class AsyncRepository[M: Base]:
    """Access to one model's table for the lifetime of a unit of work."""

    _statements: TableStatements[M]

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._transaction = transaction

    async def _fetch_all(self, statement: Statement, **parameters: object) -> list[M]:
        return list(self._load_many(await self._transaction.fetch_all(statement, parameters)))

    async def _fetch_one(self, statement: Statement, **parameters: object) -> M | None:
        row = await self._transaction.fetch_one(statement, parameters)
        return None if row is None else self._transaction.objects.watch(self._statements.load.one(row))

    def _accept_edits(self, keys: Iterable[object], names: Collection[str] | None = None) -> None:
        """Accept the edits of these attributes, by default all, because the caller has decided their values."""
        if (entries := self._transaction.objects.entries) is not None:
            entries.accept_keys(self._statements.model, keys, names)

    def _load_many(self, rows: list[Row]) -> Iterable[M]:
        return self._transaction.objects.load_entries(self._statements.load, rows)

    async def _fetch_value(self, statement: Statement, **parameters: object) -> Any:
        row = await self._transaction.fetch_one(statement, parameters)
        assert row is not None, "the statement always returns one row"
        (value,) = row
        return value

    @property
    def _writer(self) -> AsyncWriter:
        """The writer for the database as it was last seen, which costs no query."""
        transaction = self._transaction
        return AsyncCitusWriter(transaction) if transaction.pool.is_distributed else AsyncServerWriter(transaction)

    async def _load_writer(self) -> AsyncWriter:
        """Return the writer for a step that Citus would reject in its single-server form."""
        await is_single_server(self._transaction)
        return self._writer

    async def _choose_variant(self, variants: StatementVariants) -> Statement:
        return variants.single_server if await is_single_server(self._transaction) else variants.distributed


class AsyncKeyedRepository[M: Base](AsyncRepository[M]):
    """A repository for a model with a string primary key."""

    @reads
    async def find(self, key: str) -> M | None:
        """Return the entry with this key, or None."""
        aggregate = self._statements
        row = await self._transaction.fetch_one(aggregate.select, {"key": aggregate.check_key.one(key)})
        return None if row is None else self._transaction.objects.watch(aggregate.load.one(row))

    @reads
    async def get(self, key: str) -> M:
        """Return the entry with this key.

        Raises:
            NotFoundError: No entry has this key.
        """
        aggregate = self._statements
        rows = await self._transaction.fetch_all(aggregate.select, {"key": aggregate.check_key.one(key)})
        if not rows:
            raise NotFoundError(aggregate.name, key)
        return self._transaction.objects.watch(aggregate.load.one(rows[0]))

    @reads
    async def get_many(self, keys: Iterable[str]) -> dict[str, M]:
        """Return a dict of the entries with these keys, in the order given. Missing keys are omitted."""
        wanted = self._statements.check_key.column(validation.many("keys", keys))
        entries = await self._fetch_all(self._select_many, key=list(dict.fromkeys(wanted)))
        by_key = {vars(entry)[self._statements.key_name]: entry for entry in entries}
        return {key: by_key[key] for key in wanted if key in by_key}

    @autocommits
    async def delete(self, key: str) -> None:
        """Delete the entry with this key.

        Raises:
            NotFoundError: No entry has this key.
        """
        self._accept_edits((key,))
        if not await self._transaction.execute(self._statements.delete, {"key": self._statements.check_key.one(key)}):
            raise NotFoundError(self._statements.name, key)

    @reads
    async def page(self, *, after: str | None = None, limit: int = 100, total: bool = False) -> Page[M]:
        """Return up to `limit` (at most 10,000) entries in key order, starting after the cursor `after`.

        With `total=True`, `Page.total` is the number of entries on all pages.
        """
        page = await self._by_key().page(after, limit)
        if validation.flag("total", total):
            return replace(page, total=await self.count())
        return page

    @reads
    @streams_pages_of(page)
    def stream(self, *, batch_size: int = 1000) -> AsyncGenerator[M]:
        """Yield all entries in key order, with at most `batch_size` in memory."""
        return self._by_key().stream(batch_size)

    @reads
    async def list(self, *, limit: int | None = None, offset: int = 0) -> builtins.list[M]:
        """Return all entries in key order, or at most `limit` of them after skipping the first `offset`."""
        return await self._fetch_slice(self._statements.slice, limit, offset)

    @reads
    async def count(self) -> int:
        """Return the exact number of entries. This requires a full table scan."""
        return int(await self._fetch_value(self._statements.count))

    @property
    def _select_many(self) -> Statement:
        return self._statements.select_many

    async def _fetch_slice(self, query: Statement, limit: int | None, offset: int, **bounds: str) -> builtins.list[M]:
        offset = validation.integer("offset", offset, 0)
        return await self._fetch_all(query, limit=_check_limit(limit), offset=offset, **bounds)

    def _by_key(self) -> AsyncPaginator[M]:
        async def fetch(after: Position | None, limit: int) -> list[Row]:
            (key,) = after or ("",)
            return await self._transaction.fetch_all(self._statements.page, {"after": key, "limit": limit})

        return AsyncPaginator(fetch, self._load_many)
