"""Wake the callers of `wait_for_results` whose messages have no pending delivery, with one query for all of them."""

import asyncio
import threading
from functools import partial
from itertools import islice
from typing import Any

from mesh_storage._features.queue.poll_pacing import INTERVAL_S
from mesh_storage._features.queue.sql.outcomes import PENDING
from mesh_storage._postgres.channels import RESULTS
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.tenants import Tenant
from mesh_storage._util.fork_safety import renew_after_fork
from mesh_storage.aio._concurrency.primitives import start_detached
from mesh_storage.aio._direct.call import AsyncInFlight
from mesh_storage.aio._features.changes.waiter import AsyncNotifications
from mesh_storage.aio._features.citus.shards import is_single_server
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.tenants import fetch_as_tenants
from mesh_storage.errors import MeshStorageError

type _Awaited = tuple[Tenant | None, str]
"""The caller's tenant, if the storage has tenants, and the message id."""

_OPTIONS = TransactionOptions(read_only=True, timeout=1.0)
_AFTER_NOTIFICATION_S = 0.03
"""A writer announces only the first results of a burst, so the poll after a notification comes early."""
_TURNS = 10
"""The number of callers that query for themselves in each round, if no shared query can see their rows."""


class AsyncResultPoller:
    """Polls on behalf of all callers of one storage that wait for results. Each caller then counts its own."""

    def __init__(self, pool: AsyncPool, in_flight: AsyncInFlight) -> None:
        self._pool = pool
        self._in_flight = in_flight
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start without waiting callers and without a background task."""
        self._lock = threading.Lock()
        self._waiters: dict[asyncio.Event, _Awaited] = {}
        """The message of each caller, beginning with the caller whose turn is next."""
        self._notifications: AsyncNotifications | None = None
        """The notifications of the running background task."""

    def should_stop(self) -> bool:
        """Return whether the storage is closing, after which the next count of each caller raises `ClosedError`.

        `end_long_polls` must not end these waits, because a rollout would take that for the timeout of its wave.
        """
        return self._in_flight.is_closing

    def add(self, waiter: asyncio.Event, message_id: str) -> None:
        """Register a caller before each of its waits. It must call `remove` after the last one."""
        tenancy = self._pool.tenancy
        awaited = (None if tenancy is None else tenancy.read()), message_id
        with self._lock:
            is_new = waiter not in self._waiters
            self._waiters[waiter] = awaited
            notifications = self._notifications
            if notifications is None:  # No background task is running.
                notifications = AsyncNotifications(self._pool)
                start_detached(
                    partial(self._poll_while_needed, notifications), partial(self._clean_up_task, notifications)
                )
                self._notifications = notifications
            elif is_new:  # The last delivery may have ended since the caller has counted.
                notifications.pacing.reset()
                notifications.event.set()

    def remove(self, waiter: asyncio.Event) -> None:
        with self._lock:
            self._waiters.pop(waiter, None)

    async def _poll_while_needed(self, notifications: AsyncNotifications) -> None:
        notifications.listen(RESULTS)
        is_notified = False
        while not self.should_stop():
            notifications.event.clear()
            with self._lock:
                waiters = self._waiters.copy()
                if not waiters:
                    self._notifications = None
                    return
            with self._in_flight.running():
                pending = await self._find_pending({*waiters.values()})
            if pending is None:
                self._wake_in_turn()
            else:
                for waiter, awaited in waiters.items():
                    if awaited not in pending:
                        waiter.set()
            pause = _AFTER_NOTIFICATION_S if is_notified else INTERVAL_S
            is_notified = await notifications.wait(pause, self.should_stop)

    async def _find_pending(self, messages: set[_Awaited]) -> set[_Awaited] | None:
        """Return the messages that have a pending delivery, or None if the callers have to find out themselves."""
        tenancy = self._pool.tenancy
        # A listener may select another tenant for each caller, and a pipeline cannot select one on Citus's workers.
        if not self._pool.listeners.allow_sharing() or (tenancy is not None and tenancy.policies.has_citus):
            return None
        ids: dict[Any, list[str]] = {}
        for tenant, message_id in messages:
            ids.setdefault(tenant, []).append(message_id)
        try:
            async with await self._pool.acquire(_OPTIONS) as transaction:
                statement = PENDING.single_server if await is_single_server(transaction) else PENDING.distributed
                if tenancy is None:
                    results = [await transaction.fetch_all(statement, {"id": ids[None]})]
                else:
                    steps = [(tenant, statement, {"id": own}) for tenant, own in ids.items()]
                    results = await fetch_as_tenants(transaction, steps)
            return {(tenant, found) for tenant, rows in zip(ids, results, strict=True) for (found,) in rows}
        except MeshStorageError:  # Each caller handles the error of its own query.
            return None

    def _wake_in_turn(self) -> None:
        """Wake the next few callers, and move them to the end of the line."""
        with self._lock:
            for waiter in [*islice(self._waiters, _TURNS)]:
                self._waiters[waiter] = self._waiters.pop(waiter)
                waiter.set()

    def _clean_up_task(self, notifications: AsyncNotifications) -> None:
        """Clean up after the background task. If it was stopped or cancelled, its callers return or start another."""
        with self._lock:
            if self._notifications is notifications:
                self._notifications = None
                for waiter in self._waiters:
                    waiter.set()
        notifications.close()
