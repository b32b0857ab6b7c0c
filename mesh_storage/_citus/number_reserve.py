"""Sequence numbers that a process has drawn in advance, so that a send to a worker needs no call to the coordinator.

Numbers from a worker's clock or sequence could be higher than the next one that the coordinator gives to the same
ordering key, and a sender of the previous release would not notice. A reserved number can only be too low, which its
own sender detects with `enqueue.OVERTAKEN`.
"""

from __future__ import annotations

import threading

from mesh_storage._util.clock import now

_MAX_AGE_S = 1.0
"""Listings sort by sequence number, so this time limits how far they can deviate from the send order."""
_MIN_SIZE = 64
_MAX_SIZE = 10_000


class NumberReserve:
    """Ascending numbers, each of which is handed out once."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._numbers: list[int] = []
        self._used = 0
        self._drawn_at = self._discarded_at = 0.0

    def take(self, count: int) -> list[int] | None:
        """Return the next numbers, or None if the reserve must be refilled."""
        with self._lock:
            is_current = self._drawn_at > max(self._discarded_at, now() - _MAX_AGE_S)
            if not is_current or self._used + count > len(self._numbers):
                return None
            self._used += count
            return self._numbers[self._used - count : self._used]

    def choose_size(self, count: int) -> int:
        """Return how many numbers to draw, given the recent demand and the `count` that is needed now."""
        return min(count + max(_MIN_SIZE, 2 * self._used), _MAX_SIZE)

    def refill(self, numbers: list[int], drawn_at: float) -> None:
        """Replace the numbers with those of a query that began at `drawn_at`."""
        with self._lock:
            self._numbers = numbers
            self._used = 0
            self._drawn_at = drawn_at

    def discard(self) -> None:
        """Give up the numbers, because a delivery has got a higher one."""
        self._discarded_at = now()
