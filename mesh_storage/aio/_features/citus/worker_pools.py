"""The connections to each Citus worker: the pools of `citus_direct`, and the limit on what direct calls may use.

The limit keeps a worker that hangs from filling the coordinator's pool.
"""

import logging
import math
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, NamedTuple
from weakref import WeakSet

from mesh_storage._features.batching import BatchStatement, Operation
from mesh_storage._features.citus.direct_layout import (
    CLUSTER,
    IDENTITY,
    SHARD_TABLES,
    WORKERS,
    DirectLayout,
    WorkerAddress,
)
from mesh_storage._features.citus.shard_map import Shard
from mesh_storage._features.citus.worker_calls import DELIVERY_NUMBERS
from mesh_storage._postgres import query_plans
from mesh_storage._postgres.connect.conninfo import worker_arguments
from mesh_storage._postgres.connect.session_settings import as_options
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.error_translation import LOCK_NOT_AVAILABLE
from mesh_storage._postgres.statement import Row, Step
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import is_unavailable_or_timed_out
from mesh_storage._util.clock import now
from mesh_storage._util.fork_safety import keep_for_parent, renew_after_fork
from mesh_storage.aio._concurrency.primitives import join_all, join_owned, start, wait_at_most
from mesh_storage.aio._features.citus.shards import load_shard_map
from mesh_storage.aio._postgres.commit import commit
from mesh_storage.aio._postgres.connection_limit import AsyncFairSemaphore
from mesh_storage.aio._postgres.pipelines import fetch_together
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.errors import ClosedError, ConfigurationError, MeshStorageError, StorageTimeoutError, UnavailableError
from mesh_storage.settings import Settings

logger = logging.getLogger("mesh_storage")

_PATIENCE_S = 0.5
"""How long calls wait for a probe before they use the coordinator."""
_RETRY_S = 2.0
_CAUSED_BY_A_CALL = ("22", "23", "42501", LOCK_NOT_AVAILABLE)
"""The SQLSTATEs of invalid values, constraints, policies and locked rows."""
_MIN_REFRESH_INTERVAL_S = 0.25
"""Keeps a worker that rejects every batch from multiplying the coordinator's load."""
_PROBING = TransactionOptions(read_only=True, timeout=5.0)
_PARAMETERS = {
    # A batch that meets a lock goes to the coordinator, which isolates the blocked calls.
    "lock_timeout": "100",
    # Each shard has its own statements, so they are planned only once, and as if the shard were large.
    "plan_cache_mode": "force_generic_plan",
    "enable_bitmapscan": "off",
    **dict.fromkeys(query_plans.DISABLED, "off"),
    "citus.enable_manual_changes_to_shards": "on",
}

NO_FREE_SLOT = "the call was not sent, because its Citus worker is busy or not responding; check health() and pool_size"


class AsyncWorkerLink:
    """The pool for one worker, and whether that worker answered its latest probe."""

    def __init__(self, pool: AsyncPool, layout: DirectLayout, expire_layout: Callable[[], None]) -> None:
        self.pool = pool
        self.layout = layout
        self._expire_layout = expire_layout
        self.is_verified = False
        self.problem: str | None = None
        """The reason why the latest probe failed."""
        self._lock = threading.Lock()
        self._checked = WeakSet[object]()
        self._probe: Any = None
        self._probed_at = -math.inf

    async def verify(self) -> bool:
        """Return whether to use the worker. One that has failed is probed in the background, without delaying calls."""
        with self._lock:
            is_due = self.problem is None or now() >= self._probed_at + _RETRY_S
            if is_due and (self._probe is None or self._probe.done()):
                self._probed_at = now()
                self._probe = start(self, self._run_probe)
        if self.problem is None and (remaining := self._probed_at + _PATIENCE_S - now()) > 0:
            await wait_at_most(self._probe, remaining)
        return self.is_verified

    async def check_connection(self, transaction: AsyncTransaction) -> None:
        """Before a connection's first use, check that it leads to the coordinator's cluster, as the same role."""
        if transaction.connection not in self._checked:
            if await transaction.fetch_one(IDENTITY) != (self.layout.identity,):
                raise ConfigurationError("its cluster, its version of Citus or the role differs from the coordinator's")
            self._checked.add(transaction.connection)

    def note_failure(self, error: Exception) -> None:
        """Read the layout and probe the worker again, unless the error says nothing about them."""
        logger.debug("a direct call to a worker failed", exc_info=error)
        if isinstance(error, MeshStorageError) and not (error.sqlstate or "").startswith(_CAUSED_BY_A_CALL):
            self.is_verified = False
            self._expire_layout()

    async def close(self) -> None:
        """Close the pool, and wait for a running probe."""
        await self.pool.close()
        await join_owned(self)

    async def _run_probe(self) -> None:
        problem = None
        try:
            async with await self.pool.acquire(_PROBING) as transaction:
                self._checked.discard(transaction.connection)
                await self.check_connection(transaction)
        except MeshStorageError as error:
            problem = str(error)
        if problem is not None and self.problem is None and not self.pool.closed:
            logger.warning(
                "the worker %s cannot be reached directly, so its calls use the coordinator: %s",
                self.pool.server.address,
                problem,
                extra={"event": "citus_direct", "worker": self.pool.server.address},
            )
        self.problem = problem
        self.is_verified = problem is None


