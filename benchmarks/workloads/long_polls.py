"""Measure the server CPU usage and the delivery latency of 5,000 long polls, each for a different receiver."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from benchmarks.harness.processes import backend_cpu
from benchmarks.harness.samples import CONTENT, new_number
from mesh_storage import Message
from mesh_storage.aio import AsyncMeshStorage

_POLLS = 5_000
_WAIT_S = 30.0
_START_GROUP = 100
"""The number of polls that start together. The start of the polls is not measured."""
_SETTLE_S = 1.0
_IDLE_S = 15.0
_MESSAGES = 50
_MAX_GAP_S = 0.3
"""The longest random delay before a message is sent. The delay keeps sends from synchronizing with the poll query."""
_QUICK_ROWS = 2_000
_QUICK_SCALE = 0.04

Arrivals = asyncio.Queue[tuple[str, float]]
"""The id of each claimed message, and the time when `claim` returned it."""


def _scale(database: Database) -> float:
    return 1.0 if database.rows > _QUICK_ROWS else _QUICK_SCALE


@asynccontextmanager
async def _polling(database: Database) -> AsyncGenerator[tuple[list[str], Arrivals]]:
    """Keep one long poll open for each receiver, and yield the receivers and the messages that arrive."""
    receivers = [f"poller-{number}" for number in range(round(_POLLS * _scale(database)))]
    arrivals = Arrivals()
    with database.connection(autocommit=True) as connection:
        connection.execute("TRUNCATE mesh_deliveries, mesh_delivery_lanes")

    async def poll(receiver: str) -> None:
        # The first wait is random, so polls expire and restart at a constant rate, as they do in a running service.
        wait = random.uniform(0, _WAIT_S)
        while True:
            for delivery in await storage.messages.claim(receiver, wait=wait):
                arrivals.put_nowait((delivery.message.id, time.perf_counter()))
                await storage.messages.ack(delivery)
            wait = _WAIT_S

    async with AsyncMeshStorage.open(database.url) as storage, asyncio.TaskGroup() as group:
        tasks: list[asyncio.Task[None]] = []
        for start in range(0, len(receivers), _START_GROUP):
            tasks += [group.create_task(poll(receiver)) for receiver in receivers[start : start + _START_GROUP]]
            await asyncio.sleep(0.01)
            await storage.messages.claim("nobody")  # Wait for a connection behind the first claims of this group.
        await asyncio.sleep(_SETTLE_S * _scale(database))
        yield receivers, arrivals
        for task in tasks:
            task.cancel()


def server_cpu(database: Database) -> Measurement:
    """Measure the CPU usage of the server's client backends while no messages are sent."""
    seconds = _IDLE_S * _scale(database)

    async def measure() -> float:
        with database.connection(autocommit=True) as connection:
            async with _polling(database):
                before = backend_cpu(connection)
                await asyncio.sleep(seconds)
                after = backend_cpu(connection)
        return sum(used - before.get(pid, 0) for pid, used in after.items())

    return Measurement("direct: server CPU for 5,000 idle long polls", 100 * asyncio.run(measure()) / seconds, "%")


def latency(database: Database) -> Measurement:
    """Measure the longest time from calling `send` on a separate storage until the receiver's `claim` returns."""

    async def measure() -> float:
        slowest = 0.0
        async with AsyncMeshStorage.open(database.url) as sender, _polling(database) as (receivers, arrivals):
            for receiver in random.sample(receivers, round(_MESSAGES * _scale(database))):
                await asyncio.sleep(random.uniform(0, _MAX_GAP_S))
                message = Message(id=f"polled-{next(new_number)}", from_node="hub", to_node=receiver, content=CONTENT)
                sent_at = time.perf_counter()
                await sender.messages.send(message)
                message_id, arrived_at = await asyncio.wait_for(arrivals.get(), 2 * _WAIT_S)
                assert message_id == message.id
                slowest = max(slowest, arrived_at - sent_at)
        return slowest

    return Measurement("direct: slowest of 50 messages to 5,000 long polls", asyncio.run(measure()), "s")


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    "direct: long polls, server CPU": server_cpu,
    "direct: long polls, latency": latency,
}
