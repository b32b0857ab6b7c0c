"""The loop behind `consume(..., concurrency=)`: many deliveries at once, each in a task or thread of its own.

Never two of a key and receiver, since the others of a key wait in the database.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from datetime import timedelta
from typing import Any

from mesh_storage.aio.concurrency import join_all, start, wait_for_event
from mesh_storage.aio.consumer import CLAIMING, AsyncConsumer
from mesh_storage.aio.unit_of_work_context import AsyncLazyUnitOfWorkContext
from mesh_storage.errors import ClosedError, MeshStorageError
from mesh_storage.messaging.sql.claim import Claimed
from mesh_storage.messaging.types import Delivery

_SUSPECT_FROM = 3
"""From this attempt on, or at the last one, a delivery whose lease has lapsed is handled beside no other such."""
_MANY, _GATHERING_S = 20, 0.01
"""With so many in hand, a claim waits a moment for more of them to end: it costs hardly more for many."""


class AsyncConcurrentConsumer(AsyncConsumer):
    """A worker with many deliveries in hand.

    If it dies, each has paid one attempt. One of them may be why: so those that this has happened to again and again go
    one after the other, and do not all end as dead.
    """

    _handler_context = AsyncLazyUnitOfWorkContext

    async def _consume(self) -> None:
        self._has_room, self._suspects = asyncio.Event(), deque[Delivery]()
        self._suspect: Delivery | None = None
        self._running: list[Any] = []
        try:
            while not self._stopping:
                await self._fill()
        except BaseException as error:
            self._end()
            await self._finish(is_interrupted=not isinstance(error, Exception))
            raise
        await self._finish(is_interrupted=False)

    async def _fill(self) -> None:
        """Claim what there is room for and begin with it, then wait until that is worth doing again."""
        self._has_room.clear()
        for ended in [each for each in self._running if each.done()]:
            self._running.remove(ended)
            ended.result()  # what a handler raises that is no `Exception` ends the worker
        try:
            if room := self._options.concurrency - len(self._leased):
                claimed = await self._in_own_transaction(CLAIMING, lambda queue: queue.claim_many(self._options, room))
                self._outage.over()
                self._begin(claimed)
            if not self._leased:
                return await self._wait_for_work()
        except ClosedError:
            return self._end()
        except MeshStorageError as error:
            return await self._sleep(self._outage.pause(error))
        if self._suspects and self._suspect not in self._leased:
            self._suspect = self._suspects.popleft()
            self._running.append(start(self, self._handle_beside_others, self._suspect, False))
        if await wait_for_event(self._has_room, self._options.poll) and len(self._leased) >= _MANY:
            await asyncio.sleep(_GATHERING_S)
        return None

    def _begin(self, claimed: list[Claimed]) -> None:
        self._leased.update(each.delivery for each in claimed)
        for delivery, _, _, has_lapsed in claimed:
            if has_lapsed and delivery.attempts >= min(_SUSPECT_FROM, self._options.max_attempts):
                self._suspects.append(delivery)
            else:
                self._running.append(start(self, self._handle_beside_others, delivery, not has_lapsed))

    async def _handle_beside_others(self, delivery: Delivery, is_counted: bool) -> None:  # noqa: FBT001
        try:
            await self._handle_in_turn([delivery], is_counted=is_counted)
        finally:
            self._has_room.set()

    async def _finish(self, *, is_interrupted: bool) -> None:
        """Give back what is not begun, and wait for the rest."""
        try:
            self._leased.difference_update(self._suspects)
            with suppress(MeshStorageError):  # their leases lapse at once, so that the next worker suspects them too
                if suspects := [*self._suspects]:
                    await self._in_own_transaction(CLAIMING, lambda queue: queue.extend_held(suspects, timedelta(0)))
        finally:
            await join_all(self._running, is_interrupted=is_interrupted)
