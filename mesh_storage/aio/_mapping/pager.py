"""Read the objects of a listing in pages or batches. No server-side cursor stays open between them."""

from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from operator import itemgetter
from typing import Any, cast

from mesh_storage._mapping.pagination import KeysetPosition, Listing, Page, StreamCursor
from mesh_storage._postgres.statement import Row
from mesh_storage.aio._mapping.statements import AsyncPrecompiledReader, AsyncSessionCalls

_ALL_ROWS = 2**31 - 1


class AsyncPager[M]:
    """Reads one listing. It chooses a reader for each batch, because the caller's loop may start to use a Session."""

    def __init__(
        self,
        listing: Listing[M],
        load: Sequence[Any],
        choose_reader: Callable[[Sequence[Any]], AsyncPrecompiledReader[M] | AsyncSessionCalls[M]],
    ) -> None:
        self._listing = listing
        self._load = load
        self._choose_reader = choose_reader

    async def read_page(self, after: str | StreamCursor | None, limit: int) -> Page[M]:
        """Return one page. A direct `stream` reads its batches in this way, and begins with a `StreamCursor`."""
        listing = self._listing
        if isinstance(after, StreamCursor) and not listing.has_fixed_order():
            entities, cursor = await self._read_by_keys(after, limit)
            return Page(list(entities), cast("Any", cursor))
        place = None if after is None or isinstance(after, StreamCursor) else listing.after(after)
        rows, entities = await self.select_batch(place, limit + 1, limit)
        # The query has asked for one more row, which tells whether another page follows.
        if len(rows) <= limit:
            return Page(list(entities), None)
        return Page(list(entities), listing.cursor(listing.place(rows[limit - 1])))

    async def stream(self, size: int) -> AsyncGenerator[M]:
        """Yield each object once, even if the caller changes the values by which they are sorted."""
        if self._listing.has_fixed_order():
            async for _, batch in self.read_batches(size):
                for entity in batch:
                    yield entity
            return
        cursor: StreamCursor | None = StreamCursor()
        while cursor is not None:
            batch, cursor = await self._read_by_keys(cursor, size)
            for entity in batch:
                yield entity

    async def read_batches(self, size: int) -> AsyncGenerator[tuple[Sequence[Row], Iterable[M]]]:
        """Yield batches of rows with their objects. Each batch continues after the sort key of the previous one."""
        place: KeysetPosition | None = None
        while True:
            rows, entities = await self.select_batch(place, size, size)
            yield rows, entities
            if len(rows) < size:
                return
            place = self._listing.place(rows[-1])

    async def select_batch(
        self, place: KeysetPosition | None, size: int, wanted: int
    ) -> tuple[Sequence[Row], Iterable[M]]:
        """Return up to `size` rows after the sort key `place`, and the objects of the first `wanted` rows."""
        return await self._choose_reader(self._load).select_batch(self._listing, self._load, place, size, wanted)

    async def _read_by_keys(self, cursor: StreamCursor, size: int) -> tuple[Iterable[M], StreamCursor | None]:
        """Return the next batch of a stream whose sort keys may change, and the cursor after it."""
        listing = self._listing
        reader = self._choose_reader(self._load)
        keys, start = cursor
        if keys is None:  # On Citus, several messages can have one id.
            key_rows = await reader.select_keys(listing)
            keys = list(dict.fromkeys(tuple(row) for row in key_rows))
        ranks = {key: rank for rank, key in enumerate(keys[start : start + size])}
        if not ranks:
            return (), None
        batch = listing.restrict(list(ranks))
        rows, entities = await reader.select_batch(batch, self._load, None, _ALL_ROWS, _ALL_ROWS)
        # The keys are compared as text. If one has been rewritten in an equal form since the stream began, such as 1.50
        # for 1.5, its row still matches but has no rank, so it comes last in this batch.
        order = [ranks.get(batch.place(row)[: len(listing.model.keys)], size) for row in rows]
        ranked = sorted(zip(order, entities, strict=True), key=itemgetter(0))
        end = start + size
        next_cursor = StreamCursor(keys, end) if end < len(keys) else None
        return [entity for _, entity in ranked], next_cursor
