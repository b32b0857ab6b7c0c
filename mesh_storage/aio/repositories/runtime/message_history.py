"""Messages in the order of time: all of them, or those to a node, from a node, or between two nodes."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from operator import itemgetter

from mesh_storage.aio.repositories.base import AsyncKeyedRepository, AsyncListing
from mesh_storage.models import Message
from mesh_storage.postgres.statement import Row
from mesh_storage.statements import checks
from mesh_storage.statements import messages as sql
from mesh_storage.statements.claiming import MESSAGES
from mesh_storage.statements.pages import Page, Position


class AsyncMessageHistory(AsyncKeyedRepository[Message]):
    """The messages that are stored, whatever became of their deliveries."""

    async def page(
        self,
        *,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
        newest_first: bool = False,
        after: str | None = None,
        limit: int = 100,
    ) -> Page[Message]:
        """Return up to `limit` (at most 10,000) messages in time order, starting after the cursor `after`.

        `since` (inclusive) and `until` (exclusive) are Unix times in seconds. A cursor goes on in either direction.
        """
        return await self._by_time(to_node, from_node, since, until, newest_first=newest_first).page(after, limit)

    def stream(
        self,
        *,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
        newest_first: bool = False,
        batch_size: int = 1000,
    ) -> AsyncGenerator[Message, None]:
        """Yield all messages in time order, with at most `batch_size` in memory.

        `since` (inclusive) and `until` (exclusive) are Unix times in seconds.
        """
        return self._by_time(to_node, from_node, since, until, newest_first=newest_first).stream(batch_size)

    async def count(
        self,
        *,
        to_node: str | None = None,
        from_node: str | None = None,
        since: int | None = None,
        until: int | None = None,
    ) -> int:
        """Return the exact number of messages, which takes an index scan over all that are counted.

        `since` (inclusive) and `until` (exclusive) are Unix times in seconds.
        """
        traffic, parameters = sql.traffic_of(to_node, from_node, since, until)
        return int(await self._fetch_value(traffic.count, **parameters))

    def _by_time(
        self, to_node: str | None, from_node: str | None, since: int | None, until: int | None, *, newest_first: bool
    ) -> AsyncListing[Message]:
        checks.flag("newest_first", newest_first)
        traffic, parameters = sql.traffic_of(to_node, from_node, since, until)
        by_receiver = False

        async def fetch(after: Position | None, limit: int) -> list[Row]:
            """Fetch by time and id, and by receiver as well from where an id stands for several messages.

            It does so in a distributed database alone, where it shows in the rows: in one more, for the last of them.
            """
            nonlocal by_receiver
            begins = after is None or (not newest_first and after[0] < parameters["time"])
            start = {} if after is None or begins else dict(zip(sql.START, after, strict=False))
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
            found: Position = sql.PLACE[by_receiver](row)
            return found

        return AsyncListing(fetch, MESSAGES.load.many, place, (int, str), (int, str, str))
