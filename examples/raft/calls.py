"""RPCs between the server processes. Each request and response is one line of JSON over a localhost connection."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from typing import Any

from mesh_storage import StorageTimeoutError, UnavailableError

_HOST = "127.0.0.1"
_MAX_LINE_BYTES = 2**26
_TIMEOUT_S = 1.0


async def call(port: int, name: str, *arguments: object) -> Any:
    """Call another process and return its response.

    Raises:
        OSError: No response arrived within one second. The call may still have been executed.
    """
    async with asyncio.timeout(_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(_HOST, port, limit=_MAX_LINE_BYTES)
        with closing(writer):
            writer.write(json.dumps([name, arguments]).encode() + b"\n")
            answer = await reader.readline()
    if not answer.endswith(b"\n"):
        raise ConnectionError(f"no response to the {name} call")
    return json.loads(answer)


async def serve(port: int, answers: Mapping[str, Callable[..., Awaitable[Any]]]) -> None:
    """Dispatch incoming calls to the handlers in `answers` by name, until cancelled."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # If the database is unavailable, the caller gets no response, as if the request had been lost.
        with closing(writer), suppress(OSError, UnavailableError, StorageTimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                if (line := await reader.readline()).endswith(b"\n"):  # Ignore incomplete requests.
                    name, arguments = json.loads(line)
                    writer.write(json.dumps(await answers[name](*arguments)).encode() + b"\n")
                    await writer.drain()

    async with await asyncio.start_server(answer, _HOST, port, limit=_MAX_LINE_BYTES) as server:
        await server.serve_forever()
