"""A direct `messages.wait_for_results`, which holds no connection between its counts."""

import asyncio
from collections import Counter

from mesh_storage._call_modes import CallMode
from mesh_storage._util.arguments import YEAR_S, Duration, check_seconds
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import wait_for_event
from mesh_storage.aio._direct.call import MethodCall, Target
from mesh_storage.aio._direct.executor import AsyncCallExecutor
from mesh_storage.aio._queue.due_query import should_keep_polling
from mesh_storage.errors import MeshStorageError

_PENDING_STATES = frozenset({"due", "delayed", "leased", "waiting"})


async def wait_for_results(
    storage: object, executor: AsyncCallExecutor, target: Target, message_id: str, timeout: Duration
) -> Counter[str]:
    """Count a message's results whenever the poller wakes this call, until none is pending or the time is up."""
    until = now() + check_seconds("timeout", timeout, YEAR_S, shortest=0)
    shared = executor.shared
    if executor.options.replica:  # A message that has not reached the replica would look finished.
        executor = AsyncCallExecutor(shared, executor.options._replace(replica=False, max_lag=None))
    count = MethodCall(target, "count_results", (message_id,), {})
    waiter = asyncio.Event()
    try:
        while True:
            waiter.clear()
            is_last = now() >= until or shared.result_poller.should_stop()
            try:
                counts: Counter[str] = await executor.run(storage, CallMode.READ, count)
            except MeshStorageError as error:
                # After a transient error or a timeout, wait and count again, unless this was the last count.
                if is_last or not should_keep_polling(error):
                    raise
            else:
                if is_last or _PENDING_STATES.isdisjoint(counts):
                    return counts
            shared.result_poller.add(waiter, message_id)
            await wait_for_event(waiter, max(0.0, until - now()))
    finally:
        shared.result_poller.remove(waiter)
