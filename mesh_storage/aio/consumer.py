"""The loop that implements `consume`. Each claimed delivery is handled and acknowledged in one unit of work."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import TypeVar
from weakref import WeakMethod

from mesh_storage.aio.callbacks import call_handler
from mesh_storage.aio.concurrency import AsyncPeriodicTask, run_gracefully
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.repositories.consumer_queue import AsyncConsumerQueue
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.aio.unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.aio.waiter import AsyncWaiter, interruptible_sleep
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError, SerializationError
from mesh_storage.messaging.consumer_options import ConsumeOptions, log_failed, log_lost, reason_of
from mesh_storage.messaging.current_delivery import CURRENT_DELIVERY
from mesh_storage.messaging.types import Delivery
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.postgres.transaction.outage import ConsumingOutage, DependencyOutage, is_transient
from mesh_storage.postgres.transaction.retry import Retry
from mesh_storage.util import clock
from mesh_storage.util.callbacks import check_done

logger = logging.getLogger("mesh_storage")

T = TypeVar("T")

_STOP_CHECK_S = 0.05
"""Seconds between checks for a stop request while the loop sleeps."""
_MAX_EXTENSION_TIMEOUT_S = 5.0
_MAX_CONFLICTS = 10
"""The retry limit for conflicts and serialization failures within one delivery attempt."""
_HANDLING = TransactionOptions()
# Claims are committed without waiting for the disk, so a server crash may undo a claim. The worker's lease token is
# then invalid, so its acknowledgment fails and the delivery is claimed again.
CLAIMING = TransactionOptions(durability="relaxed", autocommit=True)
_POLLING = TransactionOptions(read_only=True)


class AsyncConsumer:
    """A worker that consumes the deliveries of one or more receivers. See `MeshStorage.consume`."""

    _handler_context = AsyncUnitOfWorkContext

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        handle: Callable[[AsyncUnitOfWork, Delivery], Awaitable[object]],
        options: ConsumeOptions,
    ) -> None:
        self._storage = storage  # This reference keeps the bundled server running.
        self._pool = pool
        self._handle = handle
        self._options = options
        self._ended = False
        self._outage = ConsumingOutage(options.title)
        self._dependencies = DependencyOutage(options.title)
        self._leased = set[Delivery]()
        """The claimed deliveries whose leases this worker keeps extending."""
        self._extension_interval = options.lease.total_seconds() / 3
        """Seconds between lease extensions. The interval leaves time to retry a failed extension."""

    async def run(self) -> None:
        """Consume until stopped or cancelled, or until the storage is closed. Then requeue any unstarted deliveries."""
        renewal = AsyncPeriodicTask(WeakMethod(self._extend), self._extension_interval)
        try:
            await run_gracefully(self._consume, self._end)
        finally:
            await renewal.stop()

    def _end(self) -> None:
        self._ended = True

    @property
    def _stopping(self) -> bool:
        stop = self._options.stop
        return self._ended or (stop is not None and stop.is_set()) or self._pool.closed

    async def _consume(self) -> None:
        while not self._stopping:
            try:
                claimed = await self._claim()
                self._outage.over()
                if not claimed:
                    await self._wait_for_work()
            except ClosedError:
                return
            except MeshStorageError as error:
                await self._sleep(self._outage.pause(error))
                continue
            self._leased.update(claimed)
            # Claiming a batch does not increment the attempt count of the first delivery. A separate statement does
            # that later. If that statement fails, this worker still holds the leases of the whole batch.
            await self._handle_sequentially(claimed, is_counted=self._options.batch == 1)

    async def _wait_for_work(self) -> None:
        """Wait until a delivery may be available to claim, and for at least one `poll` interval."""
        waiter, pause = AsyncWaiter(self._pool, self._options.poll), self._options.poll
        while True:
            await self._sleep(pause)
            if self._stopping:
                return
            if await waiter.should_query():
                is_due, until = await self._in_own_transaction(
                    _POLLING, lambda queue: queue.next_due(self._options.receivers)
                )
                if is_due:
                    return
                waiter.mark_valid(until)
            pause = waiter.next_delay

    async def _claim(self) -> list[Delivery]:
        options = self._options
        context = self._context(CLAIMING)
        async with context as uow:
            if options.batch > 1:
                return await AsyncConsumerQueue(context.transaction).claim_batch(options)
            return await uow.messages.claim(options.receivers, lease=options.lease, max_attempts=options.max_attempts)

    async def _handle_sequentially(self, claimed: list[Delivery], *, is_counted: bool) -> None:
        """Handle deliveries sequentially.

        `is_counted` is True if the attempt count of the first delivery has already been incremented.
        """
        remaining, current = deque(claimed), None
        try:
            while remaining and not self._stopping:
                current = remaining.popleft()
                is_counted = await self._handle_one(current, remaining[0] if remaining else None, is_counted=is_counted)
                self._leased.discard(current)
                current = None
        finally:
            self._leased.difference_update(claimed)
            with suppress(MeshStorageError):  # If requeuing fails, the leases expire on their own.
                # The handler was interrupted. The delivery is requeued, and the attempt counts toward `max_attempts`.
                if current is not None:
                    async with self._context(CLAIMING) as uow:
                        await uow.messages.nack(current, delay=timedelta(0))
            with suppress(MeshStorageError):
                # For deliveries whose handler never started, the attempt does not count toward `max_attempts`.
                if remaining:
                    await self._in_own_transaction(CLAIMING, lambda queue: queue.release_unstarted(remaining))

    async def _handle_one(self, delivery: Delivery, following: Delivery | None, *, is_counted: bool) -> bool:
        """Handle and acknowledge one delivery.

        Returns True if the acknowledgment also incremented the attempt count of the next delivery, `following`.
        """
        conflicts: Retry | None = None
        while True:
            context, started, is_next_counted = self._context(_HANDLING, self._handler_context), False, False
            try:
                if not is_counted and not await self._in_own_transaction(
                    CLAIMING, lambda queue: queue.attempt(delivery)
                ):
                    return False  # Another worker has claimed the delivery.
                is_counted = True
                async with context as uow:
                    started, transaction = True, context.transaction
                    # If the handler settles the delivery itself, the delivery is removed from `CURRENT_DELIVERY`.
                    CURRENT_DELIVERY[transaction] = delivery
                    check_done("handle", await call_handler(self._handle, uow, delivery))
                    transaction.autocommit_next_statement()
                    is_open = CURRENT_DELIVERY.pop(transaction, None) is not None
                    if is_open and following is not None and not self._stopping:
                        is_next_counted = await AsyncConsumerQueue(transaction).ack_and_attempt(delivery, following)
                    elif is_open:
                        await uow.messages.ack([delivery])
            except Exception as error:  # noqa: BLE001 - `_fail` logs it
                if isinstance(error, (ConflictError, SerializationError)):
                    conflicts = conflicts or Retry(self._handle, _MAX_CONFLICTS, None, None)
                    if await self._may_repeat(conflicts, error):
                        continue
                await self._fail(delivery, error, lost=started and context.transaction.is_lost)
                return False
            self._dependencies.over()
            return is_next_counted

    async def _may_repeat(self, conflicts: Retry, error: MeshStorageError) -> bool:
        """Back off after a conflict with another transaction, and return whether to call the handler again."""
        pause = None if self._stopping else conflicts.pause(error)
        if pause is not None:
            await self._sleep(pause)
        return pause is not None and not self._stopping

    async def _fail(self, delivery: Delivery, error: Exception, *, lost: bool) -> None:
        """Requeue or dead-letter a delivery after a failed attempt."""
        if isinstance(error, ConflictError):
            # A `ConflictError` means that either the handler's writes conflicted or the lease was lost. If the lease
            # was lost, this worker cannot requeue the delivery.
            if await self._retry_or_bury(delivery, error):
                self._log(delivery, error)
            else:
                await self._log_lost(delivery, error)
        # A connection that is lost without an SQLSTATE may mean that handling the message crashed the server process.
        # In that case, the attempt counts toward `max_attempts`. If the server reported why it closed the connection (a
        # restart, for example), the message was not the cause.
        elif isinstance(error, MeshStorageError) and is_transient(error) and not (lost and error.sqlstate is None):
            logger.debug("delivery failed", exc_info=error)
            self._count(error, "retried")
            await self._retry_or_bury(delivery, error, timedelta(seconds=self._dependencies.pause(error)))
        else:
            self._log(delivery, error)
            await self._retry_or_bury(delivery, error)

    async def _retry_or_bury(
        self, delivery: Delivery, failure: Exception, requeue_delay: timedelta | None = None
    ) -> bool:
        """Requeue or dead-letter a failed delivery. If the server is unavailable, retry for up to one lease duration.

        If `requeue_delay` is given, the attempt does not count toward `max_attempts`. Return False if the lease is
        known to be lost.
        """
        end = clock.now() + self._options.lease.total_seconds()
        reason = reason_of(failure)
        while clock.now() < end and not self._pool.closed:
            try:
                await self._settle(delivery, reason, requeue_delay)
            except ConflictError:
                # This worker no longer holds the lease. Another worker may have claimed the delivery. It is also
                # possible that an earlier commit acknowledged the delivery, although this worker never received the
                # confirmation.
                return False
            except ClosedError:
                break
            except InvalidInputError:
                if reason.isascii():
                    raise
                # The database encoding cannot represent a character in the reason.
                reason = reason.encode("ascii", "backslashreplace").decode()
            except MeshStorageError as error:
                await self._sleep(self._outage.pause(error))
                if self._stopping:
                    break
            else:
                self._outage.over()
                break
        return True

    async def _settle(self, delivery: Delivery, reason: str, requeue_delay: timedelta | None) -> None:
        context = self._context(_HANDLING)
        async with context as uow:
            if requeue_delay is not None:
                await AsyncConsumerQueue(context.transaction).requeue_uncounted(delivery, requeue_delay)
            elif delivery.attempts >= self._options.max_attempts:
                await uow.messages.bury([delivery], reason)
            else:
                await uow.messages.nack([delivery])

    async def _extend(self) -> float | None:
        """Extend the leases of the claimed deliveries, and return the seconds until the next extension."""
        leased, timeout = tuple(self._leased), min(self._extension_interval, _MAX_EXTENSION_TIMEOUT_S)
        if leased:
            extending = TransactionOptions(timeout=timeout, autocommit=True, overflow=True)
            try:
                await self._in_own_transaction(extending, lambda queue: queue.extend_held(leased, self._options.lease))
            except MeshStorageError as error:
                logger.debug("lease extension failed", exc_info=error)
                return self._extension_interval / 4
        return self._extension_interval

    async def _log_lost(self, delivery: Delivery, error: Exception) -> None:
        is_open = True
        with suppress(MeshStorageError):
            is_open = await self._in_own_transaction(_HANDLING, lambda queue: queue.is_open(delivery))
        log_lost(delivery, is_open=is_open)
        self._count(error, "lost")

    def _log(self, delivery: Delivery, error: Exception) -> None:
        is_dead = delivery.attempts >= self._options.max_attempts
        log_failed(delivery, error, is_dead=is_dead)
        self._count(error, "dead" if is_dead else "retried")

    def _count(self, error: Exception, outcome: str) -> None:
        if self._pool.observer is not None:
            self._pool.observer.count_delivery_failure(error, outcome)

    async def _sleep(self, seconds: float) -> None:
        await interruptible_sleep(lambda: self._stopping, seconds, _STOP_CHECK_S)

    async def _in_own_transaction(
        self, options: TransactionOptions, step: Callable[[AsyncConsumerQueue], Awaitable[T]]
    ) -> T:
        """Run one queue operation in a separate unit of work."""
        context = self._context(options)
        async with context:
            return await step(AsyncConsumerQueue(context.transaction))

    def _context(
        self, options: TransactionOptions, kind: type[AsyncUnitOfWorkContext] = AsyncUnitOfWorkContext
    ) -> AsyncUnitOfWorkContext:
        context = kind(self._storage, self._pool, options)
        context.handler = self._handle
        return context
