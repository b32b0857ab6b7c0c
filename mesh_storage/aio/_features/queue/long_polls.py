"""A direct `messages.claim`, with or without a wait. It releases its leases if its caller is gone before it returns."""

import asyncio
import logging
from contextlib import suppress
from itertools import chain
from typing import Any

from mesh_storage._call_modes import CallMode
from mesh_storage._features.queue.batching import bind_claim, check_claim
from mesh_storage._features.queue.due_polls import PROBE, SCOPE, CallerScope
from mesh_storage._features.queue.types import Delivery, check_receivers
from mesh_storage._postgres.connect.client_timeouts import GRACE_S, check_open
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import start, wait_at_most
from mesh_storage.aio._direct.call import AsyncCall, Target, copy_error
from mesh_storage.aio._direct.executor import AsyncCallExecutor, AsyncSharedState
from mesh_storage.aio._features.citus.shards import is_single_server
from mesh_storage.aio._features.queue.consumer_queue import AsyncConsumerQueue
from mesh_storage.aio._features.queue.delivery_poller import AsyncWaitingClaim
from mesh_storage.aio._features.queue.due_query import should_keep_polling
from mesh_storage.aio._postgres.commit import commit
from mesh_storage.aio._postgres.transaction import AsyncTransaction
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import MeshStorageError, StorageTimeoutError

logger = logging.getLogger("mesh_storage")

_RELEASE_S = 10.0
_RELEASE = TransactionOptions(overflow=True, timeout=_RELEASE_S)
_SHARED_LOCK_TIMEOUT_MS = 100
_CHECK_INTERVAL_S = 0.02
_SHORT_WAIT_S = 1.0
"""A shorter wait always begins with a claim, because the wait might end before the next poll."""
_OUTAGE_WAIT_S = 2.0
"""With `within`, a wait that ends during an outage is extended in steps of this length."""
_SHUTDOWN_PAUSE_S = 0.02
"""Without a pause, a loop of polls would block the event loop, and with it the shutdown that has ended them."""


class _ClaimCall(AsyncCall):
    """A call whose `args` are the receiver, the limit, the lease and `max_attempts`."""

    __slots__ = ("claimed_separately", "scope")

    claimed_separately: list[Delivery]
    """The deliveries that the call has claimed in its own unit of work, and not as a part of a batch."""
    scope: CallerScope | None

    @property
    def mode(self) -> CallMode:
        # In a transaction, an interrupted claim is either rolled back or known.
        return CallMode.TRANSACTION if self.is_long_poll and self.scope is None else CallMode.AUTOCOMMIT

    async def __call__(self, uow: AsyncUnitOfWork) -> list[Delivery]:
        receiver, limit, lease, max_attempts = self.args
        scope = self.scope
        if scope is not None:
            transaction = uow._transaction  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
            if not scope.is_expecting and not await _probe(transaction, scope):
                return []
            transaction.require_transaction()
        self.claimed_separately = await uow.messages.claim(
            receiver, limit=limit, lease=lease, max_attempts=max_attempts
        )
        return self.claimed_separately

    def list_leased(self) -> list[Delivery]:
        """Return the deliveries that the call has claimed, in a batch or by itself."""
        row = self.outcome
        return self.operation.result(self.item, row) if isinstance(row, tuple) else self.claimed_separately


async def _probe(transaction: AsyncTransaction, scope: CallerScope) -> bool:
    """Record which rows the caller sees, and return whether a delivery may be due. This is cheaper than a claim."""
    statement = PROBE if await is_single_server(transaction) else SCOPE
    (row,) = await transaction.fetch_all(statement, {"receiver": [*scope.receivers]})
    scope.table, scope.is_restricted, may_be_due = row
    return bool(may_be_due)


async def claim_once(
    storage: object,
    executor: AsyncCallExecutor,
    target: Target,
    args: tuple[Any, ...],
    *,
    is_long_poll: bool,
    scope: CallerScope | None = None,
) -> list[Delivery]:
    """Claim without waiting. `args` are the receiver, the limit, the lease and `max_attempts`."""
    call = _ClaimCall(target, "claim", args, {}, bind_claim(*args))
    call.is_long_poll = is_long_poll
    call.claimed_separately = []
    call.scope = scope
    if scope is not None and executor.shared.poller.needs_probe(scope):
        call.item = None  # A batch would not probe.
    try:
        return await executor.run(storage, None, call)
    except BaseException as error:  # A signal handler may raise any exception.
        # The caller will not get the deliveries, but its batch may still lease them, or its own claim has already done
        # so. Release them, or they would be unavailable until their leases expire.
        is_batched = call.state == "sent" or isinstance(call.outcome, tuple)
        is_interrupted = not isinstance(error, MeshStorageError)
        if is_batched or (call.claimed_separately and is_interrupted):
            executor.shared.in_flight.add(call)
            releasing = start(executor, _release_after_batch, executor.shared, call)
            if is_interrupted:
                await wait_at_most(releasing, GRACE_S)  # After that, the release continues in the background.
        raise


async def _release_after_batch(shared: AsyncSharedState, call: _ClaimCall) -> None:
    try:
        while call.state == "sent":  # noqa: ASYNC110 - the call's signal belongs to its caller
            await asyncio.sleep(_CHECK_INTERVAL_S)
        await release(shared, call.list_leased())
    finally:
        shared.in_flight.remove(call)


