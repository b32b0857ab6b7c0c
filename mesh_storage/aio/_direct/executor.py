"""Run one direct call in a separate transaction, retry it, and report whether a failed call has committed."""

import asyncio
import inspect
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from mesh_storage._call_modes import CallMode
from mesh_storage._features.citus.shard_map import ShardMap
from mesh_storage._features.queue.types import Delivery, decode_receipt
from mesh_storage._postgres.blocking.engine import connect_for_notifications
from mesh_storage._postgres.connect.client_timeouts import check_open
from mesh_storage._postgres.notifier import Notifier
from mesh_storage._postgres.replication import ReplicaRequirements
from mesh_storage._postgres.transaction.error_mapping import with_outcome
from mesh_storage._postgres.transaction.options import Durability, TransactionOptions
from mesh_storage._postgres.transaction.retry import Retry
from mesh_storage._util.arguments import YEAR_S, Duration, check_seconds
from mesh_storage._util.callers import OPEN_UNIT
from mesh_storage._util.clock import now
from mesh_storage.aio._direct.batcher import AsyncBatcher
from mesh_storage.aio._direct.call import AsyncCall, AsyncInFlight, MethodCall
from mesh_storage.aio._features.citus.shards import load_shard_map
from mesh_storage.aio._features.citus.worker_pools import AsyncWorkerPools, AsyncWorkerSlots, count_slots
from mesh_storage.aio._features.leases.lease import AsyncLease
from mesh_storage.aio._features.queue.delivery_poller import AsyncDeliveryPoller
from mesh_storage.aio._features.queue.result_poller import AsyncResultPoller
from mesh_storage.aio._postgres.checkout import NO_CONNECTION
from mesh_storage.aio._postgres.connection_limit import AsyncFairSemaphore
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.replicas import AsyncReplicaReader, AsyncReplicas
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import InvalidInputError, MeshStorageError, StorageTimeoutError
from mesh_storage.models import Message
from mesh_storage.settings import Settings

type Work[T] = Callable[[AsyncUnitOfWork], Awaitable[T]]

_ATTEMPTS = 5
_MAX_CALLS_FOR_RETRY = 10_000

_SHARDED_REPOSITORIES = ("messages", "node_states")


class AsyncSharedState:
    """The connections, batches and long polls of all direct calls on one storage."""

    def use(self, pool: AsyncPool, replicas: AsyncReplicas, settings: Settings) -> None:
        """Start with a new pool. When a storage is opened again, its views keep this object."""
        self.pool = pool
        self.replicas = replicas
        self.in_flight = AsyncInFlight()
        if settings.notify:
            pool.notifier = Notifier(pool.get_open_server, connect_for_notifications)
        per_worker = count_slots(pool.size) + 1  # The long polls share one more connection.
        self.workers = AsyncWorkerPools(pool, settings, per_worker) if settings.citus_direct else None
        self.batcher = AsyncBatcher(pool, self.in_flight, settings, self.workers) if settings.auto_batch else None
        self.poller = AsyncDeliveryPoller(pool, self.in_flight, self.workers)
        self.result_poller = AsyncResultPoller(pool, self.in_flight)
        self.releases = AsyncFairSemaphore(2)
        """Limits the connections that release the leases of cancelled claims."""
        self.unreleased = deque[list[Delivery]]()
        """The deliveries of those claims that are waiting for such a connection. A shared release empties the lists."""
        self.worker_slots = AsyncWorkerSlots(pool)
        """The slots of unbatched calls. Batches have their own, because these calls may wait for row locks."""


class CallOptions(NamedTuple):
    """The arguments of `with_options`."""

    timeout: Duration | None = None
    durability: Durability = "strict"
    replica: bool = False
    max_lag: Duration | None = None
    lease: AsyncLease | None = None
    within: Duration | None = None