class AsyncWorkerPools:
    """Keeps the links to the workers in line with the coordinator's metadata."""

    def __init__(self, coordinator: AsyncPool, settings: Settings, size: int) -> None:
        self._coordinator = coordinator
        # A worker at its connection limit must not keep calls from the coordinator for all of `pool_timeout`.
        changes = {"pool_size": size, "pool_timeout": _PATIENCE_S, "transaction_pooling": False}
        self._settings = settings.model_copy(update=changes)
        self._links: dict[tuple[int, WorkerAddress], AsyncWorkerLink] = {}
        self._problem: str | None = None
        self._start_empty()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start without links, because their probes run in the parent."""
        keep_for_parent(self._links)
        self._start_empty()

    async def find(self, worker: int) -> AsyncWorkerLink | None:
        """Return the link to a worker, or None if its calls must use the coordinator."""
        if now() >= self._expires_at:
            async with self._take_turn():
                if now() >= self._expires_at:
                    await self._refresh()
        link = self._by_worker.get(worker)
        return link if link is not None and (link.is_verified or await link.verify()) else None

    async def list_fallbacks(self, seconds: float) -> tuple[str, ...]:
        """Probe the workers for up to `seconds`, and return the reasons why calls use the coordinator."""
        if not self._coordinator.is_distributed:
            return ()
        await wait_at_most(start(self, self._probe_all), seconds)
        shards = self._coordinator.shard_map
        if self._problem is not None or shards is None or self._refreshed_at == -math.inf:
            return (self._problem,) if self._problem else ()
        links = self._by_worker
        unverified = [link for link in links.values() if not link.is_verified]
        unlinked = sorted((shards.receivers.workers | shards.nodes.workers) - {0, *links})
        return (
            *(f"{link.pool.server.address}: {link.problem or 'no response yet'}" for link in unverified),
            *(f"the worker of group {worker} has no current metadata; run citus_activate_node" for worker in unlinked),
        )

    async def _probe_all(self) -> None:
        with suppress(MeshStorageError):  # The health check reports an unavailable coordinator itself.
            await self.find(0)
            await join_all([start(self, self.find, worker) for worker in self._by_worker], is_interrupted=False)

    async def take_numbers(self, count: int, *, fresh: bool) -> list[int]:
        """Return ascending sequence numbers for new deliveries. With `fresh`, they are higher than any earlier one."""
        reserve = self._coordinator.delivery_numbers
        if fresh:
            reserve.discard()
        if numbers := reserve.take(count):
            return numbers
        async with self._take_turn():
            if numbers := reserve.take(count):
                return numbers
            async with await self._coordinator.acquire(TransactionOptions(autocommit=True)) as transaction:
                started = now()
                ((drawn,),) = await transaction.fetch_all(DELIVERY_NUMBERS, {"count": reserve.choose_size(count)})
                await commit(transaction)
            reserve.refill(drawn[count:], started)
            return [*drawn[:count]]

    async def close(self) -> None:
        for link in self._links.values():
            await link.close()
        await join_owned(self)

    def _start_empty(self) -> None:
        self._links = {}
        self._by_worker: dict[int, AsyncWorkerLink] = {}
        self._expires_at = self._refreshed_at = -math.inf
        self._turn = AsyncFairSemaphore(1)

    def _take_turn(self) -> AbstractAsyncContextManager[None]:
        """Let one caller at a time ask the coordinator, because the answer also serves the others."""
        return self._turn.hold(max(self._coordinator.timeout, _RETRY_S), lambda: self._coordinator.timeout_error(None))

    async def _refresh(self) -> None:
        layout = await self._load_layout()
        links: dict[tuple[int, WorkerAddress], AsyncWorkerLink] = {}
        if layout is not None and not self._coordinator.closed:
            self._problem = None
            for worker, address in layout.addresses.items():
                link = self._links.get((worker, address)) or self._create_link(address, layout)
                link.layout = layout
                links[worker, address] = link
        for removed in self._links.keys() - links.keys():
            start(self, self._links[removed].close)
        self._refreshed_at = now()
        self._links = links
        self._by_worker = {worker: link for (worker, _), link in links.items()}
        self._expires_at = self._coordinator.shard_map_expires_at

    async def _load_layout(self) -> DirectLayout | None:
        try:
            async with await self._coordinator.acquire(TransactionOptions(read_only=True)) as transaction:
                shard_map = await load_shard_map(transaction)
                assert shard_map is not None, "the database is distributed"
                (cluster,) = await transaction.fetch_all(CLUSTER)
                workers = await transaction.fetch_all(WORKERS)
                return DirectLayout(shard_map, cluster, workers, await transaction.fetch_all(SHARD_TABLES))
        except MeshStorageError as error:
            if is_unavailable_or_timed_out(error) or isinstance(error, ClosedError):
                raise
            if self._problem != str(error):
                self._problem = str(error)
                logger.warning(
                    "citus_direct is suspended, so all calls use the coordinator: %s",
                    error,
                    extra={"event": "citus_direct", "worker": None},
                )
            return None

    def _create_link(self, address: WorkerAddress, layout: DirectLayout) -> AsyncWorkerLink:
        connect = worker_arguments(self._settings, *address)
        connect["options"] += f" {as_options(_PARAMETERS)}"
        pool = AsyncPool(self._settings, Server(connect), None, self._coordinator.sessions)
        return AsyncWorkerLink(pool, layout, self._expire_layout)

    def _expire_layout(self) -> None:
        earliest = min(self._expires_at, self._refreshed_at + _MIN_REFRESH_INTERVAL_S)
        self._expires_at = self._coordinator.shard_map_expires_at = earliest


class _OvertakenError(Exception):
    """Another sender has given one of the batch's ordering keys a higher sequence number."""


