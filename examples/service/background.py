"""What the service does on its own: carry messages, lead in its turn, and tidy up."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

from mesh_storage import MeshStorageError
from mesh_storage.aio import AsyncLease, AsyncMeshStorage, AsyncMirror
from service.alerts import Alert, end_alerts
from service.arrivals import QUEUE, carry
from service.routing import best_routes

logger = logging.getLogger("service")

LEASE = "service.leader"
PREFIX = "service."
_SILENT_AFTER_S = 5.0
_LONGEST_SILENCE_S = 86_400.0
_TTL = timedelta(seconds=5)
_LOOK_EVERY_S = 0.5
_MAINTAIN_EVERY_S = 60.0
_PAUSE_S = 1.0
_WORKERS = 2
_MOST_ATTEMPTS = 4
"""A message that finds no route is tried again for some seconds; then an operator has to look at it."""
_HANDOVER = timedelta(seconds=10)
"""How long the message in the hands of a process that was killed waits for another one."""


def silent_after_s(config: AsyncMirror) -> float:
    """Return after how many seconds without a report a node has fallen silent: a setting, as it is now."""
    entry = config.get(f"{PREFIX}silent_after_s")
    value = None if entry is None else entry.value
    if isinstance(value, (int, float)) and 0 < value <= _LONGEST_SILENCE_S:
        return float(value)
    return _SILENT_AFTER_S  # also if somebody wrote something else by mistake, which must not end the service


@asynccontextmanager
async def running(*works: Coroutine[Any, Any, None], on_failure: Callable[[], None]) -> AsyncGenerator[None, None]:
    """Let some work go on in the background of a block; if it fails for good, that is logged and `on_failure` called.

    At the end of the block a worker finishes the message in hand.
    """

    def look_at(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.critical("work in the background failed for good", exc_info=error)
            on_failure()

    tasks = [asyncio.create_task(work) for work in works]
    for task in tasks:
        task.add_done_callback(look_at)
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def workers(storage: AsyncMeshStorage) -> list[Coroutine[Any, Any, None]]:
    """Return what carries the messages, together with the workers of all other processes."""
    return [storage.consume(QUEUE, carry, lease=_HANDOVER, max_attempts=_MOST_ATTEMPTS) for _ in range(_WORKERS)]


async def stand_for_leader(storage: AsyncMeshStorage, name: str, config: AsyncMirror) -> None:
    """Lead whenever no other process does."""
    while True:
        async with storage.lease(LEASE, name.encode(), ttl=_TTL) as lease:
            logger.info("%s leads", name)
            try:
                async with asyncio.TaskGroup() as group:
                    routes = group.create_task(compute_routes(storage, lease))
                    await watch_over_nodes(storage, lease, config)
                    routes.cancel()
            except* MeshStorageError as errors:
                logger.warning("%s no longer leads: %s", name, errors.exceptions[0])
        await asyncio.sleep(_PAUSE_S)


async def compute_routes(storage: AsyncMeshStorage, lease: AsyncLease) -> None:
    """Compute the routing table anew after each change of the routes."""
    async with storage.mirror("routes") as routes:
        while True:
            table = await asyncio.to_thread(best_routes, routes.values())  # in a thread, for the lease is renewed here
            async with storage.begin(lease=lease) as uow:  # refused if another leads by now
                await uow.routing_table.replace_all(table)
            await routes.wait()


async def watch_over_nodes(storage: AsyncMeshStorage, lease: AsyncLease, config: AsyncMirror) -> None:
    """Open and end the alerts of the nodes, as long as this process leads."""
    while lease.held:
        async with storage.begin(lease=lease) as uow:
            await end_alerts(uow)
            lost = await uow.node_states.mark_lost(silent_after_s(config))
            await uow.repository(Alert).add_many(Alert(node_id=state.node_id) for state in lost)
        await asyncio.sleep(_LOOK_EVERY_S)


async def maintain(storage: AsyncMeshStorage) -> None:
    """Remove what has expired and what is no longer kept, every minute."""
    while True:
        try:
            await storage.maintain(messages_older_than=timedelta(days=7))
        except MeshStorageError as error:  # the next time will do
            logger.warning("not tidied up: %s", error)
        await asyncio.sleep(_MAINTAIN_EVERY_S)
