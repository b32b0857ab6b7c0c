"""Minimal WebSocket devices with the protocol of docs/websockets.md, which leave the CPU to the service."""

import asyncio
import json
import random
from collections import deque
from collections.abc import Sequence
from time import monotonic

from benchmarks.fleet.http_client import HttpService
from benchmarks.fleet.plan import HOST, OPERATOR_KEY, decode_command, encode_command, parse_node_id

_UPGRADE = (
    "GET /devices/{node}/socket HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer {node}\r\nconnection: upgrade\r\n"
    "upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    "sec-websocket-extensions: permessage-deflate; client_max_window_bits\r\nuser-agent: fleet benchmark\r\n\r\n"
)
_TEXT_FRAME = 0x81
_MASKED = 0x80
_TWO_BYTE_LENGTH = 126
_OPEN_TIMEOUT_S = 10
_LONGEST_PAUSE_S = 16


class _Device:
    """One node, which reconnects for as long as the process runs."""

    def __init__(self, service: SocketService, node: str) -> None:
        self.commands = asyncio.Queue[tuple[str, str]]()
        self.is_online = asyncio.Event()
        self.unconfirmed: set[str] = set()
        """The journal. It forgets a stored result, so that the audit notices if that command is delivered again."""
        self._service = service
        self._node = node
        self._pause = 1
        self._writer: asyncio.StreamWriter | None = None
        self._confirmations: deque[asyncio.Future[bool]] = deque()
        self._task = asyncio.create_task(self._stay_connected())

    def send(self, frame: dict[str, object]) -> asyncio.Future[bool]:
        """Send a short frame. The future is true once it is stored, or false if the connection ends first."""
        confirmation = asyncio.Future[bool]()
        if self._writer is None or self._writer.is_closing():
            confirmation.set_result(False)
        else:
            payload = json.dumps(frame).encode()
            self._writer.write(bytes([_TEXT_FRAME, _MASKED | len(payload), 0, 0, 0, 0]) + payload)
            self._confirmations.append(confirmation)
        return confirmation

    async def _stay_connected(self) -> None:
        turn = parse_node_id(self._node)
        while True:
            try:
                await self._read_frames(await self._connect(self._service.ports[turn % len(self._service.ports)]))
            except (OSError, EOFError) as error:
                self._service.errors[type(error).__name__] += 1
            self.is_online.clear()
            if self._writer is not None:
                self._writer.close()
            while self._confirmations:
                self._confirmations.pop().set_result(False)
            self._pause = min(2 * self._pause, _LONGEST_PAUSE_S)
            await asyncio.sleep(random.uniform(0, self._pause))
            turn += 1

    async def _connect(self, port: int) -> asyncio.StreamReader:
        # With over 14,000 connections from one address, Linux takes milliseconds to find a free port.
        source = f"127.0.1.{1 + parse_node_id(self._node) % 250}"
        async with asyncio.timeout(_OPEN_TIMEOUT_S):
            reader, self._writer = await asyncio.open_connection(HOST, port, local_addr=(source, 0))
            if self._writer.is_closing():  # uvloop would raise RuntimeError.
                raise ConnectionResetError
            self._writer.write(_UPGRADE.format(node=self._node, host=HOST).encode())
            if not (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101"):
                raise ConnectionRefusedError
        self.send({"type": "heartbeat", "state": {"load": 0}})
        return reader

    async def _read_frames(self, reader: asyncio.StreamReader) -> None:
        while True:
            kind, size = await reader.readexactly(2)
            if size == _TWO_BYTE_LENGTH:
                size = int.from_bytes(await reader.readexactly(2))
            payload = await reader.readexactly(size)
            if kind != _TEXT_FRAME:
                self._service.errors[f"close code {int.from_bytes(payload[:2])}"] += 1
                return
            frame = json.loads(payload)
            if frame["type"] == "stored":
                self._pause = 1
                self._service.connected_at[self._node] = monotonic()
                self.is_online.set()
                self.unconfirmed.discard(frame["id"])
                self._confirmations.popleft().set_result(True)
            elif frame["id"] in self.unconfirmed:
                self._service.errors["recognized repetition"] += 1
                self.send({"type": "result", "id": frame["id"], "result": "ok"})
            else:
                self.unconfirmed.add(frame["id"])
                self.commands.put_nowait((frame["id"], frame["command"]))


class SocketService(HttpService):
    """The service as its clients see it. Each node has a WebSocket, and the operators use HTTP."""

    def __init__(self, ports: Sequence[int]) -> None:
        super().__init__(ports)
        self._devices: dict[str, _Device] = {}

    async def record_heartbeat(self, node: str, load: float) -> None:
        """Report the node's load. If it is disconnected, wait for the heartbeat that begins its next connection."""
        device = self._devices[node]
        if not (device.is_online.is_set() and await device.send({"type": "heartbeat", "state": {"load": load}})):
            await device.is_online.wait()

    async def send(self, command_id: str, node: str, content: bytes) -> None:
        """Queue a command for one node."""
        async with self._slots:
            await self._post(node, f"/commands?command_id={command_id}", encode_command(content), OPERATOR_KEY)

    async def claim(self, node: str, wait: float) -> list[tuple[str, str]]:
        """Connect the node if necessary, and return the id and the content of its next command."""
        if wait < 1:  # A probe, which paces the connections.
            for device in [*self._devices.values()]:
                await device.is_online.wait()
            return []
        if node not in self._devices:
            self._devices[node] = _Device(self, node)
        return [await self._devices[node].commands.get()]

    async def acknowledge(self, node: str, claim: tuple[str, str]) -> bytes:
        """Report a result, and return the content. If the result is lost, the device answers the repetition."""
        command_id, content = claim
        device = self._devices[node]
        if not await device.send({"type": "result", "id": command_id, "result": "ok"}):
            await device.is_online.wait()
        return decode_command(content)