class AsyncShardBatch:
    """The calls of one batch, divided by shard. They commit together, on one worker."""

    def __init__(self, layout: DirectLayout, operation: Operation, items: list[Any]) -> None:
        self._layout = layout
        self._size = len(items)
        self._positions: dict[Shard, list[int]] = {}
        for position, item in enumerate(items):
            if (shard := operation.find_shard(item, layout.shard_map)) is not None:
                self._positions.setdefault(shard, []).append(position)
        self._parts: dict[Shard, BatchStatement] = {}
        for shard, positions in sorted(self._positions.items()):  # Citus locks rows in this order too.
            if (part := operation.batch([items[position] for position in positions])) is not None:
                self._parts[shard] = operation.convert_for_shard(part)
        self._names = {shard: part.parameters[operation.sharded_by] for shard, part in self._parts.items()}

    async def run(self, transaction: AsyncTransaction, workers: AsyncWorkerPools) -> list[Row | None]:
        """Return one row per call, or None for a call that must run separately."""
        if any(part.needs_transaction for part in self._parts.values()):
            transaction.require_transaction()
        if not any(part.delivery_numbers for part in self._parts.values()):
            return await self._execute(transaction, [])
        try:
            return await self._execute(transaction, await workers.take_numbers(self._size, fresh=False))
        except _OvertakenError:
            await transaction.rollback()
        return await self._execute(transaction, await workers.take_numbers(self._size, fresh=True))

    async def _execute(self, transaction: AsyncTransaction, numbers: list[int]) -> list[Row | None]:
        found: list[Row | None] = [None] * self._size
        if not self._parts:
            return found
        convert = self._layout.convert
        steps = [self._layout.bind_guard(self._names)]
        for shard, part in self._parts.items():
            own = [numbers[position] for position in self._positions[shard] if numbers]
            steps.append((convert(part.statement, shard), {**part.parameters, "numbers": own}))
        _, *results = await fetch_together(transaction, steps)
        follow_ups: list[Step] = []
        for (shard, part), rows in zip(self._parts.items(), results, strict=True):
            for position, row in zip(self._positions[shard], part.split(rows), strict=True):
                found[position] = row
            follow_ups += [(convert(statement, shard), parameters) for statement, parameters in part.follow_up(rows)]
        # The only follow-up that returns rows is `enqueue.OVERTAKEN`.
        if follow_ups and any(await fetch_together(transaction, follow_ups)):
            raise _OvertakenError
        return found


def count_slots(pool_size: int) -> int:
    """Return how many batches, and how many other direct calls, may run for one worker at a time."""
    return max(1, pool_size // 3)


class AsyncWorkerRoute(NamedTuple):
    """How batches reach one worker."""

    worker: int
    slots: AsyncFairSemaphore
    """The connections that all batches for this worker may use."""
    direct: AsyncWorkerPools | None
    """The direct connections, or None if the batches always pass through the coordinator."""


class AsyncWorkerSlots:
    """A third of a pool's connections for each worker."""

    def __init__(self, pool: AsyncPool) -> None:
        self._pool = pool
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start with all slots free."""
        self._semaphores: dict[int, AsyncFairSemaphore] = {}

    def get(self, worker: int) -> AsyncFairSemaphore:
        return self._semaphores.setdefault(worker, AsyncFairSemaphore(count_slots(self._pool.size)))

    def hold(self, worker: int, timeout: float | None) -> AbstractAsyncContextManager[None]:
        limit = min(self._pool.timeout, timeout or math.inf)
        error_class = StorageTimeoutError if limit == timeout else UnavailableError
        return self.get(worker).hold(limit, lambda: error_class(NO_FREE_SLOT, retryable=True))
