"""The loop that implements `consume` and `consume_batches`, with one unit of work per call of the handler."""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakMethod

from mesh_storage._features.queue.handlers import (
    CURRENT_CALL,
    ConsumeOptions,
    HandlerCall,
    identify_lease,
    log_failed,
    log_lost,
    log_split,
    make_batches,
    reason_of,
)
from mesh_storage._features.queue.sql.claim import restore_messages
from mesh_storage._features.queue.types import Delivery
from mesh_storage._mapping.outside_objects.caller_objects import CallerObjects
from mesh_storage._mapping.outside_objects.retried_values import RetriedValues
from mesh_storage._postgres.channels import choose_receiver_channels
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._postgres.transaction.retry import (
    Retry,
    is_transient,
    is_unavailable_or_timed_out,
    track_consumer,
    track_dependencies,
)
from mesh_storage._util import clock
from mesh_storage._util.arguments import check_done
from mesh_storage.aio._concurrency.callbacks import call_handler
from mesh_storage.aio._concurrency.primitives import AsyncPeriodicTask, run_gracefully, run_in_context
from mesh_storage.aio._features.changes.waiter import STOP_CHECK_S, AsyncNotifications, AsyncWaiter, interruptible_sleep
from mesh_storage.aio._features.leases.locking_transactions import AsyncHandlerTransaction
from mesh_storage.aio._features.leases.requests import take_urgent_turn
from mesh_storage.aio._features.queue.consumer_queue import AsyncConsumerQueue
from mesh_storage.aio._features.queue.consumer_routing import AsyncConsumerRouting
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio._unit_of_work_context import AsyncLazyUnitOfWorkContext, AsyncUnitOfWorkContext, finish_handler
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError, SerializationError

logger = logging.getLogger("mesh_storage")


_MAX_IDLE_S = 10.0
"""Seconds after which an idle consumer on Citus claims anyway. Unlike a poll, a claim needs no correct shard map."""
_MAX_EXTENSION_TIMEOUT_S = 5.0
_MAX_CONFLICTS = 10
"""The retry limit for conflicts and serialization failures within one delivery attempt."""
_HANDLING = TransactionOptions()
# Claims are committed without waiting for the disk, so a server crash may undo a claim. The worker's lease token is
# then invalid, so its acknowledgment fails and the delivery is claimed again.
_CLAIMING = TransactionOptions(durability="relaxed", autocommit=True)
_POLLING = TransactionOptions(read_only=True)


class _SnapshotContext(AsyncLazyUnitOfWorkContext):
    transaction_class = AsyncHandlerTransaction


