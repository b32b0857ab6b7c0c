"""The entries in Redis, which may be away, slow, full or wrong: nothing that it does is an error for a reader."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from mesh_storage.cache.redis_client import Address, connect_async, moved_to
from mesh_storage.postgres.transaction.outage import LogThrottle
from mesh_storage.util import clock

logger = logging.getLogger("mesh_storage")

_PAUSE_S = 1.0
"""How long Redis is left alone after a failure, so that few reads wait for one that is away, or that refuses."""
_LARGEST = 2**20
"""The maximum size of an entry in bytes: Redis serves one client at a time, so a large one makes others wait."""
_DIGITS = 20

# Numbers of the same width are ordered like strings; as numbers, Lua would round them.
_REPLACE = f"""
if redis.call('GETRANGE', KEYS[1], 0, {_DIGITS - 1}) < ARGV[1] then
    redis.call('SET', KEYS[1], ARGV[1] .. ARGV[2], 'PX', ARGV[3])
end
"""


class AsyncEntries:
    """Texts by name, each with the number of the moment at which it was read."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._node: Address | None = None
        """That of a cluster which has the entries, if it is not that of the URL."""
        self._client = connect_async(url)
        self._records = LogThrottle()
        self._next = float("-inf")

    @property
    def is_available(self) -> bool:
        """Whether Redis has not just failed."""
        return clock.now() >= self._next

    async def get(self, name: str) -> tuple[int, bytes] | None:
        """Return the moment and the text of an entry, or None."""
        if not self.is_available:
            return None
        client = self._client
        try:
            entry = await client.get(name)
        except Exception as error:  # noqa: BLE001 - redis-py raises others than its own, as for a wrong setting
            await self._failed(client, error)
            return None
        try:
            return None if entry is None else (int(entry[:_DIGITS]), entry[_DIGITS:])
        except ValueError:  # not an entry of ours
            return None

    async def put(self, name: str, number: int, text: str, seconds: float) -> None:
        """Store an entry for some seconds, in place of one from an earlier moment or none."""
        milliseconds = int(seconds * 1000)
        if milliseconds < 1 or len(text) > _LARGEST or len(text.encode()) > _LARGEST or not self.is_available:
            return
        client = self._client
        try:
            await client.eval(_REPLACE, 1, name, f"{number:0{_DIGITS}}", text, milliseconds)
        except Exception as error:  # noqa: BLE001 - likewise
            await self._failed(client, error)

    async def close(self) -> None:
        with suppress(Exception):  # it is of no more use
            await self._client.connection_pool.disconnect()

    async def _failed(self, client: Any, error: Exception) -> None:
        node, is_current = moved_to(error), client is self._client
        if is_current and node != self._node:  # or back to that of the URL, which knows who has followed
            self._client, self._node = connect_async(self._url, node), node
        if client is not self._client:  # that of the calls which were under way; the last one leaves nothing open
            with suppress(Exception):
                await client.connection_pool.disconnect()
        if not is_current or node is not None:
            return
        self._next = clock.now() + _PAUSE_S
        if self._records.due():
            # Not its text, which may contain the address.
            logger.warning(
                "Redis fails, so the database answers", extra={"event": "cache", "error": type(error).__name__}
            )
