"""A TCP proxy on 127.0.0.1 that forwards to a Unix socket and delays all data, to simulate a network.

The proxy runs in a separate process, so it does not compete with the benchmark for the interpreter lock. It has no
authentication, so use it only for a temporary server.
"""

import asyncio
import selectors
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress

HOST = "127.0.0.1"
_CHUNK_BYTES = 65_536


@contextmanager
def latency_proxy(socket_path: str, delay_s: float) -> Generator[int]:
    """Start a proxy that adds `delay_s` seconds in each direction, and yield its port."""
    command = [sys.executable, "-I", __file__, socket_path, str(delay_s)]
    # The proxy exits when its standard input is closed, which also happens if this process is killed.
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        yield int(process.stdout.readline())


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    """Delay each chunk independently, so that pipelined data is delayed only once."""
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError):
        while data := await reader.read(_CHUNK_BYTES):
            loop.call_later(delay_s, writer.write, data)
    loop.call_later(delay_s, writer.close)


async def _serve(socket_path: str, delay_s: float) -> None:
    async def connect(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.CancelledError):  # The handlers are cancelled at exit.
            server_reader, server_writer = await asyncio.open_unix_connection(socket_path)
            await asyncio.gather(
                _forward(client_reader, server_writer, delay_s), _forward(server_reader, client_writer, delay_s)
            )

    server = await asyncio.start_server(connect, HOST, 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)
    server.close()


if __name__ == "__main__":
    # `select` takes its timeout in microseconds. The default selector, epoll, rounds up to whole milliseconds.
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) as runner:
        runner.run(_serve(sys.argv[1], float(sys.argv[2])))
