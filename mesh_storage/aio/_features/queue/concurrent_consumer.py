"""The loop that implements `consume(..., concurrency=)`, with one task or thread per call of the handler.

Two deliveries with the same receiver and key never run concurrently, because only the first one can be claimed.
"""

import asyncio
from collections import deque
from math import ceil
from typing import Any

from mesh_storage._features.queue.handlers import HandlerCall
from mesh_storage._mapping.pagination import MAX_ROWS
from mesh_storage.aio._concurrency.primitives import join_all, start, wait_for_event
from mesh_storage.aio._features.queue.consumer import AsyncConsumer
from mesh_storage.aio._unit_of_work_context import AsyncLazyUnitOfWorkContext
from mesh_storage.errors import ClosedError, MeshStorageError

_BUSY_THRESHOLD = 20
_CLAIM_DELAY_S = 0.01
"""With 20 or more calls in flight, the worker waits 10 ms before it claims again.

More handlers finish during that delay, and claiming several deliveries costs little more than claiming one.
"""


class AsyncConcurrentConsumer(AsyncConsumer):
    """A worker that handles several deliveries or batches concurrently.

    If `consume` dies, every in-flight delivery uses up one attempt, although only one of them may have caused the
    crash. Deliveries whose leases expire repeatedly ("suspects") are therefore handled one at a time, so that they are
    not all dead-lettered.
    """

    _handler_context = AsyncLazyUnitOfWorkContext

    async def _consume(self) -> None:
        self._suspects = deque[HandlerCall]()
        self._suspect: HandlerCall | None = None
        """The suspect that was started last. The next one waits until it has left `_in_flight`."""
        self._in_flight = set[HandlerCall]()
        self._running: list[Any] = []
        try:
            while not self._stopping:
                await self._fill_slots()
        except BaseException as error:
            self._request_stop()
            await self._drain(is_interrupted=not isinstance(error, Exception))
            raise
        await self._drain(is_interrupted=False)

    async def _fill_slots(self) -> None:
        """Claim and start deliveries up to the concurrency limit, then wait until it is time to claim again."""
        self._may_claim.clear()
        for ended in [task for task in self._running if task.done()]:
            self._running.remove(ended)
            # This re-raises any `BaseException` from a handler that is not an `Exception`, which stops the worker.
            ended.result()
        concurrency = self._options.concurrency
        size = self._options.call_size
        # The waiting suspects are already leased, so they take up slots too.
        free_slots = concurrency - len(self._in_flight) - ceil(len(self._suspects) / size)
        try:
            if free_slots > 0:
                calls = await self._claim(min(free_slots * size, MAX_ROWS))
                self._start_unless_suspect(calls)
            if not self._in_flight and not self._suspects:
                await self._wait_for_work()
                return
        except ClosedError:
            self._request_stop()
            return
        except MeshStorageError as error:
            await self._sleep(self._outage.pause(error))
            return
        is_suspects_turn = self._suspects and self._suspect not in self._in_flight
        if is_suspects_turn and len(self._in_flight) < concurrency:
            self._suspect = self._suspects.popleft()
            self._start(self._suspect)
        is_woken = await wait_for_event(self._may_claim, self._options.poll)
        if is_woken and len(self._in_flight) >= _BUSY_THRESHOLD:
            await asyncio.sleep(_CLAIM_DELAY_S)

    def _start_unless_suspect(self, calls: list[HandlerCall]) -> None:
        for call in calls:
            if call.is_suspect:
                self._suspects.append(call)
            else:
                self._start(call)

    def _start(self, call: HandlerCall) -> None:
        self._in_flight.add(call)
        self._running.append(start(self, self._handle_concurrently, call))

    async def _handle_concurrently(self, call: HandlerCall) -> None:
        try:
            await self._handle_sequentially([call])
        finally:
            self._in_flight.discard(call)
            self._may_claim.set()

    async def _drain(self, *, is_interrupted: bool) -> None:
        """Release the deliveries that have not started, and wait for the running handlers."""
        try:
            if self._suspects:
                await self._expire_leases([call.deliveries[0] for call in self._suspects])
        finally:
            await join_all(self._running, is_interrupted=is_interrupted)
