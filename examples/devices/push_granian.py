"""Serve push.py on Granian, whose version 2.8 can crash if it stops while WebSockets are open.

After such a crash, unanswered commands would return only when their leases expire. On SIGTERM, this wrapper ends the
connections first, and then stops Granian with SIGINT. Ctrl-C therefore bypasses it.

Granian has no option for the size of a frame, so it receives an oversized frame before the service rejects it.
"""

import asyncio
import signal
from contextlib import suppress

import push

handlers = set()
stopping = asyncio.Event()


def stop():
    stopping.set()
    for handler in handlers:
        handler.cancel()
    ended = asyncio.gather(*handlers, return_exceptions=True)
    ended.add_done_callback(lambda _: signal.raise_signal(signal.SIGINT))


async def app(scope, receive, send):
    if scope["type"] == "lifespan":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop)
    elif scope["type"] == "websocket":
        if stopping.is_set():
            return await send({"type": "websocket.close"})
        handlers.add(asyncio.current_task())
        asyncio.current_task().add_done_callback(handlers.discard)
    with suppress(asyncio.CancelledError):
        await push.app(scope, receive, send)
