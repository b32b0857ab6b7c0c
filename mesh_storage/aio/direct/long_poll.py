"""`messages.claim(wait=...)`: alternate between claiming and waiting, without holding a connection."""

from __future__ import annotations

import asyncio
from typing import Any

from mesh_storage.aio.direct.call import Target, copy_error
from mesh_storage.aio.direct.claim import claim_once
from mesh_storage.aio.direct.delivery_poller import AsyncWaitingClaim
from mesh_storage.aio.direct.due_query import should_keep_polling
from mesh_storage.aio.direct.executor import AsyncCallExecutor
from mesh_storage.aio.direct.shared import AsyncSharedState
from mesh_storage.aio.repositories.consumer_queue import AsyncConsumerQueue
from mesh_storage.aio.waiter import AsyncWaiter
from mesh_storage.batching.deliveries import check_claim
from mesh_storage.errors import MeshStorageError, StorageTimeoutError
from mesh_storage.messaging.types import Delivery, check_receivers
from mesh_storage.postgres.connect.client_timeouts import check_open
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.util.clock import now

_SHORT_WAIT_S = 1.0
"""A shorter wait always begins with a claim, because the wait might end before the next poll."""
_OUTAGE_WAIT_S = 2.0
"""With `within`, a wait that ends during an outage is extended in steps of this length."""
_OWN_POLL_S = 0.25
"""The polling interval of a call that may not use the shared query."""
_POLLING = TransactionOptions(read_only=True)


async def long_poll(
    storage: object, executor: AsyncCallExecutor, target: Target, args: tuple[Any, ...], seconds: float
) -> list[Delivery]:
    """Return the first deliveries that can be claimed within `seconds`, or an empty list.

    A waiting call consists of this coroutine and one signal, because each further object adds to the pauses of the
    garbage collector.
    """
    shared = executor.shared
    poller = shared.poller
    receivers = tuple(check_receivers("receiver", args[0]))
    limit = check_claim(*args[1:])[0]
    until = now() + seconds
    retry_until = until + (executor.within or 0.0)
    shared.pool.check_caller()
    # Clients usually poll again as soon as a wait ends. Such a call only continues to wait.
    may_be_due = seconds < _SHORT_WAIT_S or executor.options.replica or not poller.was_idle(receivers)
    while True:
        check_open(closed=shared.in_flight.is_closing)
        failure = None
        try:
            if may_be_due and (deliveries := await claim_once(storage, executor, target, args, is_long_poll=True)):
                return deliveries
        except MeshStorageError as error:
            if not should_keep_polling(error):
                raise
            # A view's timeout limits one claim, and does not show that the server is unavailable.
            is_own_timeout = isinstance(error, StorageTimeoutError) and executor.options.timeout is not None
            failure = None if is_own_timeout else copy_error(error)
        if not shared.pool.listeners.allow_sharing():
            if may_be_due := await _wait_alone(shared, receivers, until, retry_until, failure):
                continue
            return []
        waiting_since = now()
        waiter = AsyncWaitingClaim(receivers, limit)
        try:
            poller.add(waiter)
            await waiter.wait(poller.alarms, until)
        finally:
            poller.remove(waiter)
        check_open(closed=shared.in_flight.is_closing)
        may_be_due = waiter.is_woken and (failure is None or now() < until)
        query = poller.find_query(receivers)
        failure = query.failure or (failure if query.succeeded_at < waiting_since or waiter.is_woken else None)
        if failure is not None and not (may_be_due and should_keep_polling(failure)):
            if not should_keep_polling(failure) or now() >= retry_until:
                raise copy_error(failure)
            until = min(now() + _OUTAGE_WAIT_S, retry_until)
        elif not may_be_due:
            poller.note_idle(receivers)
            return []


async def _wait_alone(
    shared: AsyncSharedState,
    receivers: tuple[str, ...],
    until: float,
    retry_until: float,
    failure: MeshStorageError | None,
) -> bool:
    """Poll in the caller's context. Return True when a delivery may be due, or False at the time `until`."""
    waiter = AsyncWaiter(shared.pool, _OWN_POLL_S)
    pause = _OWN_POLL_S
    while (remaining := (until if failure is None else retry_until) - now()) > 0:
        await asyncio.sleep(min(pause, remaining))
        check_open(closed=shared.in_flight.is_closing)
        try:
            if await waiter.should_query():
                async with await shared.pool.acquire(_POLLING) as transaction:
                    is_due, valid_until = await AsyncConsumerQueue(transaction).next_due([*receivers])
                    await transaction.commit()
                if is_due:
                    return True
                waiter.mark_valid(valid_until)
            failure = None
        except MeshStorageError as error:
            if not should_keep_polling(error):
                raise
            failure = copy_error(error)
        pause = waiter.next_delay
    if failure is not None:
        raise failure
    return False
