"""The service's background tasks: message delivery, node alerts, maintenance and leader election."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import Any

from mesh_storage import MeshStorageError
from mesh_storage.aio import AsyncLease, AsyncMeshStorage, AsyncMirror
from service.alerts import update_alerts
from service.arrivals import QUEUE, carry
from service.routing import best_routes

logger = logging.getLogger("service")

LEASE = "service.leader"
PREFIX = "service."
_SILENT_AFTER_S = 5.0
_MAX_SILENCE_S = 86_400.0
_TTL = timedelta(seconds=5)
_POLL_INTERVAL_S = 0.5
_MAINTAIN_EVERY_S = 60.0
_RETENTION = timedelta(days=7)
_RETRY_DELAY_S = 1.0
_WORKERS = 2
_MOST_ATTEMPTS = 4
"""A message without a route is retried for a few seconds, and is then dead-lettered for an operator to review."""
_HANDOVER = timedelta(seconds=10)
"""The delivery lease duration. If a process is killed, another process takes over its message after this time."""


def silent_after_s(config: AsyncMirror) -> float:
    """Return the current setting for how many seconds a node may go without a heartbeat before it counts as lost."""
    entry = config.get(f"{PREFIX}silent_after_s")
    value = None if entry is None else entry.value
    if isinstance(value, (int, float)) and 0 < value <= _MAX_SILENCE_S:
        return float(value)
    return _SILENT_AFTER_S  # An invalid setting also falls back to the default, so it cannot stop the service.


@asynccontextmanager
async def running(*works: Coroutine[Any, Any, None], on_failure: Callable[[], None]) -> AsyncGenerator[None]:
    """Run coroutines in the background during a block. If one fails, log the error and call `on_failure`.

    When the block exits, each consumer finishes the message that it is handling, and each periodic task its run.
    """

    def check_result(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.critical("a background task failed permanently", exc_info=error)
            on_failure()

    tasks = [asyncio.create_task(work) for work in works]
    for task in tasks:
        task.add_done_callback(check_result)
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def workers(storage: AsyncMeshStorage, config: AsyncMirror) -> list[Coroutine[Any, Any, None]]:
    """Return this process's consumers and periodic tasks, which share their work with all other processes."""
    return [
        *(storage.consume(QUEUE, carry, lease=_HANDOVER, max_attempts=_MOST_ATTEMPTS) for _ in range(_WORKERS)),
        watch_heartbeats(storage, config),
        storage.every(
            "maintain",
            _MAINTAIN_EVERY_S,
            lambda _: storage.maintain(messages_older_than=_RETENTION, results_older_than=_RETENTION),
        ),
    ]


async def watch_heartbeats(storage: AsyncMeshStorage, config: AsyncMirror) -> None:
    """Update the alerts periodically. The task restarts if the setting changes, which is also its grace period."""
    while True:
        seconds = silent_after_s(config)
        work = partial(update_alerts, silent_after_s=seconds)
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(storage.every("alerts", _POLL_INTERVAL_S, work, grace=seconds))
            while silent_after_s(config) == seconds:
                await config.wait(_POLL_INTERVAL_S)
            task.cancel()


async def stand_for_leader(storage: AsyncMeshStorage, name: str) -> None:
    """Act as the leader whenever no other process holds the leader lease."""
    while True:
        async with storage.lease(LEASE, name.encode(), ttl=_TTL) as lease:
            logger.info("%s is now the leader", name)
            try:
                await compute_routes(storage, lease)
            except MeshStorageError as error:
                logger.warning("%s is no longer the leader: %s", name, error)
        await asyncio.sleep(_RETRY_DELAY_S)


async def compute_routes(storage: AsyncMeshStorage, lease: AsyncLease) -> None:
    """Recompute the routing table after each change to the routes, for as long as this process is the leader."""
    async with storage.mirror("routes") as routes:
        changed = True
        while lease.held:
            if changed:
                # Compute in a thread so that the event loop can keep renewing the lease.
                table = await asyncio.to_thread(best_routes, routes.values())
                # The write fails if another process has become the leader.
                await storage.with_options(lease=lease).routing_table.replace_all(table)
            changed = await routes.wait(_POLL_INTERVAL_S)
