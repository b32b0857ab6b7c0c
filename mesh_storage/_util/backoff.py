"""Exponential backoff with jitter, so that clients that conflicted do not retry at the same time.

See M. Brooker, "Exponential Backoff And Jitter".
"""

import random


class Backoff:
    """Retry delays that start at `first` seconds and double up to `longest`, with jitter."""

    def __init__(self, first: float, longest: float) -> None:
        self._first = first
        self._longest = longest
        self.failures = 0
        self.length = first

    def next_pause(self, at_least: float = 0.0) -> float:
        """Count a failure, and return the seconds to wait before the next attempt."""
        length = min(self._longest, max(self.length, at_least))
        self.length = min(self._longest, 2 * length)
        self.failures += 1
        return with_jitter(length)

    def reset(self) -> None:
        self.failures = 0
        self.length = self._first


def with_jitter(seconds: float) -> float:
    """Return the duration, shortened at random by up to half."""
    return seconds * (0.5 + random.random() / 2)  # noqa: S311 - not used for security
