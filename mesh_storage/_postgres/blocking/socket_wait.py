"""Wait for the server in a thread, using psycopg's own wait function."""

import select
import time

from mesh_storage._postgres.adapters.psycopg_calls import wait, wait_poll

MAY_BLOCK_MS = 5
"""Milliseconds that a thread may block on the socket before it checks its deadline."""


class SocketWaiter:
    """Waits for I/O on the socket of one connection."""

    def __init__(self) -> None:
        # psycopg chooses its function at import. If gevent has patched since then, it would block all greenlets.
        self.wait = wait_poll if select.select.__module__.startswith("gevent") else wait

    def pause(self, seconds: float) -> None:
        """Ignore the socket for a moment. Only the generator of the current wait may call this."""
        time.sleep(seconds)

    def close(self) -> None:
        """Do nothing. Only the async API has to unregister the socket from an event loop."""
