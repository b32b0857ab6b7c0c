"""Decide when the delivery poller queries: at each interval, and after a notification unless the process is busy."""

import asyncio
import math
from collections.abc import Generator
from contextlib import contextmanager

from mesh_storage._features.queue.poll_pacing import INTERVAL_S, PollPacing
from mesh_storage._postgres.channels import choose_receiver_channels
from mesh_storage._postgres.notifier import Notifier, Wake
from mesh_storage._util import clock
from mesh_storage.aio._concurrency.primitives import for_other_threads, wait_for_event


class AsyncPollTimer:
    """The timer of one server's query."""

    def __init__(self, notified: asyncio.Event | None, pacing: PollPacing) -> None:
        self._notified = notified
        self._pacing = pacing
        self._started = clock.now()
        self._notified_at = -math.inf
        self._regular_at = self._started
        self.is_regular = True
        """Whether the poll should also do the work that is limited per interval."""

    async def wait(self, waiters: int) -> None:
        """Wait until the next poll is due."""
        # Even after a poll that has taken the whole interval, pause for a quarter of it.
        due = max(clock.now() + INTERVAL_S / 4, self._started + INTERVAL_S)
        if self._notified is None:
            await asyncio.sleep(max(0.0, due - clock.now()))
        else:
            self._pacing.adjust_pause(clock.now() - self._started, waiters)
            # A busy process ignores notifications during a pause, so that several of them share one poll.
            paused_until = min(due, self._notified_at + self._pacing.pause)
            await asyncio.sleep(max(0.0, paused_until - clock.now()))
            if await wait_for_event(self._notified, due - clock.now()):
                self._notified.clear()
                self._notified_at = clock.now()
            self.is_regular = clock.now() >= self._regular_at
            if self.is_regular:
                self._regular_at = max(self._regular_at + INTERVAL_S, clock.now())
        self._started = clock.now()


class AsyncPollSchedule:
    """Passes notifications on to the timers of one storage."""

    def __init__(self, notifier: Notifier | None) -> None:
        self._notifier = notifier
        self._pacing = PollPacing()
        self._wake: Wake | None = None
        self._events: set[asyncio.Event] = set()
        self._notified_channels: set[str] = set()

    def listen_for(self, receivers: tuple[str, ...]) -> None:
        """Listen for a new wait. Its notification may have arrived since the caller last claimed."""
        if self._notifier is not None:
            channels = choose_receiver_channels(receivers)
            self._wake = self._wake or for_other_threads(self.wake_timers)
            self._notifier.listen(self, self._wake, channels, self._pacing.pause / 2)
            if not self._notified_channels.isdisjoint(channels):
                self._notified_channels -= channels
                self.wake_timers(set())

    def mark_distributed(self) -> None:
        self._pacing.mark_distributed()

    def stop_listening(self) -> None:
        if self._notifier is not None:
            self._notifier.forget(self)

    @contextmanager
    def start_timer(self) -> Generator[AsyncPollTimer]:
        """Provide a timer that follows the notifications until the block ends."""
        if self._notifier is None:
            yield AsyncPollTimer(None, self._pacing)
            return
        event = asyncio.Event()
        event.set()  # It has missed the earlier notifications.
        try:
            self._events.add(event)
            yield AsyncPollTimer(event, self._pacing)
        finally:
            self._events.discard(event)

    def wake_timers(self, channels: set[str]) -> None:
        """Make every query poll early. `channels` are those that were notified, and are remembered for later waits."""
        self._notified_channels |= channels
        for event in self._events.copy():
            event.set()
