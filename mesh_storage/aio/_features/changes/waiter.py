"""Decide when a waiting loop (a watch, mirror, lease or consumer) must query again, and sleep until then."""

import asyncio
import math
from collections.abc import Callable
from datetime import datetime

from mesh_storage._features.kv.timing import LeaseTerm
from mesh_storage._postgres.channels import Channels
from mesh_storage._postgres.timestamps import MAX_TIME
from mesh_storage._util import clock
from mesh_storage.aio._concurrency.primitives import (
    IS_CANCELLABLE,
    for_other_threads,
    outside_event_loop,
    wait_for_event,
)
from mesh_storage.aio._postgres.commit_poller import PollResult
from mesh_storage.aio._postgres.pool import AsyncPool

STOP_CHECK_S = 0.05
"""Seconds between checks for a stop request, which cannot wake a sleeping loop."""
_SHORTEST_PAUSE_S = 0.001
_BUSY_THRESHOLD = 3
_POLLS_SKIPPED_WHEN_BUSY = 15
"""After 3 changed snapshots in a row, skip the next 15 polls, because polling saves no queries on a busy server."""


class AsyncWaiter:
    """Tells one polling loop, every `interval` seconds, whether it needs to run its query again."""

    def __init__(self, pool: AsyncPool, interval: float) -> None:
        self._pool = pool
        self._interval = interval
        self._result = PollResult(-math.inf)
        self._valid_until: datetime | None = None
        self._last_snapshot: str | None = None
        self._consecutive_changes = self._polls_to_skip = 0

    @property
    def polled_at(self) -> float:
        """The time of the last poll, from `clock.now()`."""
        return self._result.polled_at

    @property
    def next_delay(self) -> float:
        """Seconds until the next poll.

        The delay starts at the last shared poll, so callers with equal intervals wake together.
        """
        return max(0.0, self._result.polled_at + self._interval - clock.now())

    async def should_query(self) -> bool:
        """Return whether the caller's last result may be stale. Keeps returning True until `mark_valid` is called."""
        if self._pool.notifier is not None:
            self._pool.notifier.resume()
        until, self._valid_until = self._valid_until, None
        if until is None or self._polls_to_skip or self._pool.closed:
            self._result = PollResult(clock.now())
            self._polls_to_skip = max(0, self._polls_to_skip - 1)
            return True
        if (result := await self._pool.commit_poller.poll(self._pool.acquire, self._interval / 2)) is None:
            self._valid_until = until
            return False
        self._result = result
        previous, self._last_snapshot = self._last_snapshot, result.snapshot
        self._consecutive_changes = (
            self._consecutive_changes + 1 if result.snapshot is None or result.snapshot != previous else 0
        )
        self._polls_to_skip = _POLLS_SKIPPED_WHEN_BUSY if self._consecutive_changes >= _BUSY_THRESHOLD else 0
        if self._consecutive_changes or result.server_time >= until:
            return True
        self._valid_until = until
        return False

    def mark_valid(self, until: datetime | None = MAX_TIME) -> None:
        """Record that the caller's last result is valid until the next commit, or until the server time `until`.

        Pass None if it is unknown how long the result is valid.
        """
        self._valid_until = until


class Pacing:
    """Spaces the queries that notifications cause. The pause doubles with each query, until one proves useful."""

    def __init__(self, longest: float) -> None:
        self._longest = longest
        self.reset()

    def reset(self) -> None:
        self._pause = 0.0
        self.next_at = 0.0

    def note_query(self) -> None:
        self._pause = min(self._longest, max(_SHORTEST_PAUSE_S, 2 * self._pause))
        self.next_at = clock.now() + self._pause


class AsyncNotifications:
    """Ends the sleep of a consumer or a lease waiter when one of its channels is notified."""

    def __init__(self, pool: AsyncPool) -> None:
        self._pool = pool
        self._is_listening = False
        self.event = asyncio.Event()
        """The loop clears this event before each query."""
        self.pacing = Pacing(STOP_CHECK_S)

    def listen(self, channels: Channels) -> None:
        """Start listening, unless that has been done. The next wait ends at once, for the missed notifications."""
        if self._pool.notifier is not None and not self._is_listening:
            self._is_listening = True
            self._pool.check_caller()
            self._pool.notifier.listen(self, for_other_threads(self._note), channels)
            self.event.set()

    def close(self) -> None:
        if self._is_listening:
            stop_listening(self._pool, self)

    async def wait(self, seconds: float, should_stop: Callable[[], bool]) -> bool:
        """Sleep for `seconds` or until `should_stop()` is true, and return whether a notification has come first."""
        end = clock.now() + seconds
        while not await wait_for_event(self.event, min(end - clock.now(), STOP_CHECK_S)):
            if should_stop() or clock.now() >= end:
                return False
        if (pause := min(end, self.pacing.next_at) - clock.now()) > 0:
            await asyncio.sleep(pause)
        self.pacing.note_query()
        return True

    def _note(self, _channels: set[str]) -> None:
        self.event.set()


def stop_listening(pool: AsyncPool, owner: object) -> None:
    """Remove a listener. After the last one, the sync API leaves no thread behind that could endanger a fork."""
    if pool.notifier is not None:
        pool.notifier.forget(owner)
        outside_event_loop(pool.notifier.join)


async def yield_to_leader(*terms: LeaseTerm) -> None:
    """Let `lead` cancel its work before that learns of a loss or a stop. Otherwise, it would cancel the cleanup."""
    if IS_CANCELLABLE and any(term.is_ending_work for term in terms):
        await asyncio.sleep(2 * STOP_CHECK_S)


async def interruptible_sleep(should_stop: Callable[[], bool], seconds: float, check_interval: float) -> None:
    """Sleep for `seconds` or until `should_stop()` is true, checking every `check_interval` seconds."""
    deadline = clock.now() + seconds
    while (remaining := deadline - clock.now()) > 0:
        await asyncio.sleep(min(remaining, check_interval))
        if should_stop():
            return
