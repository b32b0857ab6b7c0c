"""Choose the pause between two polls for due deliveries that notifications have caused.

Without a pause, each command gets its own poll and its own claim, which is fastest while the process has time to spare.
A busy process needs the pause, because the commands that arrive meanwhile share one poll and one batch of claims.

On Citus, the pause applies at any load. A notification does not tell which worker has the delivery, so a process with
many waiting receivers would otherwise poll each of its workers for the sends of the whole cluster.
"""

import time

from mesh_storage._util import clock

INTERVAL_S = 0.1
"""The time between two polls without a notification, and therefore also the longest pause."""
_PAUSE_PER_WAITER_S = 0.0001
"""A small fleet cannot fill a batch, so it gains nothing from a long pause, whatever keeps its process busy."""
_IDLE_LOAD = 0.55
_FULL_LOAD = 0.75
"""Between these shares of a core, the pause grows from nothing to its limit."""
_SAMPLE_S = 0.25
_QUICK_POLL_S = 0.004
"""A poll that takes longer has waited for the server, the pool or a core, so something else is saturated."""
_PAUSE_PER_DELAY = 4


class PollPacing:
    """Measures the load of the process and the duration of the polls."""

    def __init__(self) -> None:
        self.pause = 0.0
        """The shortest time from one notified poll to the next."""
        self._is_distributed = False
        self._load = 0.0
        self._poll_s = 0.0
        self._sampled_at = clock.now()
        self._cpu_s = time.process_time()

    def mark_distributed(self) -> None:
        self._is_distributed = True

    def adjust_pause(self, seconds: float, waiters: int) -> None:
        """Adjust the pause after a poll that has taken this long."""
        self._poll_s += (min(seconds, INTERVAL_S) - self._poll_s) / 16
        self._sample_load()
        share = max(0.0, self._load - _IDLE_LOAD) / (_FULL_LOAD - _IDLE_LOAD)
        needed = max(share**2 * INTERVAL_S, (self._poll_s - _QUICK_POLL_S) * _PAUSE_PER_DELAY)
        if self._is_distributed:
            needed = INTERVAL_S
        self.pause = min(needed, waiters * _PAUSE_PER_WAITER_S, INTERVAL_S)

    def _sample_load(self) -> None:
        now = clock.now()
        if (elapsed := now - self._sampled_at) >= _SAMPLE_S:
            cpu_s = time.process_time()
            self._load += ((cpu_s - self._cpu_s) / elapsed - self._load) / 4
            self._sampled_at = now
            self._cpu_s = cpu_s
