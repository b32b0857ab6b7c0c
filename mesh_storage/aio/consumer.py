"""The loop behind `consume`: claims deliveries, and has each one handled and acknowledged in one unit of work."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import TypeVar
from weakref import WeakMethod

from mesh_storage.aio.callbacks import call_handler
from mesh_storage.aio.concurrency import AsyncRepeated, run_gracefully
from mesh_storage.aio.postgres.commit_poller import AsyncWaiter, sleep_unless
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories.consumer_queue import AsyncWorkerDeliveries
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.aio.unit_of_work_context import AsyncScope
from mesh_storage.errors import ClosedError, ConflictError, InvalidInputError, MeshStorageError, SerializationError
from mesh_storage.messaging.consumer_options import ConsumeOptions, log_failed, log_lost, reason_of
from mesh_storage.messaging.types import Delivery
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.postgres.transaction.outage import ConsumingOutage, DependencyOutage, is_transient
from mesh_storage.postgres.transaction.retry import Retry
from mesh_storage.util import clock
from mesh_storage.util.callbacks import check_done

logger = logging.getLogger("mesh_storage")

T = TypeVar("T")

_NOTICE_S = 0.05
"""How soon the end of the loop is noticed while it waits."""
_LONGEST_ATTEMPT_S = 5.0
_MOST_CONFLICTS = 10
"""How often a handler may lose against others in one attempt."""
_HANDLING = TransactionOptions()
# A claim may be lost in a crash of the server: then the acknowledgement finds its token gone, and another claims anew.
CLAIMING = TransactionOptions(durability="relaxed", autocommit=True)
_LOOKING = TransactionOptions(read_only=True)


class AsyncConsumer:
    """One worker that consumes the deliveries of one receiver or several; see `MeshStorage.consume`."""

    _handler_scope = AsyncScope

    def __init__(
        self,
        storage: object,
        pool: AsyncPool,
        handle: Callable[[AsyncUnitOfWork, Delivery], Awaitable[object]],
        options: ConsumeOptions,
    ) -> None:
        self._storage = storage  # keeps the bundled server running
        self._pool = pool
        self._handle = handle
        self._options = options
        self._ended = False
        self._outage = ConsumingOutage(options.title)
        self._dependencies = DependencyOutage(options.title)
        self._leased = set[Delivery]()
        """Those in hand, whose leases are extended."""
        self._extension_interval = options.lease.total_seconds() / 3
        """The seconds between two extensions, so that another can still follow a failed one."""

    async def run(self) -> None:
        """Consume until it is stopped, cancelled, or the storage is closed, and then give back what is not begun."""
        renewal = AsyncRepeated(WeakMethod(self._extend), self._extension_interval)
        try:
            await run_gracefully(self._consume, self._end)
        finally:
            await renewal.stop()

    def _end(self) -> None:
        self._ended = True

    @property
    def _over(self) -> bool:
        stop = self._options.stop
        return self._ended or (stop is not None and stop.is_set()) or self._pool.closed

    async def _consume(self) -> None:
        while not self._over:
            try:
                claimed = await self._claim()
                self._outage.over()
                if not claimed:
                    await self._await_news()
            except ClosedError:
                return
            except MeshStorageError as error:
                await self._sleep(self._outage.pause(error))
                continue
            self._leased.update(claimed)
            # Of a batch, the first attempt is counted by itself: if that fails, what was claimed is still in hand.
            await self._handle_in_turn(claimed, is_counted=self._options.batch == 1)

    async def _await_news(self) -> None:
        """Wait until a claim may find something, for a `poll` at least."""
        waiter, pause = AsyncWaiter(self._pool, self._options.poll), self._options.poll
        while True:
            await self._sleep(pause)
            if self._over:
                return
            if await waiter.has_news():
                is_due, until = await self._alone(_LOOKING, lambda queue: queue.next_due(self._options.receivers))
                if is_due:
                    return
                waiter.looked(until)
            pause = waiter.pause

    async def _claim(self) -> list[Delivery]:
        options = self._options
        scope = self._scope(CLAIMING)
        async with scope as uow:
            if options.batch > 1:
                return await AsyncWorkerDeliveries(scope.transaction).claim_batch(options)
            return await uow.messages.claim(options.receivers, lease=options.lease, max_attempts=options.max_attempts)

    async def _handle_in_turn(self, claimed: list[Delivery], *, is_counted: bool) -> None:
        """Handle deliveries one after the other; `is_counted` says whether the attempt at the first one is."""
        left, in_hand = deque(claimed), None
        try:
            while left and not self._over:
                in_hand = left.popleft()
                is_counted = await self._handle_one(in_hand, left[0] if left else None, is_counted=is_counted)
                self._leased.discard(in_hand)
                in_hand = None
        finally:
            self._leased.difference_update(claimed)
            with suppress(MeshStorageError):  # then the leases lapse
                if in_hand is not None:  # interrupted: that was an attempt
                    async with self._scope(CLAIMING) as uow:
                        await uow.messages.nack(in_hand, delay=timedelta(0))
            with suppress(MeshStorageError):
                if left:  # not begun, which is no attempt
                    await self._alone(CLAIMING, lambda queue: queue.return_held(left))

    async def _handle_one(self, delivery: Delivery, following: Delivery | None, *, is_counted: bool) -> bool:
        """Handle a delivery, and return whether the attempt at the following one was counted along with that."""
        conflicts: Retry | None = None
        while True:
            scope, begun, is_next_counted = self._scope(_HANDLING, self._handler_scope), False, False
            try:
                if not is_counted and not await self._alone(CLAIMING, lambda queue: queue.attempt(delivery)):
                    return False  # somebody else has it
                is_counted = True
                async with scope as uow:
                    begun, transaction = True, scope.transaction
                    transaction.in_hand = delivery  # until the handler settles it, if it does
                    check_done("handle", await call_handler(self._handle, uow, delivery))
                    transaction.end_with_next()
                    is_open = _let_go(transaction)
                    if is_open and following is not None and not self._over:
                        is_next_counted = await AsyncWorkerDeliveries(transaction).ack_and_attempt(delivery, following)
                    elif is_open:
                        await uow.messages.ack([delivery])
            except Exception as error:  # noqa: BLE001 - `_fail` logs it
                if isinstance(error, (ConflictError, SerializationError)):
                    conflicts = conflicts or Retry(self._handle, _MOST_CONFLICTS, None, None)
                    if await self._may_repeat(conflicts, error):
                        continue
                await self._fail(delivery, error, lost=begun and scope.transaction.is_lost)
                return False
            self._dependencies.over()
            return is_next_counted

    async def _may_repeat(self, conflicts: Retry, error: MeshStorageError) -> bool:
        """Return whether to call the handler again, after a pause: others were faster, which is no fault of its own."""
        pause = None if self._over else conflicts.pause(error)
        if pause is not None:
            await self._sleep(pause)
        return pause is not None and not self._over

    async def _fail(self, delivery: Delivery, error: Exception, *, lost: bool) -> None:
        """Give a delivery back, or set it aside, after an attempt that has failed."""
        if isinstance(error, ConflictError):
            # Of the handler's effects, or since the lease was lost: then it cannot be given back.
            if await self._give_back(delivery, error):
                self._log(delivery, error)
            else:
                await self._log_lost(delivery, error)
        # A message may be why the process behind its own connection died, so that counts. If the server says why it
        # ended the connection, it was for another reason, such as a restart.
        elif isinstance(error, MeshStorageError) and is_transient(error) and not (lost and error.sqlstate is None):
            logger.debug("delivery failed", exc_info=error)
            self._count(error, "retried")
            await self._give_back(delivery, error, timedelta(seconds=self._dependencies.pause(error)))
        else:
            self._log(delivery, error)
            await self._give_back(delivery, error)

    async def _give_back(self, delivery: Delivery, failure: Exception, put_off: timedelta | None = None) -> bool:
        """Have a failed delivery tried again later, or set aside, as soon as the server is there within its lease.

        If it is put off, the attempt does not count.
        Return whether its lease was still held, as far as is known.
        """
        end = clock.now() + self._options.lease.total_seconds()
        reason = reason_of(failure)
        while clock.now() < end and not self._pool.closed:
            try:
                await self._settle(delivery, reason, put_off)
            except ConflictError:
                return False  # it was acknowledged, although that was not known, or another has it
            except ClosedError:
                break
            except InvalidInputError:
                if reason.isascii():
                    raise
                reason = reason.encode("ascii", "backslashreplace").decode()  # the database lacks a character of it
            except MeshStorageError as error:
                await self._sleep(self._outage.pause(error))
                if self._over:
                    break
            else:
                self._outage.over()
                break
        return True

    async def _settle(self, delivery: Delivery, reason: str, put_off: timedelta | None) -> None:
        scope = self._scope(_HANDLING)
        async with scope as uow:
            if put_off is not None:
                await AsyncWorkerDeliveries(scope.transaction).put_back(delivery, put_off)
            elif delivery.attempts >= self._options.max_attempts:
                await uow.messages.bury([delivery], reason)
            else:
                await uow.messages.nack([delivery])

    async def _extend(self) -> float | None:
        """Extend the leases of those in hand, and return the seconds until the next time."""
        leased, timeout = tuple(self._leased), min(self._extension_interval, _LONGEST_ATTEMPT_S)
        if leased:
            extending = TransactionOptions(timeout=timeout, autocommit=True, overflow=True)
            try:
                await self._alone(extending, lambda queue: queue.extend_held(leased, self._options.lease))
            except MeshStorageError as error:
                logger.debug("extension failed", exc_info=error)
                return self._extension_interval / 4
        return self._extension_interval

    async def _log_lost(self, delivery: Delivery, error: Exception) -> None:
        is_open = True
        with suppress(MeshStorageError):
            is_open = await self._alone(_HANDLING, lambda queue: queue.is_open(delivery))
        log_lost(delivery, is_open=is_open)
        self._count(error, "lost")

    def _log(self, delivery: Delivery, error: Exception) -> None:
        is_dead = delivery.attempts >= self._options.max_attempts
        log_failed(delivery, error, is_dead=is_dead)
        self._count(error, "dead" if is_dead else "retried")

    def _count(self, error: Exception, outcome: str) -> None:
        if self._pool.observed is not None:
            self._pool.observed.count_delivery_failure(error, outcome)

    async def _sleep(self, seconds: float) -> None:
        await sleep_unless(lambda: self._over, seconds, _NOTICE_S)

    async def _alone(self, options: TransactionOptions, step: Callable[[AsyncWorkerDeliveries], Awaitable[T]]) -> T:
        """Take a step with deliveries in a unit of work of its own."""
        scope = self._scope(options)
        async with scope:
            return await step(AsyncWorkerDeliveries(scope.transaction))

    def _scope(self, options: TransactionOptions, kind: type[AsyncScope] = AsyncScope) -> AsyncScope:
        scope = kind(self._storage, self._pool, options)
        scope.handler = self._handle
        return scope


def _let_go(transaction: AsyncTransaction) -> bool:
    """Take the delivery out of a handler's hand, and return whether it is still to be settled."""
    in_hand, transaction.in_hand = transaction.in_hand, None
    return in_hand is not None
