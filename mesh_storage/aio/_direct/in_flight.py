"""Track the direct calls that are running, so that `close()` can let them finish."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

from mesh_storage._util import clock
from mesh_storage._util.fork_safety import renew_after_fork
from mesh_storage.aio._concurrency.primitives import current_caller

_MAX_WAIT_S = 10.0
"""How long `close()` waits. A call that takes longer is waiting for a lock or for an unresponsive server."""
_CHECK_INTERVAL_S = 0.002


class AsyncInFlight:
    """The running direct calls of one storage, and the background tasks that serve them."""

    def __init__(self) -> None:
        self.is_closing = False
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Forget the calls of the parent process."""
        self.callers: set[object] = set()
        self.add = self.callers.add
        self.remove = self.callers.discard

    def new_caller(self) -> object:
        """Return the value to pass to `add` and `remove`, which is None if this thread is already in a call.

        Signal handlers, finalizers and event listeners can make such nested calls. A nested call must not wait for
        anything that the outer call holds.
        """
        caller = current_caller()
        return None if caller in self.callers else caller

    @contextmanager
    def running(self) -> Generator[None]:
        """Register a background task or thread for the duration of the block."""
        caller = self.new_caller()
        try:
            self.add(caller)
            yield
        finally:
            self.remove(caller)

    async def close(self) -> None:
        """Reject new calls, and wait for the running calls."""
        self.is_closing = True
        end = clock.now() + _MAX_WAIT_S
        while self.callers and self.new_caller() is not None and clock.now() < end:  # noqa: ASYNC110
            await asyncio.sleep(_CHECK_INTERVAL_S)