async def release(shared: AsyncSharedState, deliveries: list[Delivery]) -> None:
    """Requeue deliveries that have not reached their receiver, and restore their attempt counts."""
    if not deliveries:
        return
    own = [*deliveries]
    # A shutdown cancels whole batches of claims. With tenants, however, each caller may see different rows.
    may_share = shared.pool.allow_sharing() and not shared.pool.is_distributed
    if may_share:
        shared.unreleased.append(own)
    if await shared.releases.acquire(_RELEASE_S):
        try:
            # `_release_together` empties `own` once any caller has released these deliveries.
            if own and may_share:
                await _release_together(shared)
            if own:
                await _put_back(shared, [*own])
        finally:
            shared.releases.release()


async def _release_together(shared: AsyncSharedState) -> None:
    """Release the deliveries of all waiting callers. After a failure, each caller releases its own."""
    groups: list[list[Delivery]] = []
    with suppress(IndexError):  # Another thread may be taking them too.
        while True:
            groups.append(shared.unreleased.popleft())
    if len(groups) > 1 and await _put_back(shared, [*chain(*groups)], lock_timeout_ms=_SHARED_LOCK_TIMEOUT_MS):
        for group in groups:
            group.clear()


async def _put_back(shared: AsyncSharedState, deliveries: list[Delivery], *, lock_timeout_ms: int = 0) -> bool:
    try:
        async with await shared.pool.acquire(_RELEASE) as transaction:
            if lock_timeout_ms:
                transaction.limit_lock_waits(lock_timeout_ms)
            await AsyncConsumerQueue(transaction).release_unstarted(deliveries)
            await commit(transaction)
    except MeshStorageError as error:  # The leases expire in the normal way.
        logger.debug("could not release the deliveries of a cancelled claim", exc_info=error)
        return False
    return True


async def long_poll(  # noqa: C901, PLR0912, PLR0915 - a helper coroutine would add an object to each waiting call
    storage: object, executor: AsyncCallExecutor, target: Target, args: tuple[Any, ...], seconds: float
) -> list[Delivery]:
    """Return the first deliveries that can be claimed within `seconds`, or an empty list.

    A waiting call consists of this coroutine and one signal, because each further object adds to the pauses of the
    garbage collector.
    """
    shared = executor.shared
    poller = shared.poller
    receiver, *terms = args
    receivers = tuple(check_receivers("receiver", receiver))
    limit, _, _ = check_claim(*terms)
    until = now() + seconds
    retry_until = until + (executor.within or 0.0)
    if poller.has_ended or shared.in_flight.is_closing:
        await asyncio.sleep(_SHUTDOWN_PAUSE_S)
    shared.pool.check_caller()
    tenancy = shared.pool.tenancy
    # Without a tenant, the claim raises if the queue is isolated.
    must_claim_first = seconds < _SHORT_WAIT_S or executor.options.replica or (tenancy and not tenancy.read().name)
    # Clients usually poll again as soon as a wait ends. Such a call only continues to wait.
    may_be_due = must_claim_first or not (poller.was_idle(receivers) or poller.is_crowded())
    scope: CallerScope | None = None
    waiter: AsyncWaitingClaim | None = None
    check_open(closed=shared.in_flight.is_closing)
    while not poller.has_ended:
        # The application may add or remove a listener that selects a tenant while this call waits.
        if shared.pool.allow_sharing():
            scope = None
        elif scope is None:
            scope = CallerScope(receivers)
        failure = None
        try:
            if may_be_due:
                deliveries = await claim_once(storage, executor, target, args, is_long_poll=True, scope=scope)
                if waiter is not None and waiter.claims_until:
                    poller.mark_claim_finished(waiter)
                if deliveries:
                    return deliveries
                if scope is not None and scope.is_expecting:
                    # The hint has announced a delivery that this caller did not get. It may be another tenant's and
                    # stay due, so the poller now wakes this call only within the budget.
                    scope.misled_at = scope.misled_at or now()
        except MeshStorageError as error:
            if not should_keep_polling(error):
                raise
            # A view's timeout limits one claim, and does not show that the server is unavailable.
            is_own_timeout = isinstance(error, StorageTimeoutError) and executor.options.timeout is not None
            failure = None if is_own_timeout else copy_error(error)
        if scope is not None and failure is None and now() >= until:
            break
        waiting_since = now()
        waiter = AsyncWaitingClaim(receivers, limit, scope)
        try:
            poller.add(waiter)
            await waiter.wait(poller.alarms, until)
        finally:
            poller.remove(waiter)
        if poller.has_ended:
            break  # type: ignore[unreachable]  # It can change during the wait.
        check_open(closed=shared.in_flight.is_closing)
        if scope is not None:
            scope.is_expecting = waiter.is_woken and not waiter.is_deferred
        must_look = waiter.is_woken or waiter.is_deferred  # A call whose turn has not come looks once before it ends.
        may_be_due = must_look and (failure is None or now() < until)
        query = poller.find_query(receivers)
        if (poll_failure := query.failure) is not None:
            failure = poll_failure
        elif query.succeeded_at >= waiting_since and not must_look:
            # A poll has succeeded during the wait, and has not woken this call. If the claim before the wait has
            # failed, that no longer matters.
            failure = None
        if failure is not None and not (may_be_due and should_keep_polling(failure)):
            # The failure is permanent, or no further claim would follow it. An empty list would hide it, so raise it,
            # unless it is transient and `within` leaves time to wait for the server.
            if not should_keep_polling(failure) or now() >= retry_until:
                raise copy_error(failure)
            until = min(now() + _OUTAGE_WAIT_S, retry_until)
        elif not may_be_due:
            poller.mark_idle(receivers)
            break
    return []