class AsyncCallExecutor:
    """Executes the direct calls of one storage with one set of options."""

    def __init__(self, shared: AsyncSharedState, options: CallOptions) -> None:
        """Validate the options.

        Raises:
            InvalidInputError: An option is invalid.
        """
        self.shared = shared
        self.options = options
        self.may_batch = options.lease is None and not options.replica
        seconds = None if options.timeout is None else check_seconds("timeout", options.timeout, YEAR_S)
        base = TransactionOptions(durability=options.durability, timeout=seconds)
        base.check()
        self.within = None if options.within is None else check_seconds("within", options.within, YEAR_S)
        if options.lease is not None and not hasattr(options.lease, "fence"):
            raise InvalidInputError(f"lease must be a lease, not {type(options.lease).__name__}", field="lease")
        # The COMMIT checks a lease. With `within`, the result must have arrived before a commit whose reply is lost.
        autocommit = options.lease is None and self.within is None
        self._options = base._replace(autocommit=autocommit)
        self._by_mode = {
            CallMode.READ: base._replace(read_only=True),
            CallMode.AUTOCOMMIT: self._options,
            CallMode.TRANSACTION: base,
        }
        ReplicaRequirements(options.replica, None, options.max_lag).check(self._by_mode[CallMode.READ])

    async def run[T](self, storage: object, mode: CallMode | None, work: Work[T]) -> T:  # noqa: C901, PLR0912 - function calls would slow down this hot path
        """Call `work` in a new unit of work and commit. Retry after a retryable error that committed nothing.

        If `mode` is None, `work` is an `AsyncCall`, which the batcher may execute in a batch instead.
        """
        in_flight = self.shared.in_flight
        caller = in_flight.new_caller()
        failure = None
        call: Any = work
        if (unit := OPEN_UNIT.get()) is not None and (mode or call.mode) is not CallMode.READ:
            unit.note_direct_write(self.shared.pool)
        batcher = self.shared.batcher if mode is None and caller is not None and self.may_batch else None
        if batcher is not None and not batcher.is_needed(call):
            batcher = None
        options = self._options
        retry = None if self.within is None else Retry(None, _ATTEMPTS, self.within, options.timeout)
        try:
            in_flight.add(caller)
            if in_flight.is_closing:
                check_open(closed=True)
            while True:
                if retry is not None:
                    options = TransactionOptions(
                        durability=options.durability, timeout=retry.timeout(), autocommit=options.autocommit
                    )
                    if batcher is not None:
                        call.retry = retry
                try:
                    if batcher is None:
                        context = self._context(storage, mode or call.mode, retry)
                        if self.shared.pool.is_distributed:
                            return await self._attempt_on_worker(context, work, options.timeout)
                        return await _attempt(context, work)
                    if self.shared.pool.observer is not None:
                        return await self._attempt_with_telemetry(batcher, call, options, retry)  # type: ignore[no-any-return]
                    return await batcher.attempt(call, options, self._separately)  # type: ignore[no-any-return]
                except MeshStorageError as error:
                    retry = retry or Retry(None, _ATTEMPTS, None, options.timeout)
                    if (delay := retry.pause(error, may_retry=self._may_retry(call, error))) is None:
                        failure = None if batcher is None else batcher.failure_to_share(call, error)
                        raise
                await asyncio.sleep(delay)
        finally:
            if batcher is not None:
                call.is_done = True
            in_flight.remove(caller)
            if batcher is not None:
                batcher.leave(call, failure)

    def _may_retry(self, call: Any, error: MeshStorageError) -> bool:
        if isinstance(call, AsyncCall) and (call.is_long_poll or (call.shared_failure and self.within is None)):
            return False
        # With this many unfinished calls, retries would take all CPU time, and the process would never recover.
        if self.within is not None and len(self.shared.in_flight.callers) > _MAX_CALLS_FOR_RETRY:
            return False
        if isinstance(call, AsyncCall) and call.shared_failure and call.shared_failure.is_overload:
            return False
        if self.within is None or self.shared.in_flight.is_closing:
            return error.retryable and error.committed == "no"
        # After a timeout in a batch that was sent, the next attempt only waits for that batch.
        is_in_batch = isinstance(call, AsyncCall) and (call.state == "sent" or call.outcome is not None)
        return (error.committed == "no" or is_in_batch) and (error.retryable or isinstance(error, StorageTimeoutError))

    async def _attempt_with_telemetry(
        self, batcher: AsyncBatcher, call: AsyncCall, options: TransactionOptions, retry: Retry | None
    ) -> Any:
        """Make an attempt, with the same spans and durations as a unit of work that has one repository call."""
        assert self.shared.pool.observer is not None, "telemetry is enabled"
        unit = self.shared.pool.observer.begin(retry)
        started = time.perf_counter()
        operation = unit.operation(call.repository.name, call.method)
        span = unit.start(operation, (), {})
        failure = None
        try:
            return await batcher.attempt(call, options, self._separately)
        except BaseException as error:
            failure = error
            raise
        finally:
            operation.end(started, span, failure)
            if failure is None or isinstance(failure, MeshStorageError) or call.state == "sent":
                unit.note_commit(failure)
            unit.end(failure)
            del failure  # The error's traceback refers to this frame.

    async def _separately(self, call: AsyncCall, lock_timeout_ms: int | None) -> Any:
        """Run a batchable call without a batch, in the time that remains of its timeout."""
        pool = self.shared.pool
        options = self._by_mode[call.mode]
        if call.deadline is not None:
            options = options._replace(timeout=max(0.001, round(call.deadline - now(), 3)))
        context = AsyncUnitOfWorkContext(None, pool, options)  # The frame of `run` keeps the storage alive.
        context.retry = call.retry
        if pool.observer is not None:
            context.is_observed = False  # `_attempt_with_telemetry` has already started the call's spans.
            pool.observer.count_batch(call.operation.name, 1)
        if lock_timeout_ms is None and pool.is_distributed:
            return await self._attempt_on_worker(context, call, options.timeout)
        if lock_timeout_ms is None:
            return await _attempt(context, call)

        def probe(uow: AsyncUnitOfWork) -> Any:
            context.transaction.limit_lock_waits(lock_timeout_ms)
            return call(uow)

        return await _attempt(context, probe)

    async def _attempt_on_worker[T](self, context: AsyncUnitOfWorkContext, work: Work[T], timeout: float | None) -> T:
        """Make an unbatched attempt in a distributed database, within its worker's share of the pool."""
        started = now()
        worker = await self._find_worker(work, timeout)
        if worker is None:
            return await _attempt(context, work)
        async with self.shared.worker_slots.hold(worker, timeout):
            context.shorten_timeout(now() - started)
            return await _attempt(context, work)

    async def _find_worker(self, call: object, timeout: float | None) -> int | None:
        if not isinstance(call, (AsyncCall, MethodCall)) or call.repository.name not in _SHARDED_REPOSITORIES:
            return None
        pool = self.shared.pool
        shard_map = pool.shard_map
        if now() >= pool.shard_map_expires_at:
            async with await pool.acquire(TransactionOptions(read_only=True, timeout=timeout)) as transaction:
                shard_map = await load_shard_map(transaction)
        if shard_map is None or call.repository.model is not None:
            return None
        method = getattr(call.repository.kind, call.method)
        return find_worker(shard_map, call.repository.name, method, call.args, call.kwargs)

    def unconnected(self) -> AsyncUnitOfWork:
        """Return a unit of work without a connection, for reading repository attributes that need no statement."""
        return AsyncUnitOfWork(AsyncTransaction(self.shared.pool, NO_CONNECTION, self._by_mode[CallMode.READ]), None)

    def _context(self, storage: object, mode: CallMode, retry: Retry | None) -> AsyncUnitOfWorkContext:
        options = self.options
        transaction_options = self._by_mode[mode]
        if retry is not None:
            transaction_options = transaction_options._replace(timeout=retry.timeout())
        if not transaction_options.read_only:
            if options.replica:
                raise InvalidInputError(
                    "a view with replica=True cannot write; call this method on the storage", field="replica"
                )
            if options.lease is not None:
                transaction_options = transaction_options._replace(fence=options.lease.fence(storage))
        context = AsyncUnitOfWorkContext(storage, self.shared.pool, transaction_options)
        context.retry = retry
        if options.replica:
            wanted = ReplicaRequirements(True, None, options.max_lag)
            context.reader = AsyncReplicaReader(self.shared.replicas, wanted, transaction_options)
            context.reader.failed_before = retry is not None and retry.failures > 0
        return context


