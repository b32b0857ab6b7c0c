"""Outages that are waited out: how long to pause, and few log records, as at the beginning and the end."""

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

_LONGEST_HANDLING_PAUSE_S = 30.0
_QUIET_S = 60.0
_OUT_OF_MEMORY = "53200"
"""Also what a transaction gets that takes more locks than there is room for, which may be due to the message."""


def is_unavailable_or_locked(error: MeshStorageError) -> bool:
    """Return whether an error may pass by itself: the server is away, or something is locked."""
    return error.retryable or error.sqlstate == LOCK_NOT_AVAILABLE


def is_unavailable_or_timed_out(error: MeshStorageError) -> bool:
    """Return the same for one who goes on if the server, or its synchronous standby, does not answer in time."""
    return is_unavailable_or_locked(error) or isinstance(error, StorageTimeoutError) or error.committed == "locally"


def is_transient(error: MeshStorageError) -> bool:
    """Return whether an error says that something is unreachable or locked for a while, which no retry can cause."""
    is_own_fault = isinstance(error, (ConflictError, SerializationError)) or error.sqlstate == _OUT_OF_MEMORY
    return is_unavailable_or_locked(error) and not is_own_fault


class Outage(Backoff):
    """The outages seen by one loop that goes on for as long as the storage is open."""

    def __init__(self, passes: Callable[[MeshStorageError], bool] = is_unavailable_or_locked) -> None:
        super().__init__(first=0.05, longest=1.0)
        self._passes = passes
        self._begun = 0.0

    def pause(self, error: MeshStorageError) -> float:
        """Return the seconds to wait after a failed attempt, and log the first one; raise what does not pass."""
        if not self._passes(error):
            raise error
        if not self.failures:
            self._begun = clock.now()
            self._log_begin(type(error).__name__, error.sqlstate)
        return self.next_pause()

    def over(self) -> None:
        """Note that an attempt succeeded; log the end of an outage."""
        if self.failures:
            self._log_end(round(clock.now() - self._begun, 3))
            self.reset()

    def _log_begin(self, error: str, sqlstate: str | None) -> None:
        logger.warning(
            "watch interrupted; it goes on by itself", extra={"event": "watch", "error": error, "sqlstate": sqlstate}
        )

    def _log_end(self, seconds: float) -> None:
        logger.info("watch goes on", extra={"event": "watch", "attempts": self.failures, "duration_s": seconds})


class ConsumingOutage(Outage):
    """The outages seen by a loop that consumes deliveries."""

    def __init__(self, receiver: str) -> None:
        # What is committed here, though perhaps not on the standby, is found to be done when it is tried again.
        super().__init__(is_unavailable_or_timed_out)
        self._receiver = receiver

    def _log_begin(self, error: str, sqlstate: str | None) -> None:
        logger.warning(
            "consuming interrupted; it goes on by itself",
            extra={"event": "consume", "receiver": self._receiver, "error": error, "sqlstate": sqlstate},
        )

    def _log_end(self, seconds: float) -> None:
        logger.info(
            "consuming goes on",
            extra={"event": "consume", "receiver": self._receiver, "attempts": self.failures, "duration_s": seconds},
        )


class DependencyOutage(ConsumingOutage):
    """The outages of what handlers need beside their unit of work, such as another database."""

    def pause(self, error: MeshStorageError) -> float:
        """Return the seconds until a message is tried again: about as many as it has lasted, at most 30."""
        shortest = super().pause(error)
        lasted = min(_LONGEST_HANDLING_PAUSE_S, clock.now() - self._begun)
        return max(shortest, with_jitter(lasted))

    def _log_begin(self, error: str, sqlstate: str | None) -> None:
        logger.warning(
            "what a handler needs is away or locked; its deliveries are tried again, and no attempt counts",
            extra={"event": "consume", "receiver": self._receiver, "error": error, "sqlstate": sqlstate},
        )


class LogThrottle:
    """Limits the log records about a lasting failure to one a minute."""

    def __init__(self) -> None:
        self._next = float("-inf")
        self._since = 0

    def due(self) -> int:
        """Return how often this was asked since the last record if the next one is due, which is then to be written."""
        self._since += 1
        if clock.now() < self._next:
            return 0
        number, self._since = self._since, 0
        self._next = clock.now() + _QUIET_S
        return number
