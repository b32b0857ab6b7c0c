"""The service's background tasks: message delivery, node alerts, maintenance and leader election."""

import asyncio
import logging
import secrets
import socket
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial

from mesh_storage.aio import AsyncLease, AsyncMirror
from service.alerts import update_alerts
from service.arrivals import QUEUE, carry
from service.database import storage
from service.routing import best_routes

logger = logging.getLogger("service")

LEASE = "service.leader"
PREFIX = "service."
_NAME = f"{socket.gethostname()}-{secrets.token_hex(4)}"
_SILENT_AFTER_S = 5.0
_MAX_SILENCE_S = 86_400.0
_TTL = timedelta(seconds=5)
_POLL_INTERVAL_S = 0.5
_MAINTAIN_EVERY_S = 60.0
_RETENTION = timedelta(days=7)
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


async def watch_heartbeats() -> None:
    """Update the alerts periodically. The task restarts if the setting changes, which is also its grace period."""
    async with storage.mirror("runtime_config", prefix=PREFIX) as config:
        while True:
            seconds = silent_after_s(config)
            work = partial(update_alerts, silent_after_s=seconds)
            async with asyncio.TaskGroup() as group:
                task = group.create_task(storage.every("alerts", _POLL_INTERVAL_S, work, grace=seconds))
                while silent_after_s(config) == seconds:
                    await config.wait(_POLL_INTERVAL_S)
                task.cancel()


async def compute_routes(lease: AsyncLease) -> None:
    """Recompute the routing table after each change to the routes, for as long as this process is the leader."""
    logger.info("%s is now the leader", _NAME)
    async with storage.mirror("routes") as routes:
        changed = True
        while lease.held:
            if changed:
                # Compute in a thread so that the event loop can keep renewing the lease.
                table = await asyncio.to_thread(best_routes, routes.values())
                # The write fails if another process has become the leader.
                await storage.with_options(lease=lease).routing_table.replace_all(table)
            changed = await routes.wait(_POLL_INTERVAL_S)


async def maintain(_uow: object) -> None:
    """Delete the old messages and results."""
    await storage.maintain(messages_older_than=_RETENTION, results_older_than=_RETENTION)


tasks: list[Callable[[], Awaitable[None]]] = [
    lambda: storage.lead(LEASE, _NAME.encode(), compute_routes, ttl=_TTL),
    lambda: storage.consume(QUEUE, carry, lease=_HANDOVER, max_attempts=_MOST_ATTEMPTS, concurrency=_WORKERS),
    lambda: storage.every("maintain", _MAINTAIN_EVERY_S, maintain),
    watch_heartbeats,
]
"""This process's tasks, which share their work with all other processes."""