async def _attempt[T](context: AsyncUnitOfWorkContext, work: Work[T]) -> T:
    """Call `work` and commit. If the call fails after a write in autocommit mode, set the error's `.committed`."""
    context.call = work
    async with context as uow:
        try:
            result = await work(uow)
            if context.transaction.autocommitted != "no" and not context.transaction.is_idle():
                await uow.commit()  # `claim` can begin a transaction after it has committed its leases.
        except Exception as error:
            outcome = context.transaction.autocommitted
            if outcome == "no":
                raise
            failure = with_outcome(error, outcome)
            context.note_commit(failure)
            if failure is error or error is context.transaction.connection.interrupt:
                raise
            raise failure from error
        return result


def find_worker(
    shard_map: ShardMap,
    repository: str,
    method: Callable[..., object],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
) -> int | None:
    """Return the worker of the receiver or node that a call names, or None if there is none or only one worker."""
    arguments = {**dict(zip(_list_parameters(method), args, strict=False)), **kwargs}
    if repository == "node_states":
        placement = shard_map.nodes
        name = arguments.get("node_id", arguments.get("key"))
    else:
        placement = shard_map.receivers
        name = _find_receiver(arguments)
    return placement.find(name).worker if isinstance(name, str) and len(placement.workers) > 1 else None


@cache
def _list_parameters(method: Callable[..., object]) -> list[str]:
    return [*inspect.signature(method).parameters][1:2]


def _find_receiver(arguments: Mapping[str, Any]) -> object:
    subject: Any = arguments.get("message", arguments.get("deliveries"))
    if subject.__class__ in (list, tuple) and subject:
        subject = subject[0]
    if isinstance(subject, Message):
        return vars(subject).get("to_node")
    if isinstance(subject, Delivery):
        return subject.receiver
    if isinstance(subject, str):
        with suppress(InvalidInputError):  # The repository method rejects the receipt.
            receiver, _, _ = decode_receipt(subject)
            return receiver
    return arguments.get("receiver", arguments.get("to_node"))
