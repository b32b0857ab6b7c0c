"""Cache entries in Redis. Reads do not fail if Redis is unavailable, slow, full or returns invalid data."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from mesh_storage._features.cache.redis_client import Address, connect_async, moved_to
from mesh_storage._postgres.transaction.outage import LogThrottle
from mesh_storage._util import clock

logger = logging.getLogger("mesh_storage")

_RETRY_DELAY_S = 1.0
"""Seconds to bypass Redis after a failure, so that few reads wait for a server that is down or rejects requests."""
_MAX_ENTRY_BYTES = 2**20
"""The maximum entry size in bytes. Redis serves one client at a time, so a large entry delays other clients."""
_DIGITS = 20

# Snapshot numbers are zero-padded and compared as strings, because Lua would round them as numbers.
_REPLACE = f"""
if redis.call('GETRANGE', KEYS[1], 0, {_DIGITS - 1}) < ARGV[1] then
    redis.call('SET', KEYS[1], ARGV[1] .. ARGV[2], 'PX', ARGV[3])
end
"""


class AsyncEntries:
    """Stores cache entries in Redis as strings. Each entry records the database snapshot that it was read from."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._node: Address | None = None
        """The cluster node that stores the entries, or None to use the node in the URL."""
        self._client = connect_async(url)
        self._records = LogThrottle()
        self._next = float("-inf")

    @property
    def is_available(self) -> bool:
        """False for a short time after a Redis failure, otherwise True."""
        return clock.now() >= self._next

    async def get(self, name: str) -> tuple[int, bytes] | None:
        """Return the snapshot number and the content of an entry, or None."""
        if not self.is_available:
            return None
        client = self._client
        try:
            entry = await client.get(name)
        except Exception as error:  # noqa: BLE001 - redis-py also raises built-in errors, e.g. for bad settings
            await self._record_failure(client, error)
            return None
        try:
            return None if entry is None else (int(entry[:_DIGITS]), entry[_DIGITS:])
        except ValueError:  # The value was not written by this library.
            return None

    async def put(self, name: str, number: int, text: str, seconds: float) -> None:
        """Store an entry for `seconds`, unless Redis already has an entry from the same or a later snapshot."""
        milliseconds = int(seconds * 1000)
        if (
            milliseconds < 1
            or len(text) > _MAX_ENTRY_BYTES
            or len(text.encode()) > _MAX_ENTRY_BYTES
            or not self.is_available
        ):
            return
        client = self._client
        try:
            await client.eval(_REPLACE, 1, name, f"{number:0{_DIGITS}}", text, milliseconds)
        except Exception as error:  # noqa: BLE001 - redis-py also raises built-in errors
            await self._record_failure(client, error)

    async def close(self) -> None:
        with suppress(Exception):  # Errors do not matter, because the client is being discarded.
            await self._client.connection_pool.disconnect()

    async def _record_failure(self, client: Any, error: Exception) -> None:
        node = moved_to(error)
        is_current = client is self._client
        # Follow a Redis Cluster redirect. After any other error, reconnect to the node in the URL, which knows where
        # the hash slot has moved.
        if is_current and node != self._node:
            self._client = connect_async(self._url, node)
            self._node = node
        # If the Redis client has been replaced, disconnect the old client so that its connections do not leak.
        if client is not self._client:
            with suppress(Exception):
                await client.connection_pool.disconnect()
        if not is_current or node is not None:
            return
        self._next = clock.now() + _RETRY_DELAY_S
        if self._records.due():
            # The error message is not logged, because it may contain the Redis address.
            logger.warning(
                "a Redis request failed; reads are served from the database",
                extra={"event": "cache", "error": type(error).__name__},
            )
