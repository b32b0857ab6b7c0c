"""`messages.subscribe`: repeat a long poll until it has a delivery."""

from __future__ import annotations

import asyncio
from typing import Any

from mesh_storage._features.messaging.types import Delivery
from mesh_storage._postgres.transaction.outage import is_unavailable_or_timed_out
from mesh_storage._util.backoff import Backoff, with_jitter
from mesh_storage._util.clock import now
from mesh_storage.aio._direct.call import Target
from mesh_storage.aio._direct.executor import AsyncCallExecutor
from mesh_storage.aio._direct.long_poll import long_poll
from mesh_storage.aio.repositories._runtime.delivery_queue import AsyncDeliveryIterator
from mesh_storage.errors import ClosedError, MeshStorageError

_WAIT_S = 60.0
"""Each new poll looks up its receivers, and so finds the deliveries that were restored or backdated."""
_IDLE_S = 1.0
"""A delivery that ends such a wait is usually the only one, so the search for the next is left to the shared query."""
_FIRST_PAUSE_S = 0.1
_LONGEST_PAUSE_S = 1.0
"""A longer pause would delay a shutdown. Most of an outage is spent in the long poll, which sends nothing itself."""


class AsyncSubscription(AsyncDeliveryIterator):
    """An iterator of deliveries. Unlike a generator, it remains usable after a wait for an item was cancelled."""

    __slots__ = ("_args", "_executor", "_is_closed", "_storage", "_target", "_was_idle")

    def __init__(self, storage: object, executor: AsyncCallExecutor, target: Target, args: tuple[Any, ...]) -> None:
        self._storage = storage
        self._executor = executor
        self._target = target
        self._args = args
        self._is_closed = False
        self._was_idle = False

    async def __anext__(self) -> Delivery:
        poller = self._executor.shared.poller
        if self._was_idle:
            self._was_idle = False  # A caller with a short timeout might never see the shared query run.
            receivers, *_ = self._args
            poller.note_idle(receivers)
        started = now()
        backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        while not self._is_closed:
            try:
                claimed = await long_poll(self._storage, self._executor, self._target, self._args, with_jitter(_WAIT_S))
            except ClosedError:
                break
            except MeshStorageError as error:
                if not is_unavailable_or_timed_out(error):
                    raise
                await asyncio.sleep(backoff.next_pause())
                continue
            if claimed:
                self._was_idle = now() - started > _IDLE_S
                return claimed[0]
            if poller.has_ended:
                break
            backoff.reset()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """End the iteration after any pending wait. There is nothing to release, but callers may expect a generator."""
        self._is_closed = True
