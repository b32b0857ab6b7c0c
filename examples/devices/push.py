"""Add a WebSocket route to secured.py, and push commands through it. See docs/websockets.md.

Each frame is a JSON object with one of these types:

    type       sender   other keys   meaning
    command    service  id, command  Run this command, unless you know its id.
    heartbeat  device   state        Merge this into the node's state.
    extend     device   id           The command is still running.
    result     device   id, result   The command has finished.
    stored     service  id           The device's frame is committed. Frames about an earlier command get no reply.

The service behaves as follows:

- A connection has at most one unanswered command. The others stay queued, and use up neither a lease nor an attempt.
- Each `extend` frame renews the lease. After 60 s without one or a result, the service disconnects.
- When the connection ends, the unanswered command is requeued at once or, if the database is unavailable, when its
  lease expires. Later commands can overtake it, unless you send them with the same `key`. After 100 attempts, it is
  dead-lettered, even if the device is still running it.
- If a device reconnects while its old socket looks open, the new connection records itself in `state`. Whichever
  process holds the old one ends it with code 1013, usually within a second, and requeues its command. A long poll does
  not end an old socket. Two devices that share an id keep disconnecting each other.
- If the device or the service vanishes, the other disconnects after 75 s without a frame, which the service checks once
  a minute. An unanswered command returns when its lease expires.
- A revoked token ends the connection with code 1008 within 60 s, or later with the cache of partitioned.py, and works
  normally until then. If the database is unavailable, the connection ends within 90 s.
- A malformed or oversized frame ends only its connection, with code 1007 or 1009.
- While the database restarts or the process is overloaded, devices stay connected, and each frame and token check is
  retried for 30 s. A device must reconnect after that, or if its lease has expired meanwhile.
- On SIGTERM, the process requeues the unanswered commands, closes the sockets and exits. With tenants or on Citus,
  requeuing is not batched, so some of several thousand commands may wait for their leases.

With tenants, select the tenant at the start of `serve_device`, so that its tasks inherit it. If `mesh_state` has a
policy, also run `follow_connections` once for each tenant.
"""

import asyncio
import logging
import math
import random
import time
from contextlib import suppress
from typing import Literal

import secured
from fastapi import HTTPException, WebSocket, WebSocketDisconnect
from pydantic import BaseModel, Field
from secured import app, authenticate_device, storage

from mesh_storage import MeshStorageError

LEASE_S = 60
SILENCE_S = 75
CHECK_S = 60
MAX_FRAME_BYTES = 65_536
PREFIX = "connections/"

connections = {}  # each device's set of connections to this process
with_timeout = storage.with_options(timeout=3)


