"""Shrink a pool while its server refuses further connections."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from mesh_storage.aio.concurrency import start, wait_for_event
from mesh_storage.aio.postgres.semaphore import AsyncFairSemaphore
from mesh_storage.errors import MeshStorageError

_INTERVAL_S = 0.5
"""Seconds between attempts to grow again, and between closing the idle connections."""
_INTERVALS = 120
"""The number of intervals after a refusal during which the pool keeps no idle connections."""


class AsyncConnectionLimit:
    """Makes callers wait for a pool's existing connections, and leaves the unused ones to other clients."""

    def __init__(self, semaphore: AsyncFairSemaphore, discard_idle: Callable[[], Awaitable[None]]) -> None:
        self._semaphore = semaphore
        self._discard_idle = discard_idle
        self._closed = asyncio.Event()
        self.refusal: MeshStorageError | None = None
        """The server's latest refusal, if it is recent."""

    def note_refusal(self, refusal: MeshStorageError, slots: int) -> None:
        """Take over the pool slots for which the server has no connection, and release them after an interval."""
        self.refusal = refusal
        start(self._semaphore, self._recover, refusal, slots)

    def close(self) -> None:
        self._closed.set()

    async def _recover(self, refusal: MeshStorageError, slots: int) -> None:
        try:
            await wait_for_event(self._closed, _INTERVAL_S)
        finally:
            for _ in range(slots):
                self._semaphore.release()
        for _ in range(_INTERVALS):
            await self._discard_idle()
            if self.refusal is not refusal or await wait_for_event(self._closed, _INTERVAL_S):
                return
        if self.refusal is refusal:
            self.refusal = None
