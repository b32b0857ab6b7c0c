"""Backoff and rate-limited logging for loops that retry until an outage ends."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from mesh_storage._postgres.error_translation import LOCK_NOT_AVAILABLE
from mesh_storage._util import clock
from mesh_storage._util.backoff import Backoff, with_jitter
from mesh_storage.errors import ConflictError, MeshStorageError, SerializationError, StorageTimeoutError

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
    """Tracks outages for a retry loop that runs until the storage is closed.

    `log_begin` receives the first error's class name and SQLSTATE, and `log_end` the attempts and seconds. They are
    functions, because the manual's list of log events is generated from literal logger calls.
    """

    def __init__(
        self,
        is_retryable: Callable[[MeshStorageError], bool],
        log_begin: Callable[[str, str | None], None],
        log_end: Callable[[int, float], None],
    ) -> None:
        super().__init__(first=0.05, longest=1.0)
        self._is_retryable = is_retryable
        self._log_begin = log_begin
        self._log_end = log_end
        self._started_at = 0.0

    def pause(self, error: MeshStorageError) -> float:
        """Return the retry delay in seconds, and log the first failure of an outage. Re-raise non-transient errors."""
        if not self._is_retryable(error):
            raise error
        if not self.failures:
            self._started_at = clock.now()
            self._log_begin(type(error).__name__, error.sqlstate)
        return self.next_pause()

    def postpone(self, error: MeshStorageError) -> float:
        """Like `pause`, but return roughly the duration of the outage so far, up to 30 seconds."""
        shortest = self.pause(error)
        elapsed = min(_MAX_HANDLER_DELAY_S, clock.now() - self._started_at)
        return max(shortest, with_jitter(elapsed))

    def over(self) -> None:
        """Record a successful attempt, and log the end of the outage if there was one."""
        if self.failures:
            self._log_end(self.failures, round(clock.now() - self._started_at, 3))
            self.reset()


def track_watch(is_retryable: Callable[[MeshStorageError], bool] = is_unavailable_or_locked) -> Outage:
    """Track the outages of a watch or a mirror."""
    return Outage(
        is_retryable,
        lambda error, sqlstate: logger.warning(
            "watch interrupted; it will resume automatically",
            extra={"event": "watch", "error": error, "sqlstate": sqlstate},
        ),
        lambda attempts, seconds: logger.info(
            "watch resumed", extra={"event": "watch", "attempts": attempts, "duration_s": seconds}
        ),
    )


def track_long_polls() -> Outage:
    """Track the outages of the query that all long polls and subscriptions share."""
    return Outage(
        is_unavailable_or_timed_out,
        lambda error, sqlstate: logger.warning(
            "long polls and subscriptions interrupted; they will resume automatically",
            extra={"event": "long_poll", "error": error, "sqlstate": sqlstate},
        ),
        lambda attempts, seconds: logger.info(
            "long polls and subscriptions resumed",
            extra={"event": "long_poll", "attempts": attempts, "duration_s": seconds},
        ),
    )


def track_consumer(receiver: str) -> Outage:
    """Track the outages of a loop that consumes deliveries."""
    # The consumer also continues after a commit that the synchronous standby did not confirm. This is safe because
    # the commit did succeed on the primary, so the retry does not repeat the work.
    return Outage(
        is_unavailable_or_timed_out,
        lambda error, sqlstate: logger.warning(
            "consuming interrupted; it will resume automatically",
            extra={"event": "consume", "receiver": receiver, "error": error, "sqlstate": sqlstate},
        ),
        partial(_log_consumer_resumed, receiver),
    )


def track_dependencies(receiver: str) -> Outage:
    """Track the outages of a handler's external dependencies, such as another database."""
    return Outage(
        is_unavailable_or_timed_out,
        lambda error, sqlstate: logger.warning(
            "a handler dependency is unavailable or locked; its deliveries will be retried without counting toward "
            "max_attempts",
            extra={"event": "consume", "receiver": receiver, "error": error, "sqlstate": sqlstate},
        ),
        partial(_log_consumer_resumed, receiver),
    )


def _log_consumer_resumed(receiver: str, attempts: int, seconds: float) -> None:
    logger.info(
        "consuming resumed",
        extra={"event": "consume", "receiver": receiver, "attempts": attempts, "duration_s": seconds},
    )


def track_task(task: str) -> Outage:
    """Track the outages that keep a periodic task from reading its schedule or acquiring its lease."""
    return Outage(
        is_unavailable_or_timed_out,
        lambda error, sqlstate: logger.warning(
            "task interrupted; it will resume automatically",
            extra={"event": "task", "task": task, "error": error, "sqlstate": sqlstate},
        ),
        lambda attempts, seconds: logger.info(
            "task resumed", extra={"event": "task", "task": task, "attempts": attempts, "duration_s": seconds}
        ),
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