async def retry(call, *args, **kwargs):
    """Keep the device connected through an outage or a peak, because reconnecting would add to the load."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return await call(*args, **kwargs)
        except MeshStorageError as error:
            if not error.retryable or time.monotonic() > deadline:
                raise
        await asyncio.sleep(random.uniform(1, 4))


def end_older_connections(device, version):
    for connection in connections.get(device, ()):
        connection.latest_version = max(connection.latest_version, version)
        if connection.version < connection.latest_version and not connection.timeout.expired():
            connection.timeout.reschedule(0)


async def follow_connections():
    """End a connection when its device has connected to another process, because it would still take commands."""
    while True:
        try:
            async for batch in storage.watch("state", prefix=PREFIX):
                for change in batch.changes:
                    if change.entry:
                        end_older_connections(change.key.removeprefix(PREFIX), change.entry.version)
        except MeshStorageError as error:
            logging.warning("restarting the watch of the connections: %s", error)
        await asyncio.sleep(1)


class Frame(BaseModel, extra="forbid"):
    type: Literal["heartbeat", "extend", "result"]
    id: str = ""
    state: dict = Field(default_factory=dict)
    result: str = ""


class DeviceConnection:
    def __init__(self, socket, device):
        self.socket = socket
        self.device = device
        self.last_seen = time.monotonic()
        self.unanswered = None
        self.progress = asyncio.Event()
        self.timeout = asyncio.timeout(None)
        self.version = math.inf  # until the connection is announced
        self.latest_version = 0

    async def check_token(self):
        async with asyncio.timeout(30):
            await retry(authenticate_device, self.device, self.socket)

    async def send(self, **frame):
        try:
            await self.socket.send_json(frame)
        except RuntimeError:  # another task has found the socket closed
            raise WebSocketDisconnect

    async def announce(self):
        connections.setdefault(self.device, set()).add(self)
        self.version = (await retry(storage.state.put, PREFIX + self.device, b"", ttl=60)).version
        end_older_connections(self.device, self.version)

    async def push_commands(self):
        await self.announce()
        async for delivery in storage.messages.subscribe(self.device, lease=LEASE_S, max_attempts=100):
            try:
                command = delivery.message.content.decode()
            except UnicodeDecodeError:
                await storage.messages.bury(delivery, "the command is not UTF-8")
                continue
            self.unanswered = delivery
            await self.send(type="command", id=delivery.message.id, command=command)
            while self.unanswered:
                self.progress.clear()
                async with asyncio.timeout(LEASE_S):
                    await self.progress.wait()
        await asyncio.sleep(3)  # the server is shutting down, and usually closes the socket first
        raise WebSocketDisconnect

    async def supervise(self):
        await asyncio.sleep(random.uniform(0, CHECK_S))  # spreads the checks of a reconnected fleet
        while time.monotonic() < self.last_seen + SILENCE_S:
            await self.check_token()
            await asyncio.sleep(CHECK_S)
        raise TimeoutError

    async def read_frames(self):
        while (event := await self.socket.receive())["type"] != "websocket.disconnect":
            await self.handle(event.get("text") or "")
            self.last_seen = time.monotonic()

    async def handle(self, text):
        if len(text.encode()) > MAX_FRAME_BYTES:
            raise ValueError("the frame is too large")
        frame = Frame.model_validate_json(text)
        if frame.type == "heartbeat":
            await retry(storage.node_states.merge, self.device, frame.state)
        elif self.unanswered is None or frame.id != self.unanswered.message.id:
            return  # if the command is still queued, the device will be asked again
        elif frame.type == "extend":
            await retry(storage.messages.extend, self.unanswered, LEASE_S)
            self.progress.set()
        else:
            await retry(storage.messages.ack, self.unanswered, result=frame.result.encode())
            self.unanswered = None
            self.progress.set()
        await self.send(type="stored", id=frame.id)


@app.websocket("/devices/{device}/socket")
async def serve_device(socket: WebSocket, device: str):
    connection = DeviceConnection(socket, device)
    closing = 1013, "try again later"
    try:
        await socket.accept()
        await connection.check_token()
        async with connection.timeout, asyncio.TaskGroup() as tasks:
            background = [tasks.create_task(connection.push_commands()), tasks.create_task(connection.supervise())]
            await connection.read_frames()
            for task in background:
                task.cancel()
        closing = None  # the device has left, or the server is shutting down
    except* HTTPException:
        closing = 1008, "invalid token"
    except* ValueError as errors:  # includes the validation errors of pydantic and of the library
        logging.warning("invalid frame from %r: %.200r", device, str(errors.exceptions[0]))
        closing = 1007, "invalid frame"
    except* MeshStorageError as errors:
        logging.warning("disconnecting %r: %s", device, errors.exceptions[0])
    except* WebSocketDisconnect, OSError:  # OSError includes the timeouts
        pass
    finally:
        if remaining := connections.pop(device, set()) - {connection}:
            connections[device] = remaining
        if connection.unanswered:
            with suppress(MeshStorageError):  # the command then returns when its lease expires
                await with_timeout.messages.nack(connection.unanswered, delay=0)
    if closing:
        with suppress(WebSocketDisconnect, RuntimeError, TimeoutError):  # the socket may be closed or blocked
            async with asyncio.timeout(1):
                await socket.close(*closing)


secured.tasks.append(follow_connections)
