"""The front end of a provider: it terminates TLS, inspects the startup packet, and forwards to a server or a pooler."""

import asyncio
import ssl
import struct
import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path

SSL_REQUEST = struct.pack("!ii", 8, 80877103)
AUTHENTICATED = b"R" + struct.pack("!ii", 8, 0)
SASL_FINAL = struct.pack("!i", 12)

Route = Callable[[dict[str, str]], Awaitable[str | None]]
"""Edits the startup parameters, and returns the path of a pooler's socket, or None for a direct connection."""


class RefusedError(Exception):
    """Raised by a route with an SQLSTATE and a message."""


@contextmanager
def gateway(server_port: int, certificates: Path, route: Route) -> Generator[int]:
    """Yield the port of a gateway on 127.0.0.1.

    The server always checks the password. The gateway has the server's certificate, so channel binding works.
    """
    inward = ssl.create_default_context(cafile=certificates / "server.crt")
    inward.check_hostname = False
    outward = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    outward.load_cert_chain(certificates / "server.crt", certificates / "server.key")

    async def serve(reader, writer):
        writers = [writer]
        try:
            if await reader.readexactly(8) != SSL_REQUEST:
                raise RefusedError("28000", "connection is insecure (try using `sslmode=require`)")  # noqa: TRY301
            writer.write(b"S")
            await writer.start_tls(outward)
            parameters = await _read_startup(reader)
            pooler = await route(parameters)
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", server_port)
            writers.append(server_writer)
            server_writer.write(SSL_REQUEST)
            await server_reader.readexactly(1)
            await server_writer.start_tls(inward)
            server_writer.write(_encode_startup(parameters))
            if pooler is not None:
                await _authenticate(reader, writer, server_reader, server_writer)
                server_writer.write(b"X\0\0\0\4")
                server_reader, server_writer = await asyncio.open_unix_connection(pooler)
                writers.append(server_writer)
                server_writer.write(_encode_startup(parameters))
            await asyncio.gather(_copy(reader, server_writer), _copy(server_reader, writer))
        except RefusedError as refusal:
            body = "SFATAL\0C{}\0M{}\0\0".format(*refusal.args).encode()
            writer.write(b"E" + struct.pack("!i", len(body) + 4) + body)
        except OSError, EOFError, asyncio.CancelledError:
            pass  # One side has gone, or the gateway is stopping.
        finally:
            for opened in writers:
                opened.transport.abort()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        listener = runner.run(asyncio.start_server(serve, "127.0.0.1", 0))
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield listener.sockets[0].getsockname()[1]
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            listener.close()


async def _read_startup(reader):
    length, version = struct.unpack("!ii", await reader.readexactly(8))
    if version >> 16 != 3:
        raise EOFError  # Like RDS Proxy, ignore a request to cancel a statement.
    words = (await reader.readexactly(length - 8)).decode().split("\0")[:-2]
    return dict(zip(words[::2], words[1::2], strict=True))


def _encode_startup(parameters):
    body = "".join(f"{name}\0{value}\0" for name, value in parameters.items()).encode() + b"\0"
    return struct.pack("!ii", len(body) + 8, 3 << 16) + body


async def _read_message(reader):
    header = await reader.readexactly(5)
    return header + await reader.readexactly(int.from_bytes(header[1:]) - 4)


async def _authenticate(reader, writer, server_reader, server_writer):
    """Forward the password exchange, except for the message that reports its success."""
    while (message := await _read_message(server_reader)) != AUTHENTICATED:
        writer.write(message)
        if message[:1] == b"E":
            raise EOFError
        if message[5:9] != SASL_FINAL:
            server_writer.write(await _read_message(reader))


async def _copy(reader, writer):
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    writer.close()
