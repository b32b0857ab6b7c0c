"""Messages in the order of time: all of them, or those to a node, from a node, or between two nodes."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from operator import itemgetter

from mesh_storage.aio.repositories.base import AsyncKeyedRepository, AsyncListing
from mesh_storage.aio.repositories.reading import AsyncRuntimeReader, Load
from mesh_storage.errors import NotFoundError
from mesh_storage.messaging.sql import store as store_sql
from mesh_storage.messaging.sql.claim import MESSAGES
from mesh_storage.models import Message
from mesh_storage.orm.criteria import Criterion
from mesh_storage.orm.keyset import OrderBy
from mesh_storage.postgres.statement import Row
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import Page, Position


class AsyncMessageHistory(AsyncKeyedRepository[Message]):
    """The messages that are stored, whatever became of their deliveries."""

    _aggregate = MESSAGES

    async def find(self, key: str | Criterion, *more: Criterion) -> Message | None:
        """Return the message with this id, or the only one that matches these criteria, or None.

        Raises:
            ConflictError: Several match.
        """
        if isinstance(key, str) and not more:
            return await super().find(key)
        return await self._by_criteria.find(key, *more)

    async def get(self, key: str | Criterion, *more: Criterion) -> Message:
        """Return what `find` does.

        Raises:
            NotFoundError: There is none.
        """
        if not isinstance(key, str) or more:
            return await self._by_criteria.get(key, *more)
        rows = await self._transaction.fetch_all(MESSAGES.select, {"key": MESSAGES.check_key.one(key)})
        if not rows:
            raise NotFoundError(MESSAGES.name, key)
        return MESSAGES.load.one(rows[0])

    async def page(
        self,
        *criteria: Criterion,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
        newest_first: bool = False,
        order_by: OrderBy = None,
        load: Load = (),
        after: str | None = None,
        limit: int = 100,
    ) -> Page[Message]:
        """Return up to `limit` (at most 10,000) messages in time order, starting after the cursor `after`.

        `since` (inclusive) and `until` (exclusive) are Unix times in seconds. `criteria`, `order_by` and `load` are as
        for any model; without them, a cursor goes on in either direction.
        """
        if criteria or order_by is not None or load:
            matching, order = (
                store_sql.criteria_of(to_node, from_node, since, until),
                store_sql.order_of(order_by, newest_first),
            )
            return await self._by_criteria.page(
                *criteria, *matching, order_by=order, load=load, after=after, limit=limit
            )
        return await self._by_time(to_node, from_node, since, until, newest_first=newest_first).page(after, limit)

    def stream(
        self,
        *criteria: Criterion,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
        newest_first: bool = False,
        order_by: OrderBy = None,
        load: Load = (),
        batch_size: int = 1000,
    ) -> AsyncGenerator[Message, None]:
        """Yield all messages that `page` lists, with at most `batch_size` in memory."""
        if criteria or order_by is not None or load:
            matching, order = (
                store_sql.criteria_of(to_node, from_node, since, until),
                store_sql.order_of(order_by, newest_first),
            )
            return self._by_criteria.stream(*criteria, *matching, order_by=order, load=load, batch_size=batch_size)
        return self._by_time(to_node, from_node, since, until, newest_first=newest_first).stream(batch_size)

    async def count(
        self,
        *criteria: Criterion,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
    ) -> int:
        """Return the exact number of messages that `page` lists, which takes an index scan over all of them."""
        if criteria:
            return await self._by_criteria.count(*criteria, *store_sql.criteria_of(to_node, from_node, since, until))
        traffic, parameters = store_sql.traffic_of(to_node, from_node, since, until)
        return int(await self._fetch_value(traffic.count, **parameters))

    @property
    def _by_criteria(self) -> AsyncRuntimeReader[Message]:
        return AsyncRuntimeReader(self._transaction, store_sql.MAPPED)

    def _by_time(
        self, to_node: str | None, from_node: str | None, since: int | None, until: int | None, *, newest_first: bool
    ) -> AsyncListing[Message]:
        validation.flag("newest_first", newest_first)
        traffic, parameters = store_sql.traffic_of(to_node, from_node, since, until)
        by_receiver = False

        async def fetch(after: Position | None, limit: int) -> list[Row]:
            """Fetch by time and id, and by receiver as well from where an id stands for several messages.

            It does so in a distributed database alone, where it shows in the rows: in one more, for the last of them.
            """
            nonlocal by_receiver
            begins = after is None or (not newest_first and after[0] < parameters["time"])
            start = {} if after is None or begins else dict(zip(store_sql.START, after, strict=False))
            behind = not (newest_first and begins)
            by_receiver = "receiver" in start
            if not by_receiver:
                page = traffic.pages[False, newest_first, behind]
                rows = await self._transaction.fetch_all(page, {**parameters, **start, "limit": limit + 1})
                if len(set(map(itemgetter(0), rows))) == len(rows):
                    return rows[:limit]
                by_receiver = True
            page = traffic.pages[True, newest_first, behind]
            return await self._transaction.fetch_all(page, {"receiver": None, **parameters, **start, "limit": limit})

        def place(row: Row) -> Position:
            position: Position = store_sql.PLACE[by_receiver](row)
            return position

        return AsyncListing(fetch, MESSAGES.load.many, place, (int, str), (int, str, str))
