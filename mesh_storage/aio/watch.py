"""The loop behind `watch`: it polls for changes, waits out outages, and yields batches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator

from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.pulse import AsyncWaiter
from mesh_storage.aio.selected import AsyncSelected
from mesh_storage.errors import ClosedError, MeshStorageError, SchemaMismatchError
from mesh_storage.postgres import clock
from mesh_storage.postgres.durations import Duration, check_seconds
from mesh_storage.postgres.outage import Outage
from mesh_storage.postgres.spool import Spool
from mesh_storage.postgres.statement import Row
from mesh_storage.postgres.transaction_options import TransactionOptions
from mesh_storage.statements.changelog import LARGEST_WHOLE, PART_SIZE, Selection, parameters
from mesh_storage.statements.changes import Batch, Watchable, name_of
from mesh_storage.statements.cursors import BEGINNING, MOMENT, Cursor, decode, position
from mesh_storage.statements.prefixes import key_range

_LONGEST_POLL_S = 60.0
_BOOKMARK_S = 300.0
"""After so many seconds without a change, an empty batch brings a new cursor, before the old one is compacted."""
_NOTICE_CLOSING_S = 0.25

_POLLING = TransactionOptions(read_only=True, overflow=True)
_READING = TransactionOptions(read_only=True, isolation="repeatable read", overflow=True)


class AsyncWatch:
    """A watch of some aggregates of one storage."""

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        aggregates: tuple[Watchable, ...],
        *,
        prefix: str,
        after: str | None,
        poll: Duration,
    ) -> None:
        """Validate the arguments of `watch`.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        self._storage = storage  # keeps the bundled server running
        self._pool = pool
        self._selected = AsyncSelected(aggregates)
        self._prefix = key_range(prefix)
        self._cursor: Cursor | None = decode("after", after)
        self.waiter = AsyncWaiter(pool, check_seconds("poll", poll, _LONGEST_POLL_S))
        self.seen_at: float | None = None
        """The time, by `clock.now()`, up to which the caller has seen everything; None before the first look."""
        if pool.observed is not None:
            pool.observed.watches[self] = ",".join(sorted(set(map(name_of, aggregates))))

    async def batches(self) -> AsyncGenerator[Batch, None]:
        """Yield batches until the storage is closed."""
        outage = Outage()
        bookmark = clock.now() + _BOOKMARK_S
        self.seen_at = clock.now()
        while True:
            if not await self.has_news() and clock.now() < bookmark:
                await self._sleep_until(clock.now() + self.waiter.pause)
                continue
            due = clock.now() + self.waiter.pause
            with Spool() as spool:
                try:
                    await self.look(spool)
                except ClosedError:
                    return
                except MeshStorageError as error:
                    due = clock.now() + outage.pause(error)
                else:
                    outage.over()
                    if not len(spool) and (self.is_at_beginning or clock.now() >= bookmark):
                        spool.append([])
                    if len(spool):
                        bookmark = clock.now() + _BOOKMARK_S
                    for batch in self.parts(spool):
                        yield batch
            await self._sleep_until(due)

    async def has_news(self) -> bool:
        """Return whether a look may find anything; if not, the caller has seen everything up to now."""
        if await self.waiter.has_news():
            return True
        self.seen_at = max(self.seen_at or 0.0, self.waiter.asked_at)
        return False

    async def look(self, spool: Spool) -> None:
        """Write what changed since the last look to an empty spool, for `parts`."""
        begun = clock.now()
        try:
            found = await self._read(spool)
        except SchemaMismatchError:  # raised before there is a row
            if not self._selected.forget():  # a migration has taken a column of an own table
                raise
            found = await self._read(spool)
        self._looked = *found, begun

    def parts(self, spool: Spool) -> Iterator[Batch]:
        """Yield what the last look found; once all of it is taken, the next look goes on after it."""
        selection, cursor, begun = self._looked
        before = BEGINNING if self._cursor is None else str(self._cursor)
        for number, rows in enumerate(spool, start=1):
            more = number < len(spool)
            yield Batch(selection.changes(rows), before if more else str(cursor), more)
        self._cursor, self.seen_at = cursor, begun
        self.waiter.looked()

    @property
    def is_at_beginning(self) -> bool:
        """Whether the next look finds all that is there."""
        return self._cursor is None

    def begin_anew(self) -> None:
        """Let the next look find all that is there."""
        self._cursor = None

    async def _read(self, spool: Spool) -> tuple[Selection, Cursor]:
        """Write what changed to the spool, and return what makes changes of that, and the cursor of that moment."""
        async with await self._pool.acquire(_POLLING) as transaction:
            selection, now, number, changed = await self._selected.read(
                transaction, self._cursor, self._parameters(LARGEST_WHOLE + 1)
            )
        if number > LARGEST_WHOLE:
            return await self._read_in_parts(spool)
        if changed:
            spool.append(changed)
        return selection, now

    async def _read_in_parts(self, spool: Spool) -> tuple[Selection, Cursor]:
        """Read a batch of any size, all at once, so that no snapshot is held while the caller works."""
        async with await self._pool.acquire(_READING) as transaction:
            selection = await self._selected.look_up(transaction)

            def take(rows: list[Row]) -> None:
                selection.check(rows)
                spool.append(rows)

            row = await transaction.fetch_one(MOMENT)
            assert row is not None, "the statement always returns one row"
            now = position(row, self._cursor)
            statement = selection.streamed(self._cursor)
            await transaction.stream(statement, self._parameters(None), take, PART_SIZE)
        return selection, now

    def _parameters(self, limit: int | None) -> dict[str, object]:
        return parameters(self._cursor, self._prefix, limit)

    async def _sleep_until(self, due: float) -> None:
        while (left := due - clock.now()) > 0:
            await asyncio.sleep(min(left, _NOTICE_CLOSING_S))
            if self._pool.closed:
                return
