"""Serve the psycopg service over WebSockets, with the protocol and the server options of docs/websockets.md."""

import asyncio
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

from fastapi import FastAPI, Request, WebSocket, WebSocketDisconnect

from benchmarks.fleet import manual
from benchmarks.fleet.baseline import BaselineService
from benchmarks.fleet.plan import WAIT_S, Plan


class DeviceConnection:
    """One node's socket, which has at most one unanswered command. It checks no token."""

    def __init__(self, service: BaselineService, socket: WebSocket, node: str) -> None:
        self._service = service
        self._socket = socket
        self._node = node
        self._unanswered: Any = None
        self._answered = asyncio.Event()

    async def push_commands(self) -> None:
        """Send each command, and wait for its result."""
        while True:
            for claim in await self._service.claim(self._node, WAIT_S):
                seq, _, content = self._unanswered = claim
                self._answered.clear()
                await self._socket.send_json({"type": "command", "id": str(seq), "command": content.decode()})
                await self._answered.wait()

    async def read_frames(self) -> None:
        """Store the heartbeats and results, and confirm them."""
        async for frame in self._socket.iter_json():
            if frame["type"] == "heartbeat":
                await self._service.record_heartbeat(self._node, frame["state"]["load"])
            else:
                await self._service.acknowledge(self._node, self._unanswered)
                self._answered.set()
            await self._socket.send_json({"type": "stored", "id": frame.get("id", "")})


def serve(url: str, plan: Plan, port: int) -> None:
    """Serve until SIGTERM."""

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
        async with BaselineService.open(url, plan) as app.state.service:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/devices/{node}/commands")
    async def send(node: str, command_id: str, request: Request) -> None:
        await app.state.service.send(command_id, node, await request.body())

    @app.websocket("/devices/{node}/socket")
    async def serve_device(socket: WebSocket, node: str) -> None:
        await socket.accept()
        connection = DeviceConnection(app.state.service, socket, node)
        pushing = asyncio.create_task(connection.push_commands())
        with suppress(WebSocketDisconnect):
            await connection.read_frames()
        pushing.cancel()

    module: Any = SimpleNamespace(app=app, __spec__=None)
    sys.modules["push"] = module  # The manual's command names this module.
    manual.run_uvicorn("push", plan, port)
