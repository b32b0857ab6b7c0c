"""How a thread waits for the server: by psycopg's own function, which registers nothing."""

from __future__ import annotations

from psycopg import waiting

MAY_BLOCK_MS = 5
"""For how long a thread waits for an answer before it looks at a deadline."""


class SocketWaiter:
    """Waits for one connection."""

    wait = staticmethod(waiting.wait)

    def close(self) -> None:
        """Release nothing; on asyncio, an event loop knows the connection."""
