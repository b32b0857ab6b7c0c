"""Collect the calls of one operation while earlier statements are running, and send them as batches.

No timer is used. A batch consists of the calls that arrived since the previous batch was sent. Batches are sent in the
background, so that cancelling or interrupting one caller cannot affect the other callers.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from functools import partial
from itertools import islice

from mesh_storage.aio.concurrency import AsyncTurn, start_detached
from mesh_storage.aio.direct.batch_sender import AsyncBatchSender
from mesh_storage.aio.direct.call import AsyncCall, Outcome
from mesh_storage.aio.direct.in_flight import AsyncInFlight
from mesh_storage.aio.direct.key_order import AsyncKeyOrder
from mesh_storage.aio.postgres.pool import AsyncPool
from mesh_storage.batching.operation import Operation
from mesh_storage.errors import Committed, UnavailableError
from mesh_storage.postgres.transaction.options import TransactionOptions

MAX_BATCH_SIZE = 128


class AsyncBatchQueue:
    """The waiting calls of one operation with one set of transaction options."""

    is_bypassed = False
    """Whether all calls run separately, because the operation's table has turned out to be distributed."""

    def __init__(  # noqa: PLR0917
        self,
        pool: AsyncPool,
        operation: Operation,
        options: TransactionOptions,
        lock: threading.Lock,
        keys: AsyncKeyOrder,
        in_flight: AsyncInFlight,
    ) -> None:
        self._make_sender = partial(AsyncBatchSender, pool, operation, options)
        self._writes, self._lock, self._keys, self._in_flight = operation.writes, lock, keys, in_flight
        self._max_senders = 2 if operation.writes else 1
        """With two batches in flight, the client prepares one batch while the server commits the other. Reads have no
        commit to wait for, and gain more from larger batches."""
        self._waiting: dict[AsyncCall, None] = {}
        self.senders: dict[object, set[AsyncCall]] = {}
        """The running background senders, each with the calls that it has taken and not finished."""
        self._collector: object = None
        """The sender that will take the next batch, or None if all senders are busy."""

    def submit(self, call: AsyncCall) -> None:
        """Queue a call. The caller then waits for `call.turn`."""
        call.turn = AsyncTurn()
        with self._lock:
            self._waiting[call] = None
            if self._collector is not None or len(self.senders) >= self._max_senders:
                return
        self._start_sender()

    def withdraw(self, call: AsyncCall) -> bool:
        """Remove a call from the queue, and return whether the call was still there."""
        with self._lock:
            return self._waiting.pop(call, True) is None

    def _start_sender(self) -> None:
        sender = object()
        try:
            with self._lock:
                if self._collector is not None or len(self.senders) >= self._max_senders or not self._waiting:
                    return
                self.senders[sender] = set()
                self._collector = sender
            start_detached(partial(self._drain, sender), partial(self._retire, sender))
        except RuntimeError:  # Python cannot start a thread, for example during interpreter shutdown.
            self._retire(sender)
        except BaseException:  # KeyboardInterrupt leaves it unknown whether the thread has started.
            self._retire(sender, unless_busy=True)
            raise

    async def _drain(self, sender: object) -> None:
        """Send batches until no calls are waiting."""
        batches = self._make_sender(partial(self._finish, sender))
        caller = self._in_flight.new_caller()
        try:
            self._in_flight.add(caller)
            while self._continues(sender):
                await batches.send(partial(self._take, sender))
                await asyncio.sleep(0)  # Let the callers of this batch make their next calls.
        finally:
            self._in_flight.remove(caller)

    def _take(self, sender: object) -> list[AsyncCall]:
        with self._lock:
            calls = [*islice(self._waiting, MAX_BATCH_SIZE)]
            for call in calls:
                del self._waiting[call]
                call.is_sent = not call.is_done
            calls = [call for call in calls if call.is_sent]
            self.senders.setdefault(sender, set()).update(calls)
            if self._collector is sender:
                self._collector = None
        if self._waiting:
            self._start_sender()
        return calls

    def _continues(self, sender: object) -> bool:
        """Make a sender the collector and return True, or remove the sender if it is not needed."""
        with self._lock:
            if self._waiting and self._collector in (None, sender):
                self.senders.setdefault(sender, set())
                self._collector = sender
                return True
            self._remove(sender)
            return False

    def _remove(self, sender: object) -> None:
        self.senders.pop(sender, None)
        if self._collector is sender:
            self._collector = None

    def _retire(self, sender: object, *, unless_busy: bool = False) -> None:
        """If a sender was cancelled or could not start, make sure that no caller keeps waiting for it."""
        with self._lock:
            if sender not in self.senders or (unless_busy and self.senders[sender]):
                return
            sent, waiting = [*self.senders[sender]], [*self._waiting]
            self._waiting.clear()
            self._remove(sender)
        committed: Committed = "unknown" if self._writes else "no"
        self._finish(sender, sent, [UnavailableError("the batch was interrupted", committed=committed) for _ in sent])
        self._finish(sender, waiting, ["separate" for _ in waiting])

    def _finish(self, sender: object, calls: list[AsyncCall], outcomes: Sequence[Outcome]) -> None:
        with self._lock:
            self.senders.get(sender, set()).difference_update(calls)
            for call, outcome in zip(calls, outcomes, strict=True):
                call.outcome, call.is_sent = outcome, False
                if call.is_done:
                    self._keys.advance(call.key)
                else:
                    call.turn.give()
