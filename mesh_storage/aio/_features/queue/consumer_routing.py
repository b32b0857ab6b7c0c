"""Divide a consumer's work by Citus worker, so that a failed worker delays only its own receivers."""

from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager, nullcontext

from mesh_storage._features.citus.shard_map import Placement
from mesh_storage._features.queue.types import CheckedReceivers, Delivery
from mesh_storage._postgres.transaction.options import READ_ONLY
from mesh_storage._util import clock
from mesh_storage.aio._features.citus.shards import load_shard_map
from mesh_storage.aio._features.citus.worker_monitor import AsyncWatchdog
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext

_UNWATCHED = nullcontext()


class AsyncConsumerRouting:
    """The workers of one consumer's receivers. A single server counts as one worker, which is never left out."""

    def __init__(self, pool: AsyncPool, receivers: list[str]) -> None:
        self._pool = pool
        self._receivers = receivers
        self._placement: Placement = Placement([])
        self._groups = {0: receivers}
        """The receivers of each worker."""
        self._turn = 0
        self.spans_workers = False

    async def list_available(self) -> list[list[str]]:
        """Return the receivers of each available worker."""
        if not self._pool.is_distributed or len(self._receivers) == 1:
            return [self._receivers]
        await self._refresh_groups()
        failed = await self._pool.workers.find_failed(self._groups)
        return [names for worker, names in self._groups.items() if worker not in failed]

    async def list_in_turn(self) -> list[list[str]]:
        """Like `list_available`, but start with another worker each time, so that a busy one cannot starve the rest."""
        available = await self.list_available()
        self._turn = (self._turn + 1) % len(available)
        return available[self._turn :] + available[: self._turn]

    async def has_failed(self, delivery: Delivery) -> bool:
        """Return whether a delivery's worker is unavailable while another of the consumer's workers is available."""
        if not self.spans_workers:
            return False
        worker = self._find_worker(delivery.receiver)
        return worker in await self._pool.workers.find_failed(self._groups)

    def are_together(self, first: Delivery, second: Delivery) -> bool:
        """Return whether the same worker stores both deliveries."""
        return not self.spans_workers or self._find_worker(first.receiver) == self._find_worker(second.receiver)

    def divide(self, deliveries: Iterable[Delivery]) -> list[list[Delivery]]:
        """Return one list of deliveries for each worker."""
        groups: dict[int, list[Delivery]] = {}
        for delivery in deliveries:
            worker = self._find_worker(delivery.receiver) if self.spans_workers else 0
            groups.setdefault(worker, []).append(delivery)
        return [*groups.values()]

    def watch(self, context: AsyncUnitOfWorkContext, receiver: str) -> AbstractAsyncContextManager[None]:
        """Return a block in which a unit of work fails, instead of waiting, if the receiver's worker freezes."""
        if not self.spans_workers:
            return _UNWATCHED
        workers = [self._find_worker(receiver)]
        return AsyncWatchdog(self._pool.workers, self._groups, workers, lambda: vars(context).get("transaction"))

    def _find_worker(self, receiver: str) -> int:
        return self._placement.find(receiver).worker

    async def _refresh_groups(self) -> None:
        """Group the receivers by worker on the first call, and again whenever the shards have changed."""
        shards = self._pool.shard_map
        if clock.now() >= self._pool.shard_map_expires_at:
            async with await self._pool.acquire(READ_ONLY) as transaction:
                shards = await load_shard_map(transaction)
        if shards is not None and shards.receivers.shards != self._placement.shards:
            self._placement = shards.receivers
            groups = shards.receivers.group(self._receivers)
            self._groups = {worker: CheckedReceivers(names) for worker, names in groups.items()}
            self.spans_workers = len(self._groups) > 1
