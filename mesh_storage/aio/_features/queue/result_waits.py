"""A direct `messages.wait_for_results`, which holds no connection between its counts."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from mesh_storage._call_modes import CallMode
from mesh_storage._features.queue.sql.outcomes import LOCKED_DEAD, UNSTORED
from mesh_storage._util.arguments import YEAR_S, Duration, check_seconds
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import wait_for_event
from mesh_storage.aio._direct.call import MethodCall, Target
from mesh_storage.aio._direct.executor import AsyncCallExecutor
from mesh_storage.aio._features.queue.due_query import should_keep_polling
from mesh_storage.errors import ConfigurationError, MeshStorageError

_PENDING_STATES = frozenset({"due", "delayed", "leased", "waiting", LOCKED_DEAD})
_UNCERTAIN_STATES = frozenset({"expired", "dead"})
"""The states that `count_results` may read from a delivery's row while another transaction is changing it."""
_PUBLIC_STATES = {UNSTORED: "expired", LOCKED_DEAD: "dead"}


async def wait_for_results(
    storage: object, executor: AsyncCallExecutor, target: Target, message_id: str, timeout: Duration
) -> Counter[str]:
    """Count a message's results whenever the poller wakes this call, until none is pending or the time is up."""
    until = now() + check_seconds("timeout", timeout, YEAR_S, shortest=0)
    shared = executor.shared
    if executor.options.replica:  # A message that has not reached the replica would look finished.
        executor = AsyncCallExecutor(shared, executor.options._replace(replica=False, max_lag=None))

    async def call(mode: CallMode, method: str, **kwargs: object) -> Any:
        return await executor.run(storage, mode, MethodCall(target, method, (message_id,), kwargs))

    waiter = asyncio.Event()
    try:
        while True:
            waiter.clear()
            is_last = now() >= until or shared.result_poller.should_stop()
            try:
                counts: Counter[str] = await call(CallMode.READ, "count_results")
                if (is_last or _PENDING_STATES.isdisjoint(counts)) and not _UNCERTAIN_STATES.isdisjoint(counts):
                    counts = await _count_final_states(call)
            except MeshStorageError as error:
                # After a transient error or a timeout, wait and count again, unless this was the last count.
                if is_last or not should_keep_polling(error):
                    raise
            else:
                if is_last or _PENDING_STATES.isdisjoint(counts):
                    return _use_public_states(counts)
            shared.result_poller.add(waiter, message_id)
            await wait_for_event(waiter, max(0.0, until - now()))
    finally:
        shared.result_poller.remove(waiter)


async def _count_final_states(call: Callable[..., Awaitable[Any]]) -> Counter[str]:
    """Count a message's results after storing those of its expired deliveries.

    The clock alone does not make an expiry final. A call that began earlier may still reach the row, and a handler
    above READ COMMITTED may settle an expired lease. Neither can do so once an outcome has replaced the row.
    """
    counts: Counter[str] = await call(CallMode.READ, "_count_results", sees_locks=True)
    if UNSTORED in counts:
        after: str | None = ""
        with suppress(ConfigurationError):  # If a policy forbids the write, the caller can rely only on the locks.
            while after is not None:
                after = await call(CallMode.TRANSACTION, "_discard_expired_of", after=after)
        counts = await call(CallMode.READ, "_count_results", sees_locks=True)
    return counts


def _use_public_states(counts: Counter[str]) -> Counter[str]:
    public = Counter[str]()
    for state, number in counts.items():
        public[_PUBLIC_STATES.get(state, state)] += number
    return public
