"""Shrink a pool while its server refuses further connections, or its password provider fails."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

from mesh_storage._postgres.error_translation import TOO_MANY_CONNECTIONS
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import start, wait_for_event
from mesh_storage.aio._postgres.semaphore import AsyncFairSemaphore
from mesh_storage.errors import MeshStorageError

_INTERVAL_S = 0.25
"""Seconds between attempts to grow again, and between closing spare connections."""
_INTERVALS = 240
"""The number of intervals after a refusal during which the pool keeps no spare connections."""


class AsyncConnectionLimit:
    """Makes callers wait for a pool's existing connections, and leaves the unused ones to other clients.

    It withholds the slots for which the server has no connection. They return one at a time, because a full server
    spends as much work on a refusal as on a login.
    """

    def __init__(self, semaphore: AsyncFairSemaphore, discard_spare: Callable[[], Awaitable[None]]) -> None:
        self._semaphore = semaphore
        self._discard_spare = discard_spare
        self._withheld = deque[None]()
        self._grown_at = 0.0
        self._closed = asyncio.Event()
        self.refusal: MeshStorageError | None = None
        """The server's latest refusal, if it is recent."""

    def note_refusal(self, refusal: MeshStorageError, slots: int) -> None:
        """Take over slots that the caller has acquired."""
        self._withheld.extend([None] * slots)
        self.refusal = refusal
        start(self._semaphore, self._recover, refusal)

    def grow(self) -> None:
        """Let the pool try one more connection."""
        with suppress(IndexError):
            self._withheld.pop()
            self._semaphore.release()

    def close(self) -> None:
        self._closed.set()

    async def _recover(self, refusal: MeshStorageError) -> None:
        for _ in range(_INTERVALS):
            if await wait_for_event(self._closed, _INTERVAL_S):
                return
            if now() - self._grown_at > _INTERVAL_S / 2:  # Simultaneous refusals count as one.
                self._grown_at = now()
                self.grow()
                if refusal.sqlstate == TOO_MANY_CONNECTIONS:
                    await self._discard_spare()
            if self.refusal is not refusal:
                return
        self.refusal = None
        for _ in range(len(self._withheld)):
            self.grow()
