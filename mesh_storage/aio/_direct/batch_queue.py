"""Collect the calls of one operation while earlier statements are running, and hand them to background senders.

A call is never delayed to fill a batch. A batch consists of the calls that arrived since the previous batch was sent.
Batches are sent in the background, so that cancelling or interrupting one caller cannot affect the other callers.
"""

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Sequence
from functools import partial

from mesh_storage._features.batching import Operation
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._util.clock import now
from mesh_storage.aio._concurrency.primitives import start_detached
from mesh_storage.aio._direct.batch_sender import AsyncBatchSender
from mesh_storage.aio._direct.call import AsyncCall, AsyncInFlight, AsyncKeyOrder, Outcome
from mesh_storage.aio._features.citus.worker_pools import AsyncWorkerRoute
from mesh_storage.aio._postgres.pool import AsyncPool
from mesh_storage.errors import Committed, UnavailableError

MAX_BATCH_SIZE = 128
_NEARLY_ALL = 0.9
"""If a batch has this share of a process's callers, the others are too few to keep it busy during the commit."""
_TICK_S = 0.05
_STALL_S = 0.5
"""After this time, a running batch no longer keeps later calls from using another connection."""
_ABANDON_S = 0.1
_ABANDON_DRAINING_S = 2.0
"""How long a batch may run if all its callers are gone. A claim gets longer, because only known leases can be released.
"""


def is_overload(calls: int, oldest_wait: float) -> bool:
    """Return whether a backlog is long and old enough to reject new calls. A burst or a brief stall is not."""
    return calls >= 1000 and oldest_wait >= 2.0  # noqa: PLR2004


