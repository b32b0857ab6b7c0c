"""`messages.claim(wait=...)`: alternate between claiming and waiting, and clean up after a cancelled caller."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Any

from mesh_storage.aio.concurrency import run_to_end, shielded_result, start, wait_at_most, wait_for_event
from mesh_storage.aio.direct.delivery_poller import is_transient
from mesh_storage.aio.direct.executor import AsyncCallExecutor
from mesh_storage.aio.repositories.consumer_queue import AsyncConsumerQueue
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.aio.waiter import AsyncWaiter
from mesh_storage.errors import MeshStorageError
from mesh_storage.messaging.types import Delivery, check_receivers
from mesh_storage.postgres.connect.client_timeouts import GRACE_S, check_open
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.tables.call_modes import CallMode
from mesh_storage.util import clock

logger = logging.getLogger("mesh_storage")

_SHORT_WAIT_S = 1.0
"""A shorter wait always begins with a claim, because the wait might end before the next poll."""
_OWN_POLL_S = 0.25
"""The polling interval of a call that may not use the shared query."""
_POLLING = TransactionOptions(read_only=True)
_RELEASE = TransactionOptions(overflow=True, timeout=10.0)


class AsyncLongPoll:
    """One call of `claim` with a `wait`."""

    def __init__(
        self, storage: object, executor: AsyncCallExecutor, receiver: str | Iterable[str], options: dict[str, Any]
    ) -> None:
        self._storage, self._executor, self._options = storage, executor, options
        self._receivers = check_receivers("receiver", receiver)
        self._is_cancelled = self._is_claiming = False
        self._has_claimed = asyncio.Event()
        self._deliveries: list[Delivery] = []

    async def run(self, seconds: float) -> list[Delivery]:
        """Return the first deliveries that can be claimed within `seconds`, or an empty list."""
        await self._executor.unconnected().messages.claim([], **self._options)  # This call only validates the options.
        in_flight = self._executor.shared.in_flight
        caller = in_flight.new_caller()
        try:
            try:
                in_flight.add(caller)
                return await self._poll(seconds)
            except BaseException:  # A signal handler may raise any exception.
                self._is_cancelled = True
                if self._is_claiming or self._deliveries:
                    # After the grace period, the release continues in the background.
                    await wait_at_most(start(self, self._release), GRACE_S)
                raise
        finally:
            in_flight.remove(caller)

    async def _poll(self, seconds: float) -> list[Delivery]:
        executor, poller, until = self._executor, self._executor.shared.poller, clock.now() + seconds
        check_open(closed=executor.shared.in_flight.is_closing)
        # Clients usually poll again as soon as a wait ends. Such a call only continues to wait, because one claim per
        # idle client would cost the server more than the shared poll does.
        listeners = executor.shared.pool.listeners
        may_be_due = seconds < _SHORT_WAIT_S or executor.options.replica or not poller.was_idle(self._receivers)
        while True:
            has_failed = False
            is_shared = listeners.allow_sharing()
            try:
                if is_shared:
                    # Claim in the background, because the outcome of an interrupted statement would be unknown.
                    if may_be_due and await shielded_result(start(self, self._claim, CallMode.AUTOCOMMIT)):
                        return self._deliveries
                # A listener may read thread-local data, so stay in the caller's thread. Because of the transaction,
                # an interrupted claim is either rolled back or known.
                elif await run_to_end(self._claim, CallMode.TRANSACTION) or not await self._wait_alone(until):
                    return self._deliveries
            except MeshStorageError as error:
                if not is_transient(error) or error.committed != "no" or clock.now() >= until:
                    raise
                has_failed = True
            if is_shared:
                may_be_due = await poller.wait(self._receivers, self._options.get("limit", 1), until) or has_failed
                if not may_be_due:
                    return []
            elif has_failed:
                await self._sleep(_OWN_POLL_S, until)

    async def _wait_alone(self, until: float) -> bool:
        """Poll in the caller's context. Return True when a delivery may be due, or False at the time `until`."""
        pool = self._executor.shared.pool
        waiter = AsyncWaiter(pool, _OWN_POLL_S)
        pause = _OWN_POLL_S
        while clock.now() < until:
            await self._sleep(pause, until)
            if await waiter.should_query():
                async with await pool.acquire(_POLLING) as transaction:
                    is_due, valid_until = await AsyncConsumerQueue(transaction).next_due(self._receivers)
                    await transaction.commit()
                if is_due:
                    return True
                waiter.mark_valid(valid_until)
            pause = waiter.next_delay
        return False

    async def _sleep(self, seconds: float, until: float) -> None:
        await asyncio.sleep(max(0.0, min(seconds, until - clock.now())))
        check_open(closed=self._executor.shared.in_flight.is_closing)

    async def _claim(self, mode: CallMode) -> bool:
        """Make one attempt to claim, and return whether the attempt has claimed a delivery."""
        self._has_claimed.clear()
        try:
            # Set this before reading `_is_cancelled`, so that one thread sees the other's flag.
            self._is_claiming = True
            await self._executor.run(self._storage, mode, self._claim_unless_cancelled, attempts=1)
        except MeshStorageError:
            self._deliveries = []
            raise
        finally:
            self._is_claiming = False
            self._has_claimed.set()
        return bool(self._deliveries)

    async def _claim_unless_cancelled(self, uow: AsyncUnitOfWork) -> None:
        if not self._is_cancelled:
            self._deliveries = await uow.messages.claim(self._receivers, **self._options)

    async def _release(self) -> None:
        """Wait for the running claim, requeue its deliveries, and restore their attempt counts."""
        shared = self._executor.shared
        caller = shared.in_flight.new_caller()
        try:
            shared.in_flight.add(caller)
            await wait_for_event(self._has_claimed, None)
            if self._deliveries:
                async with await shared.pool.acquire(_RELEASE) as transaction:
                    await AsyncConsumerQueue(transaction).release_unstarted(self._deliveries)
                    await transaction.commit()
        except MeshStorageError as error:  # The leases expire in the normal way.
            logger.debug("could not release the deliveries of a cancelled claim", exc_info=error)
        finally:
            shared.in_flight.remove(caller)
