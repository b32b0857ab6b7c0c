"""Backoff and rate-limited logging for loops that retry until an outage ends."""

from __future__ import annotations

import logging
from collections.abc import Callable

from mesh_storage.errors import (
    LOCK_NOT_AVAILABLE,
    ConflictError,
    MeshStorageError,
    SerializationError,
    StorageTimeoutError,
)
from mesh_storage.util import clock
from mesh_storage.util.backoff import Backoff, with_jitter

logger = logging.getLogger("mesh_storage")

_MAX_HANDLER_DELAY_S = 30.0
_LOG_INTERVAL_S = 60.0
_OUT_OF_MEMORY = "53200"
"""The SQLSTATE out_of_memory.

The server also reports this code when a transaction takes too many locks. One particular message may therefore cause
the error in its handler.
"""


def is_unavailable_or_locked(error: MeshStorageError) -> bool:
    """Return whether an error may go away without intervention, as with an unavailable server or a lock timeout."""
    return error.retryable or error.sqlstate == LOCK_NOT_AVAILABLE


def is_unavailable_or_timed_out(error: MeshStorageError) -> bool:
    """Like `is_unavailable_or_locked`, but also true for timeouts of the server or its synchronous standby."""
    return is_unavailable_or_locked(error) or isinstance(error, StorageTimeoutError) or error.committed == "locally"


def is_transient(error: MeshStorageError) -> bool:
    """Return whether an error indicates a temporary outage or lock wait, rather than a problem with the work itself."""
    is_own_fault = isinstance(error, (ConflictError, SerializationError)) or error.sqlstate == _OUT_OF_MEMORY
    return is_unavailable_or_locked(error) and not is_own_fault


class Outage(Backoff):
    """Tracks database outages for a retry loop that runs until the storage is closed."""

    def __init__(self, passes: Callable[[MeshStorageError], bool] = is_unavailable_or_locked) -> None:
        super().__init__(first=0.05, longest=1.0)
        self._passes = passes
        self._started_at = 0.0

    def pause(self, error: MeshStorageError) -> float:
        """Return the retry delay in seconds, and log the first failure of an outage. Re-raise non-transient errors."""
        if not self._passes(error):
            raise error
        if not self.failures:
            self._started_at = clock.now()
            self._log_begin(type(error).__name__, error.sqlstate)
        return self.next_pause()

    def over(self) -> None:
        """Record a successful attempt, and log the end of the outage if there was one."""
        if self.failures:
            self._log_end(round(clock.now() - self._started_at, 3))
            self.reset()

    def _log_begin(self, error: str, sqlstate: str | None) -> None:
        logger.warning(
            "watch interrupted; it will resume automatically",
            extra={"event": "watch", "error": error, "sqlstate": sqlstate},
        )

    def _log_end(self, seconds: float) -> None:
        logger.info("watch resumed", extra={"event": "watch", "attempts": self.failures, "duration_s": seconds})


class ConsumingOutage(Outage):
    """Tracks outages for a loop that consumes deliveries."""

    def __init__(self, receiver: str) -> None:
        # The consumer also continues after a commit that the synchronous standby did not confirm. This is safe because
        # the commit did succeed on the primary, so the retry does not repeat the work.
        super().__init__(is_unavailable_or_timed_out)
        self._receiver = receiver

    def _log_begin(self, error: str, sqlstate: str | None) -> None:
        logger.warning(
            "consuming interrupted; it will resume automatically",
            extra={"event": "consume", "receiver": self._receiver, "error": error, "sqlstate": sqlstate},
        )

    def _log_end(self, seconds: float) -> None:
        logger.info(
            "consuming resumed",
            extra={"event": "consume", "receiver": self._receiver, "attempts": self.failures, "duration_s": seconds},
        )


class DependencyOutage(ConsumingOutage):
    """Tracks outages of a handler's external dependencies, such as another database."""

    def pause(self, error: MeshStorageError) -> float:
        """Return the delay in seconds before a message is retried.

        The delay is roughly the duration of the outage so far, up to 30 seconds.
        """
        shortest = super().pause(error)
        elapsed = min(_MAX_HANDLER_DELAY_S, clock.now() - self._started_at)
        return max(shortest, with_jitter(elapsed))

    def _log_begin(self, error: str, sqlstate: str | None) -> None:
        logger.warning(
            "a handler dependency is unavailable or locked; its deliveries will be retried without counting toward "
            "max_attempts",
            extra={"event": "consume", "receiver": self._receiver, "error": error, "sqlstate": sqlstate},
        )


class TaskOutage(Outage):
    """An outage that keeps a periodic task from reading its schedule or acquiring its lease."""

    def __init__(self, task: str) -> None:
        super().__init__(is_unavailable_or_timed_out)
        self._task = task

    def _log_begin(self, error: str, sqlstate: str | None) -> None:
        logger.warning(
            "task interrupted; it will resume automatically",
            extra={"event": "task", "task": self._task, "error": error, "sqlstate": sqlstate},
        )

    def _log_end(self, seconds: float) -> None:
        logger.info(
            "task resumed",
            extra={"event": "task", "task": self._task, "attempts": self.failures, "duration_s": seconds},
        )


class LogThrottle:
    """Limits log records about a persistent failure to one per minute."""

    def __init__(self) -> None:
        self._next = float("-inf")
        self._since = 0

    def due(self) -> int:
        """Count one occurrence of the failure.

        If a log record is due, returns the number of occurrences since the previous record. Otherwise, returns 0.
        """
        self._since += 1
        if clock.now() < self._next:
            return 0
        number, self._since = self._since, 0
        self._next = clock.now() + _LOG_INTERVAL_S
        return number