class AsyncBatchQueue:
    """The waiting calls of one operation with one set of transaction options, and for one Citus worker."""

    def __init__(  # noqa: PLR0917
        self,
        pool: AsyncPool,
        operation: Operation,
        options: TransactionOptions,
        lock: threading.Lock,
        keys: AsyncKeyOrder,
        in_flight: AsyncInFlight,
        route: AsyncWorkerRoute | None,
    ) -> None:
        self._route = route
        self._pool = pool
        self._operation = operation
        self._options = options
        self._lock = lock
        self._keys = keys
        self._in_flight = in_flight
        self._max_size = MAX_BATCH_SIZE * operation.weight
        self._usual_senders = self._max_senders = 2 if operation.writes and route is None else 1
        """With two batches in flight, the client prepares one batch while the server commits the other. Reads have no
        commit to wait for, and gain more from larger batches. So does a Citus coordinator, whose cost is per batch."""
        self._waiting = OrderedDict[AsyncCall, None]()
        self.senders: dict[AsyncBatchSender, set[AsyncCall]] = {}
        """The running background senders, each with the calls that it has taken and not finished."""
        self._collector: AsyncBatchSender | None = None
        """The sender that will take the next batch, or None if all senders are busy."""
        self._watchdog: object = None
        self.is_overloaded = False
        self.last_batch_size = 0

    def submit(self, call: AsyncCall) -> None:
        """Queue a call. The caller then waits for the call's signal."""
        with self._lock:
            call.wait_as("queued")
            self._waiting[call] = None
            if self._collector is not None or len(self.senders) >= self._max_senders:
                return
        self._start_sender()

    def withdraw(self, call: AsyncCall) -> None:
        """Remove a call if it is queued. The caller must hold the lock."""
        self._waiting.pop(call, None)

    # Senders

    def _start_sender(self) -> None:
        sender = AsyncBatchSender(self._pool, self._operation, self._options, self._finish, self._route)
        try:
            with self._lock:
                if self._collector is not None or len(self.senders) >= self._max_senders or not self._waiting:
                    return
                self.senders[sender] = set()
                self._collector = sender
                sender.busy_since = now()
            start_detached(partial(self._drain, sender), partial(self._retire, sender))
        except RuntimeError:  # Python cannot start a thread, for example during interpreter shutdown.
            self._retire(sender)
        except BaseException:  # KeyboardInterrupt leaves it unknown whether the thread has started.
            self._retire(sender, unless_busy=True)
            raise

    async def _drain(self, sender: AsyncBatchSender) -> None:
        """Send batches until no calls are waiting."""
        with self._in_flight.running():
            while self._continues(sender):
                self._start_watchdog()
                await sender.send(partial(self._take, sender))
                if len(self._waiting) < self._max_size:
                    await asyncio.sleep(0)  # Let the callers of this batch make their next calls.

    def _choose_size(self) -> int:
        """Leave half of a burst to the second sender if the process would otherwise idle during the commit.

        A process that has other calls to serve gains more from one large batch.
        """
        size = len(self._waiting)
        may_divide = size > MAX_BATCH_SIZE and self._usual_senders > 1 and not self._operation.drains_queue
        if may_divide and size >= _NEARLY_ALL * len(self._in_flight.callers):
            size = max(MAX_BATCH_SIZE, size // 2)
        return min(size, self._max_size)

    def _take(self, sender: AsyncBatchSender) -> list[AsyncCall]:
        with self._lock:
            taken = [self._waiting.popitem(last=False)[0] for _ in range(self._choose_size())]
            calls = [call for call in taken if not call.is_done]
            # Several calls for one key run in rounds, which the batches of Citus workers do not support.
            room = MAX_BATCH_SIZE if self._route is None else 0
            for first in [call for call in calls if call.key is not None and len(self._keys.calls(call.key)) > 1]:
                followers = self._keys.followers(first, room)
                room -= len(followers)
                calls += followers
            for call in calls:
                call.state = "sent"
            self.senders.setdefault(sender, set()).update(calls)
            self.last_batch_size = len(taken)
            sender.busy_since = now()
            if self._collector is sender:
                self._collector = None
        if self._waiting:
            self._start_sender()
        return calls

    def _continues(self, sender: AsyncBatchSender) -> bool:
        """Make a sender the collector and return True, or remove the sender if it is not needed."""
        with self._lock:
            if self._waiting and self._collector in (None, sender) and len(self.senders) <= self._max_senders:
                self.senders.setdefault(sender, set())
                self._collector = sender
                sender.busy_since = now()
                return True
            self._remove(sender)
            return False

    def _remove(self, sender: AsyncBatchSender) -> None:
        self.senders.pop(sender, None)
        if self._collector is sender:
            self._collector = None

    def _retire(self, sender: AsyncBatchSender, *, unless_busy: bool = False) -> None:
        """If a sender was cancelled or could not start, make sure that no caller keeps waiting for it."""
        with self._lock:
            if sender not in self.senders or (unless_busy and self.senders[sender]):
                return
            sent = [*self.senders[sender]]
            while self._waiting:
                self._waiting.popitem(last=False)[0].finish("separate")
            self._remove(sender)
        committed: Committed = "unknown" if self._operation.writes else "no"
        self._finish(sender, sent, [UnavailableError("the batch was interrupted", committed=committed) for _ in sent])

    def _finish(self, sender: AsyncBatchSender, calls: list[AsyncCall], outcomes: Sequence[Outcome | None]) -> None:
        """Wake the callers. A call without an outcome goes back to waiting for its key."""
        with self._lock:
            self.senders.get(sender, set()).difference_update(calls)
            for call, outcome in zip(calls, outcomes, strict=True):
                if outcome is None:
                    call.state = "blocked"
                else:
                    call.finish(outcome)
                if call.is_done:
                    self._keys.leave(call)

    # The watchdog, which saves a timer per call

    def _start_watchdog(self) -> None:
        with self._lock:
            if self._watchdog is not None:
                return
            self._watchdog = watchdog = object()
        try:
            start_detached(self._watch, partial(self._forget_watchdog, watchdog))
        except RuntimeError:
            self._forget_watchdog(watchdog)

    def _forget_watchdog(self, watchdog: object) -> None:
        with self._lock:
            if self._watchdog is watchdog:
                self._watchdog = None
                self.is_overloaded = False

    async def _watch(self) -> None:
        """While senders run, enforce `pool_timeout`, work around stalled batches and cancel abandoned ones."""
        patience = _ABANDON_DRAINING_S if self._operation.drains_queue else _ABANDON_S
        with self._in_flight.running():
            while True:
                await asyncio.sleep(_TICK_S)
                with self._lock:
                    self._expire_calls()
                    stalled = self._replace_stalled()
                    if not self.senders:
                        self._watchdog = None
                        return
                    for sender, calls in self.senders.items():
                        if calls and now() - sender.busy_since >= patience and all(call.is_done for call in calls):
                            sender.abort()
                if stalled:
                    self._start_sender()

    def _replace_stalled(self) -> bool:
        """Allow another sender for each one that is stuck, and return whether there are any."""
        # A sender without calls is acquiring a connection. If one is idle, the sender must be stuck in connecting.
        stalled = [
            sender
            for sender, calls in self.senders.items()
            if now() - sender.busy_since >= _STALL_S and (calls or sender is not self._collector or self._pool.idle)
        ]
        if self._collector in stalled:
            self._collector = None
        self._max_senders = self._usual_senders + min(len(stalled), self._pool.size // 3 or 1)
        return bool(stalled)

    def _expire_calls(self) -> None:
        pool = self._pool
        self.is_overloaded = False
        while self._waiting:
            oldest = next(iter(self._waiting))
            waited = now() - oldest.waiting_since
            # Without batching, a call would time out only while all connections are in use.
            if waited < pool.timeout or (pool.in_use < pool.size and waited < 2 * _STALL_S):
                self.is_overloaded = not self._operation.drains_queue and is_overload(len(self._waiting), waited)
                return
            del self._waiting[oldest]
            oldest.finish(pool.timeout_error(None))