class AsyncConsumer:
    """A worker that consumes the deliveries of one or more receivers. See `MeshStorage.consume`."""

    _handler_context = AsyncUnitOfWorkContext

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        handle: Callable[[AsyncUnitOfWork, Any], Awaitable[object]],
        options: ConsumeOptions,
    ) -> None:
        self._storage = storage  # This reference keeps the bundled server running.
        self._pool = pool
        self._handle = handle
        self._options = options
        self._is_stop_requested = False
        self._refusal: MeshStorageError | None = None
        """The error of a handler that has tried to commit. It stops the consumer, and `run` raises it."""
        self._notifications = AsyncNotifications(pool)
        self._may_claim = self._notifications.event
        """An event that is set by a notification, and by the end of a concurrent handler."""
        self._outage = track_consumer(options.title)
        self._dependencies = track_dependencies(options.title)
        self._leased = set[Delivery]()
        """The claimed deliveries whose leases this worker keeps extending."""
        self._routing = AsyncConsumerRouting(pool, options.receivers)
        self._stranded = set[Delivery]()
        """The claimed deliveries of failed Citus workers, which are requeued if the worker returns in time."""
        self._extension_interval = options.lease.total_seconds() / 3
        """Seconds between lease extensions. The interval leaves time to retry a failed extension."""

    async def run(self) -> None:
        """Consume until stopped or cancelled, or until the storage is closed. Then requeue any unstarted deliveries."""
        renewal = AsyncPeriodicTask(WeakMethod(self._extend_leases), self._extension_interval)
        try:
            self._notifications.listen(choose_receiver_channels(self._options.receivers))
            await run_gracefully(self._consume, self._request_stop)
        finally:
            self._notifications.close()
            await renewal.stop()
        if self._refusal is not None:
            raise self._refusal

    def _request_stop(self) -> None:
        self._is_stop_requested = True

    @property
    def _stopping(self) -> bool:
        stop = self._options.stop
        return self._is_stop_requested or (stop is not None and stop.is_set()) or self._pool.closed

    async def _consume(self) -> None:
        while not self._stopping:
            if self._may_claim.is_set():
                self._may_claim.clear()
            try:
                calls = await self._claim(self._options.batch)
                if not calls:
                    await self._wait_for_work()
            except ClosedError:
                return
            except MeshStorageError as error:
                await self._sleep(self._outage.pause(error))
                continue
            await self._handle_sequentially(calls)

    async def _wait_for_work(self) -> None:
        """Wait until a delivery may be available to claim. Without a notification, that takes at least one `poll`."""
        if self._pool.is_distributed:
            await self._wait_for_workers()
            return
        waiter = AsyncWaiter(self._pool, self._options.poll)
        pause = self._options.poll
        while True:
            if await self._wait_for_notification(pause) or self._stopping:
                return
            if await waiter.should_query():  # Otherwise, the last answer still holds.
                is_due, until = await self._in_own_transaction(
                    _POLLING, self._options.receivers[0], lambda queue: queue.next_due(self._options.receivers)
                )
                if is_due:
                    return
                waiter.mark_valid(until)
            pause = waiter.next_delay

    async def _wait_for_workers(self) -> None:
        """Poll each available Citus worker, because the coordinator's snapshot does not show their commits."""
        end = clock.now() + _MAX_IDLE_S
        while True:
            if await self._wait_for_notification(self._options.poll):
                return
            if self._stopping:
                return
            should_claim = self._stranded or clock.now() >= end or len(self._options.receivers) == 1
            if should_claim:
                return
            for receivers in await self._routing.list_available():
                check = partial(AsyncConsumerQueue.may_have_due, receivers=receivers)
                if await self._in_own_transaction(_POLLING, receivers[0], check):
                    return

    async def _claim(self, limit: int) -> list[HandlerCall]:
        """Claim from one Citus worker at a time, so that no transaction or batch depends on two workers."""
        if stranded := tuple(self._stranded):
            # Their Citus worker may be back by now. If it is not, the next claim tries again.
            self._stranded.difference_update(stranded)
            still_stranded = await self._on_each_worker(_CLAIMING, stranded, AsyncConsumerQueue.release_unstarted)
            self._stranded.update(still_stranded)
        calls: list[HandlerCall] = []
        size = self._options.call_size
        for receivers in await self._routing.list_in_turn():
            try:
                calls += await self._claim_for(receivers, limit - len(calls) * size)
            except MeshStorageError:
                if not calls:
                    raise
                break  # Handle what has been claimed. If the error persists, a later claim raises it.
            if len(calls) * size >= limit:
                break
        return calls

    async def _claim_for(self, receivers: list[str], limit: int) -> list[HandlerCall]:
        options = self._options
        context = self._create_context(_CLAIMING)
        async with self._routing.watch(context, receivers[0]), context as uow:
            if options.handles_batches or options.batch > 1 or options.concurrency > 1:
                calls = await AsyncConsumerQueue(context.transaction).claim_calls(options, receivers, limit)
            else:  # An ordinary claim counts the attempt, and telemetry records it as `messages.claim`.
                claimed = await uow.messages.claim(receivers, lease=options.lease, max_attempts=options.max_attempts)
                calls = [HandlerCall([delivery], is_counted=True) for delivery in claimed]
        self._outage.over()
        for call in calls:
            self._leased.update(call.deliveries)
        if calls:
            self._notifications.pacing.reset()
        return calls

    async def _handle_sequentially(self, calls: list[HandlerCall]) -> None:
        """Make the calls in order. A batch that fails is replaced by its parts."""
        remaining = deque(calls)
        current = None
        try:
            while remaining and not self._stopping:
                current = remaining.popleft()
                following = remaining[0] if remaining else None
                if self._routing.spans_workers and await self._set_aside(current.deliveries):
                    self._leased.difference_update(current.deliveries)
                elif parts := await self._handle_one(current, following):
                    remaining.extendleft(reversed(parts))
                else:
                    self._leased.difference_update(current.deliveries)
                current = None
        finally:
            unstarted = [delivery for call in remaining for delivery in call.deliveries]
            self._leased.difference_update(unstarted)
            if current is not None:  # An exception such as `KeyboardInterrupt` has ended this call.
                await self._release_interrupted(current)
            # For deliveries whose handler never started, the attempt does not count toward `max_attempts`.
            if unstarted:  # If requeuing fails, the leases expire on their own.
                await self._on_each_worker(_CLAIMING, unstarted, AsyncConsumerQueue.release_unstarted)

    async def _set_aside(self, deliveries: list[Delivery]) -> bool:
        """If the deliveries' Citus worker has failed, keep them for requeuing later, and return True."""
        has_failed = await self._routing.has_failed(deliveries[0])
        if has_failed:
            self._stranded.update(deliveries)
        return has_failed

    async def _release_interrupted(self, call: HandlerCall) -> None:
        """Make the deliveries of an interrupted handler due again. An attempt that was counted stays counted."""
        if self._options.handles_batches:
            await self._expire_leases(call.deliveries)
            return
        self._leased.difference_update(call.deliveries)
        with suppress(MeshStorageError):
            context = self._create_context(_CLAIMING)
            async with self._routing.watch(context, call.deliveries[0].receiver), context as uow:
                await uow.messages.nack(call.deliveries, delay=timedelta(0))

    async def _expire_leases(self, suspects: list[Delivery]) -> None:
        """Let leases expire now instead of requeuing the deliveries, so that the next worker suspects them too."""
        self._leased.difference_update(suspects)
        await self._on_each_worker(_CLAIMING, suspects, partial(AsyncConsumerQueue.extend_held, lease=timedelta(0)))

    async def _handle_one(self, call: HandlerCall, following: HandlerCall | None) -> list[HandlerCall]:
        """Call the handler and acknowledge its deliveries. If a batch fails, return the parts to handle instead.

        `following` is the next call, whose attempt the acknowledgment may count in the same statement.
        """
        conflicts: Retry | None = None
        first = call.deliveries[0]
        kind = self._handler_context if self._pool.server.isolation is None else _SnapshotContext
        while True:
            context = self._create_context(_HANDLING, kind)
            try:
                # The attempt is committed before the handler starts, so that it counts even if the process crashes.
                needs_counting = not call.is_counted and not call.is_batch
                if needs_counting and not await self._count_attempt(call):
                    return []  # Another worker has claimed the delivery.
                # A variable that the handler sets, such as the tenant, applies to its commit, but no longer.
                is_next_counted = await run_in_context(copy_context(), self._handle_in, context, call, following)
            except Exception as error:
                started = hasattr(context, "transaction")
                if started and context.transaction.commits.refusal is not None:
                    # The handler has tried to commit. It would do so for every delivery, so stop the consumer instead
                    # of using up their attempts.
                    self._refusal = context.transaction.commits.refusal
                    self._request_stop()
                    await self._on_each_worker(_CLAIMING, call.deliveries, AsyncConsumerQueue.release_unstarted)
                    return []
                is_outage = isinstance(error, MeshStorageError) and is_unavailable_or_timed_out(error)
                if is_outage and await self._set_aside(call.deliveries):
                    logger.debug("delivery failed", exc_info=error)
                    self._count_failure(error, "retried")
                    return []
                await self._revive_leases(call)
                lost = started and context.transaction.checkout.is_lost
                if len(call.deliveries) > 1:
                    restore_messages(call.deliveries)
                    return await self._split(call.deliveries, error, lost=lost)
                if isinstance(error, (ConflictError, SerializationError)):
                    # The handler may have lost a race with another transaction. Call it again within the same attempt.
                    conflicts = conflicts or Retry(self._handle, _MAX_CONFLICTS, None, None)
                    if await self._may_repeat(conflicts, error):
                        restore_messages(call.deliveries)
                        call.retried = call.retried or RetriedValues()
                        objects = context.transaction.objects if started else CallerObjects()
                        call.retried.prepare_retry(objects)
                        continue
                await self._fail(first, error, lost=lost)
                return []
            self._dependencies.over()
            if following is not None:
                following.is_counted = is_next_counted
            return []

    async def _count_attempt(self, call: HandlerCall) -> bool:
        first = call.deliveries[0]
        call.is_counted = await self._in_own_transaction(
            _CLAIMING, first.receiver, lambda queue: queue.count_attempt(first)
        )
        return call.is_counted

    async def _handle_in(
        self, context: AsyncUnitOfWorkContext, call: HandlerCall, following: HandlerCall | None
    ) -> bool:
        """Call the handler in its unit of work, and acknowledge the deliveries that it has not settled.

        Returns True if the acknowledgment also counted the attempt of the next call, `following`.
        """
        async with self._routing.watch(context, call.deliveries[0].receiver), context as uow:
            variables = copy_context()  # A listener must select the consumer's tenant for the acknowledgment.
            await self._call_handler(uow, context.transaction, call)
            return await run_in_context(variables, self._acknowledge, uow, context.transaction, call, following)

    async def _call_handler(self, uow: AsyncUnitOfWork, transaction: AsyncTransaction, call: HandlerCall) -> None:
        if isinstance(transaction, AsyncHandlerTransaction):
            transaction.lock_at_begin(call)
        call.unsettled = {identify_lease(delivery): delivery for delivery in call.deliveries}
        CURRENT_CALL[transaction] = call
        # The handler gets a copy of the list, which it may sort or empty.
        argument = [*call.deliveries] if self._options.handles_batches else call.deliveries[0]
        transaction.commits.restrict("never")
        check_done("handle", await call_handler(self._handle, uow, argument))
        if transaction.commits.refusal is not None:  # The handler has tried to commit, and has caught the error.
            raise transaction.commits.refusal
        if call.retried is not None:
            call.retried.check(transaction.objects)
        del CURRENT_CALL[transaction]
        if transaction.session is not None or transaction.binding is not None:
            await finish_handler(transaction)

    async def _acknowledge(
        self, uow: AsyncUnitOfWork, transaction: AsyncTransaction, call: HandlerCall, following: HandlerCall | None
    ) -> bool:
        if transaction.options.has_snapshot:
            following = None  # Its lease may have been extended since the snapshot.
            if transaction.is_reusable():
                transaction.checkout.omit_snapshot()
        unsettled = [*call.unsettled.values()]
        if len(unsettled) == 1:  # Several acknowledgments need a transaction, which is rolled back if a lease is lost.
            if transaction.is_reusable():  # The handler has sent nothing, so this last statement can commit by itself.
                transaction.checkout.omit_begin()
            # If a call with one delivery starts right after this one, count its attempt now, which saves a transaction.
            upcoming = None if following is None or following.is_batch else following.deliveries[0]
            if upcoming is not None and not self._stopping and self._routing.are_together(unsettled[0], upcoming):
                return await AsyncConsumerQueue(transaction).ack_and_attempt(unsettled[0], upcoming)
        if unsettled:
            await uow.messages.ack(unsettled)
        return False

    async def _revive_leases(self, call: HandlerCall) -> None:
        """Catch up on the extensions that skipped the deliveries while a failed handler had them locked."""
        if self._pool.server.isolation is not None:
            revive = partial(AsyncConsumerQueue.revive, lease=self._options.lease)
            await self._on_each_worker(_CLAIMING, call.deliveries, revive)

    async def _split(self, deliveries: list[Delivery], error: Exception, *, lost: bool) -> list[HandlerCall]:
        """Divide a failed batch in half, leaving out the deliveries whose leases were lost."""
        log_split(self._options.title, error)
        if lost:  # A message may have crashed the server process, and each half that contains it would do so again.
            return [HandlerCall([delivery]) for delivery in deliveries]
        not_held: set[Delivery] = set()
        with suppress(MeshStorageError):  # The acknowledgment checks the leases again.
            not_held = await self._in_own_transaction(
                _POLLING, deliveries[0].receiver, lambda queue: queue.find_lost(deliveries)
            )
        self._leased.difference_update(not_held)
        for delivery in not_held:
            await self._log_lost(delivery, error)
        held = [delivery for delivery in deliveries if delivery not in not_held]
        half = (len(deliveries) + 1) // 2
        return make_batches(held, half)

    async def _may_repeat(self, conflicts: Retry, error: MeshStorageError) -> bool:
        """Back off after a conflict with another transaction, and return whether to call the handler again."""
        if self._stopping:
            return False
        pause = conflicts.pause(error)
        if pause is None:
            return False
        await self._sleep(pause)
        return not self._stopping

    async def _fail(self, delivery: Delivery, error: Exception, *, lost: bool) -> None:
        """Requeue or dead-letter a delivery after a failed attempt."""
        if isinstance(error, ConflictError):
            # A `ConflictError` means that either the handler's writes conflicted or the lease was lost. If the lease
            # was lost, this worker cannot requeue the delivery.
            if await self._retry_or_bury(delivery, error):
                self._log_failure(delivery, error)
            else:
                await self._log_lost(delivery, error)
        # A connection that is lost without an SQLSTATE may mean that handling the message crashed the server process.
        # In that case, the attempt counts toward `max_attempts`. If the server reported why it closed the connection (a
        # restart, for example), the message was not the cause.
        elif isinstance(error, MeshStorageError) and is_transient(error) and not (lost and error.sqlstate is None):
            logger.debug("delivery failed", exc_info=error)
            self._count_failure(error, "retried")
            delay = timedelta(seconds=self._dependencies.postpone(error))
            await self._retry_or_bury(delivery, error, delay)
        else:
            self._log_failure(delivery, error)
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
        while clock.now() < end and not self._pool.closed and not await self._routing.has_failed(delivery):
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
        context = self._create_context(_HANDLING)
        async with self._routing.watch(context, delivery.receiver), context as uow:
            if requeue_delay is not None:
                await AsyncConsumerQueue(context.transaction).requeue_uncounted(delivery, requeue_delay)
                return
            if self._options.handles_batches:  # The attempt is not counted yet if the delivery was part of a batch.
                await AsyncConsumerQueue(context.transaction).count_attempt(delivery)
            if delivery.attempts >= self._options.max_attempts:
                await uow.messages.bury([delivery], reason)
            else:
                await uow.messages.nack([delivery])

    async def _extend_leases(self) -> float | None:
        """Extend the leases of the claimed deliveries, and return the seconds until the next extension."""
        leased = tuple(self._leased)
        timeout = min(self._extension_interval, _MAX_EXTENSION_TIMEOUT_S)
        if leased:
            extending = TransactionOptions(timeout=timeout, autocommit=True, overflow=True)
            extend = partial(AsyncConsumerQueue.extend_held, lease=self._options.lease)
            async with take_urgent_turn(self._pool, timeout):
                failed = await self._on_each_worker(extending, leased, extend)
                if failed:  # Try again early, before these leases expire.
                    return self._extension_interval / 4
        return self._extension_interval

    async def _log_lost(self, delivery: Delivery, error: Exception) -> None:
        is_open = True
        with suppress(MeshStorageError):
            is_open = await self._in_own_transaction(
                _HANDLING, delivery.receiver, lambda queue: queue.is_open(delivery)
            )
        log_lost(delivery, is_open=is_open)
        self._count_failure(error, "lost")

    def _log_failure(self, delivery: Delivery, error: Exception) -> None:
        is_dead = delivery.attempts >= self._options.max_attempts
        log_failed(delivery, error, is_dead=is_dead)
        self._count_failure(error, "dead" if is_dead else "retried")

    def _count_failure(self, error: Exception, outcome: str) -> None:
        if self._pool.observer is not None:
            self._pool.observer.count_delivery_failure(error, outcome)

    async def _wait_for_notification(self, seconds: float) -> bool:
        """Sleep, and return whether a notification has ended the sleep."""
        if self._pool.notifier is None:
            await self._sleep(seconds)
            return False
        return await self._notifications.wait(seconds, lambda: self._stopping)

    async def _sleep(self, seconds: float) -> None:
        await interruptible_sleep(lambda: self._stopping, seconds, STOP_CHECK_S)

    async def _on_each_worker(
        self,
        options: TransactionOptions,
        deliveries: Iterable[Delivery],
        step: Callable[..., Awaitable[None]],
    ) -> list[Delivery]:
        """Update leases in one unit of work per Citus worker, and return the deliveries for which that failed."""
        failed: list[Delivery] = []
        for group in self._routing.divide(deliveries):
            if await self._routing.has_failed(group[0]):
                failed += group
                continue
            try:
                await self._in_own_transaction(options, group[0].receiver, partial(step, deliveries=group))
            except MeshStorageError as error:
                logger.debug("could not extend or release leases", exc_info=error)
                failed += group
        return failed

    async def _in_own_transaction[T](
        self, options: TransactionOptions, receiver: str, step: Callable[[AsyncConsumerQueue], Awaitable[T]]
    ) -> T:
        """Run one queue operation in a separate unit of work, on the server that stores the receiver."""
        context = self._create_context(options)
        async with self._routing.watch(context, receiver), context:
            return await step(AsyncConsumerQueue(context.transaction))

    def _create_context(
        self, options: TransactionOptions, kind: type[AsyncUnitOfWorkContext] = AsyncUnitOfWorkContext
    ) -> AsyncUnitOfWorkContext:
        context = kind(self._storage, self._pool, options)
        context.handler = self._handle
        context.calls_handler = options is _HANDLING
        return context
