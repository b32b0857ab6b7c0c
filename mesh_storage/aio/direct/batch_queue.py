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
_MAX_SENDERS = 2
"""The number of batches in flight. With two, the client prepares one batch while the server executes the other."""
_MAX_SEPARATE = 2
"""The number of concurrent calls that bypass an idle queue. A single-row statement in the caller's own thread or task
is faster than a batch of one."""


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
        self._waiting: dict[AsyncCall, None] = {}
        self._separate: set[AsyncCall] = set()
        self._senders: set[object] = set()
        self._collector: object = None
        """The sender that will take the next batch, or None if all senders are busy."""

    def submit(self, call: AsyncCall) -> bool:
        """Queue a call and return True, or return False if the caller should run the call itself.

        After True, the caller waits for `call.turn`. In either case, the caller must finally call `withdraw`.
        """
        with self._lock:
            if not self._senders and len(self._separate) < _MAX_SEPARATE:
                self._separate.add(call)
                return False
            call.turn, call.outcome = AsyncTurn(), None
            self._waiting[call] = None
            if self._collector is not None or len(self._senders) >= _MAX_SENDERS:
                return True
        self._start_sender()
        return True

    def withdraw(self, call: AsyncCall) -> bool:
        """Remove a call from the queue. Return False if the call was sent and its outcome is not known yet."""
        with self._lock:
            self._separate.discard(call)
            self._waiting.pop(call, None)
            call.is_abandoned = call.is_sent
            return not call.is_sent

    def _start_sender(self) -> None:
        sender = object()
        try:
            with self._lock:
                if self._collector is not None or len(self._senders) >= _MAX_SENDERS or not self._waiting:
                    return
                self._senders.add(sender)
                self._collector = sender
            start_detached(self._drain, sender)
        except RuntimeError:  # Python cannot start a thread, for example during interpreter shutdown.
            self._retire(sender)
        except BaseException:
            self._retire(sender)
            raise

    async def _drain(self, sender: object) -> None:
        """Send batches until no calls are waiting."""
        taken: list[AsyncCall] = []

        def take() -> list[AsyncCall]:
            with self._lock:
                taken[:] = islice(self._waiting, MAX_BATCH_SIZE)
                for call in taken:
                    call.is_sent = True
                    del self._waiting[call]
                if self._collector is sender:
                    self._collector = None
            unfinished.update(taken)
            if self._waiting:
                self._start_sender()
            return taken.copy()

        def finish(calls: list[AsyncCall], outcomes: Sequence[Outcome]) -> None:
            unfinished.difference_update(calls)
            self._finish(calls, outcomes)

        unfinished: set[AsyncCall] = set()
        caller = self._in_flight.new_caller()
        try:
            self._in_flight.add(caller)
            while self._continues(sender):
                await self._make_sender(finish).send(take)
                await asyncio.sleep(0)  # Let the callers of this batch make their next calls.
        except (
            BaseException
        ):  # The event loop is shutting down, or the library has a bug. Do not leave callers waiting.
            committed: Committed = "unknown" if self._writes else "no"
            errors = [UnavailableError("the batch was interrupted", committed=committed) for _ in unfinished]
            self._finish([*unfinished], errors)
            self._retire(sender)
            raise
        finally:
            self._in_flight.remove(caller)

    def _continues(self, sender: object) -> bool:
        """Make a sender the collector and return True, or remove the sender if it is not needed."""
        with self._lock:
            if self._waiting and self._collector in (None, sender):
                self._senders.add(sender)
                self._collector = sender
                return True
            self._remove(sender)
            return False

    def _remove(self, sender: object) -> None:
        self._senders.discard(sender)
        if self._collector is sender:
            self._collector = None

    def _retire(self, sender: object) -> None:
        """Remove a sender that has failed, and let the waiting callers run their calls themselves."""
        with self._lock:
            self._remove(sender)
            calls = [*self._waiting]
            self._waiting.clear()
        self._finish(calls, ["separate" for _ in calls])

    def _finish(self, calls: list[AsyncCall], outcomes: Sequence[Outcome]) -> None:
        with self._lock:
            for call, outcome in zip(calls, outcomes, strict=True):
                call.outcome, call.is_sent = outcome, False
                if call.is_abandoned:  # The next call for the key had to wait until this write had finished.
                    self._keys.leave(call)
                else:
                    call.turn.give()
