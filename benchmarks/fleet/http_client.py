"""A minimal HTTP client for the nodes, which leaves the CPU to the service that it measures."""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Sequence
from http import HTTPStatus
from time import monotonic

from benchmarks.fleet.plan import HOST, WAIT_S, parse_node_id

_SPARE_CONNECTIONS = 250
_TIMEOUT_S = WAIT_S + 10
_LONGEST_PAUSE_S = 8


class HttpService:
    """The service as its clients see it. Each waiting node holds a connection, and other requests share a pool."""

    def __init__(self, ports: Sequence[int]) -> None:
        self.errors: Counter[str] = Counter()
        """The failed attempts, by status or exception."""
        self.connected_at: dict[str, float] = {}
        """When each node last reached a process."""
        self.ports = ports
        self._idle: dict[int, list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]] = {port: [] for port in ports}
        self._slots = asyncio.Semaphore(_SPARE_CONNECTIONS * len(ports))

    async def record_heartbeat(self, node: str, load: float) -> None:
        """Report the node's load."""
        async with self._slots:
            await self._post(node, "/state", b'{"load": %f}' % load)

    async def send(self, command_id: str, node: str, content: bytes) -> None:
        """Queue a command for one node."""
        async with self._slots:
            await self._post(node, f"/commands/{command_id}", content)

    async def claim(self, node: str, wait: float) -> list[tuple[str, str]]:
        """Wait for the node's next command, and return its receipt and content."""
        return list(json.loads(await self._post(node, f"/commands/claim?wait={wait}", b"")).items())

    async def acknowledge(self, node: str, claim: tuple[str, str]) -> bytes:
        """Report a result, and return the content. The node has applied the command even if the result is rejected."""
        receipt, content = claim
        await self._post(node, f"/results/{receipt}", b"ok")
        return bytes.fromhex(content)

    async def _post(self, node: str, path: str, body: bytes, token: str | None = None) -> bytes:
        """Try the node's usual process first, and then each in turn, with exponential backoff and full jitter."""
        request = (
            f"POST /devices/{node}{path} HTTP/1.1\r\nhost: {HOST}\r\nauthorization: Bearer {token or node}\r\n"
            f"content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
        ).encode() + body
        turn = parse_node_id(node)
        pause = 1
        while True:
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    status, reply = await self._exchange(node, self.ports[turn % len(self.ports)], request)
            except (OSError, EOFError) as error:
                self.errors[type(error).__name__] += 1
            else:
                if status != HTTPStatus.OK:
                    self.errors[f"HTTP {status}"] += 1
                if status in (HTTPStatus.OK, HTTPStatus.CONFLICT):
                    return reply
                if status < HTTPStatus.INTERNAL_SERVER_ERROR:
                    raise RuntimeError(f"the service rejected {path} with status {status}: {reply!r}")
            await asyncio.sleep(random.uniform(0, pause))
            pause = min(2 * pause, _LONGEST_PAUSE_S)
            turn += 1

    async def _exchange(self, node: str, port: int, request: bytes) -> tuple[int, bytes]:
        idle = self._idle[port]
        while idle and (idle[-1][0].at_eof() or idle[-1][1].is_closing()):
            idle.pop()[1].close()
        reader, writer = idle.pop() if idle else await asyncio.open_connection(HOST, port)
        try:
            if writer.is_closing():  # uvloop would raise RuntimeError.
                raise ConnectionResetError  # noqa: TRY301
            writer.write(request)
            if b"/claim" in request:
                self.connected_at[node] = monotonic()
            head = await reader.readuntil(b"\r\n\r\n")
            reply = await reader.readexactly(int(head.partition(b"content-length: ")[2].partition(b"\r")[0]))
        except BaseException:
            writer.close()
            raise
        if b"connection: close" in head or len(idle) >= _SPARE_CONNECTIONS:
            writer.close()
        else:
            idle.append((reader, writer))
        return int(head[9:12]), reply
