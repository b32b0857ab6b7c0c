"""The loop that implements `consume(..., concurrency=)`, with one task or thread per delivery.

Two deliveries with the same receiver and key never run concurrently, because only the first one can be claimed.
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
"""The attempt number from which a delivery with an expired lease is suspected of crashing its workers.

A delivery with an expired lease is also suspected on its last attempt. Suspected deliveries are handled one at a time.
"""
_BUSY_THRESHOLD, _CLAIM_DELAY_S = 20, 0.01
"""With 20 or more deliveries in flight, the worker waits 10 ms before it claims again.

More handlers finish during that delay, and claiming several deliveries costs little more than claiming one.
"""


class AsyncConcurrentConsumer(AsyncConsumer):
    """A worker that handles several deliveries concurrently.

    If the worker dies, every in-flight delivery uses up one attempt, although only one of them may have caused the
    crash. Deliveries whose leases expire repeatedly ("suspects") are therefore handled one at a time, so that they are
    not all dead-lettered.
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
        """Claim and start deliveries up to the concurrency limit, then wait until it is time to claim again."""
        self._has_room.clear()
        for ended in [each for each in self._running if each.done()]:
            self._running.remove(ended)
            # This re-raises any `BaseException` from a handler that is not an `Exception`, which stops the worker.
            ended.result()
        try:
            if free_slots := self._options.concurrency - len(self._leased):
                claimed = await self._in_own_transaction(
                    CLAIMING, lambda queue: queue.claim_many(self._options, free_slots)
                )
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
            self._running.append(start(self, self._handle_concurrently, self._suspect, False))
        if await wait_for_event(self._has_room, self._options.poll) and len(self._leased) >= _BUSY_THRESHOLD:
            await asyncio.sleep(_CLAIM_DELAY_S)
        return None

    def _begin(self, claimed: list[Claimed]) -> None:
        self._leased.update(each.delivery for each in claimed)
        for delivery, _, _, has_lapsed in claimed:
            if has_lapsed and delivery.attempts >= min(_SUSPECT_FROM, self._options.max_attempts):
                self._suspects.append(delivery)
            else:
                self._running.append(start(self, self._handle_concurrently, delivery, not has_lapsed))

    async def _handle_concurrently(self, delivery: Delivery, is_counted: bool) -> None:  # noqa: FBT001
        try:
            await self._handle_sequentially([delivery], is_counted=is_counted)
        finally:
            self._has_room.set()

    async def _finish(self, *, is_interrupted: bool) -> None:
        """Release the deliveries that have not started, and wait for the running handlers."""
        try:
            self._leased.difference_update(self._suspects)
            # These deliveries are suspected of crashing workers. Let their leases expire now instead of requeuing them.
            # The next worker then sees the expired leases, and also handles these deliveries one at a time.
            with suppress(MeshStorageError):
                if suspects := [*self._suspects]:
                    await self._in_own_transaction(CLAIMING, lambda queue: queue.extend_held(suspects, timedelta(0)))
        finally:
            await join_all(self._running, is_interrupted=is_interrupted)
