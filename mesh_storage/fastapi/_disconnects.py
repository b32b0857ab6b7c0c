"""Notice that the client of a waiting request has left, without taking the request's body from its handler."""

import asyncio
from collections import deque
from collections.abc import Callable

from fastapi import Request

from mesh_storage._adapters.starlette import Message, replace_receive


class DisconnectListener:
    """Reads a request's next ASGI messages, and replays them to the request.

    `Request.is_disconnected` is no alternative. It discards a body that the handler has yet to read, and always returns
    False behind `@app.middleware("http")`.
    """

    def __init__(self, request: Request, on_disconnect: Callable[[], None]) -> None:
        self._receive = request.receive
        self._on_disconnect = on_disconnect
        self._unread = deque[asyncio.Future[Message]]()
        self._has_whole_body = False
        self._is_listening = True
        replace_receive(request, self._replay)
        self._read_ahead()

    def close(self) -> None:
        self._is_listening = False
        if self._unread and self._unread[-1].cancel():
            self._unread.pop()

    def _read_ahead(self) -> None:
        reading = asyncio.ensure_future(self._receive())
        reading.add_done_callback(self._inspect)
        self._unread.append(reading)

    def _inspect(self, reading: asyncio.Future[Message]) -> None:
        if reading.cancelled() or reading.exception() is not None or not self._is_listening:
            return
        message = reading.result()
        if message["type"] == "http.disconnect":
            self._on_disconnect()
        # A long upload is not buffered. Its handler notices a disconnect when it reads the body.
        elif not message.get("more_body") and not self._has_whole_body:
            self._has_whole_body = True  # A middleware may keep replaying the body.
            self._read_ahead()

    async def _replay(self) -> Message:
        while self._unread:
            reading = self._unread[0]
            if reading.done():
                return self._unread.popleft().result()
            await asyncio.wait([reading])  # If the reader is cancelled, the message stays for the next one.
        return await self._receive()
