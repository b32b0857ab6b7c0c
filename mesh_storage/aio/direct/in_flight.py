"""Track the direct calls that are running, so that `close()` can let them finish."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

from mesh_storage.util import clock
from mesh_storage.util.fork_safety import renew_after_fork

_MAX_WAIT_S = 10.0
"""How long `close()` waits. A call that takes longer is waiting for a lock or for an unresponsive server."""
_CHECK_INTERVAL_S = 0.002

_owner = ContextVar[object]("mesh_storage_direct_call", default=None)


class AsyncInFlight:
    """The running direct calls of one storage, and the background tasks that serve them."""

    def __init__(self) -> None:
        self.is_closing = False
        self._running: set[object] = set()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Forget the calls of the parent process."""
        self._running = set()

    def add(self, call: object) -> bool:
        """Register a call, and return whether it is nested in another call of the same thread or task.

        Signal handlers, finalizers and event listeners can make nested calls. A nested call must not wait for anything
        that the outer call holds. `call` must be a plain `object()`, because the caller's context keeps it alive.
        """
        self._running.add(call)
        if _owner.get() in self._running:
            return True
        _owner.set(call)
        return False

    def remove(self, call: object) -> None:
        """Unregister a call, if it was registered."""
        self._running.discard(call)

    async def close(self) -> None:
        """Reject new calls, and wait for the running calls."""
        self.is_closing, end = True, clock.now() + _MAX_WAIT_S
        while self._running and _owner.get() not in self._running and clock.now() < end:  # noqa: ASYNC110
            await asyncio.sleep(_CHECK_INTERVAL_S)
