"""Outages of the server that are waited out: how long to pause, and one log record at the beginning and the end."""

from __future__ import annotations

import logging

from mesh_storage.errors import (
    LOCK_NOT_AVAILABLE,
    ClosedError,
    ConflictError,
    MeshStorageError,
    SerializationError,
    StorageTimeoutError,
)
from mesh_storage.postgres import clock
from mesh_storage.postgres.backoff import back_off, with_jitter

logger = logging.getLogger("mesh_storage")

_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0
_LONGEST_HANDLING_PAUSE_S = 30.0
_OUT_OF_MEMORY = "53200"
"""Also what a transaction gets that takes more locks than there is room for, which may be due to the message."""


def is_transient(error: Exception) -> bool:
    """Return whether an error says that something is unreachable or locked for a while, which no retry can cause."""
    if not isinstance(error, MeshStorageError) or isinstance(error, (ConflictError, SerializationError)):
        return False
    return error.sqlstate != _OUT_OF_MEMORY and (error.retryable or error.sqlstate == LOCK_NOT_AVAILABLE)


class Outage:
    """The outages seen by one loop that goes on for as long as the storage is open."""

    def __init__(self) -> None:
        self._attempts = 0
        self._begun = 0.0

    def pause(self, error: MeshStorageError) -> float:
        """Return the seconds to wait after a failed attempt; log the first one.

        Raises:
            MeshStorageError: The error, unless it is one that passes.
        """
        if not self._passes(error):
            raise error
        if not self._attempts:
            self._begun = clock.now()
            self._log_begin(error)
        self._attempts += 1
        return back_off(self._attempts, _FIRST_PAUSE_S, _LONGEST_PAUSE_S)

    def over(self) -> None:
        """Note that an attempt succeeded; log the end of an outage."""
        if self._attempts:
            self._log_end(self._attempts, round(clock.now() - self._begun, 3))
            self._attempts = 0

    def _passes(self, error: MeshStorageError) -> bool:
        return error.retryable or error.sqlstate == LOCK_NOT_AVAILABLE

    def _log_begin(self, error: MeshStorageError) -> None:
        logger.warning(
            "watch interrupted; it goes on by itself",
            extra={"event": "watch", "error": type(error).__name__, "sqlstate": error.sqlstate},
        )

    def _log_end(self, attempts: int, seconds: float) -> None:
        logger.info("watch goes on", extra={"event": "watch", "attempts": attempts, "duration_s": seconds})


class MirrorOutage(Outage):
    """The outages seen by a mirror that was filled: it goes on whatever is wrong, which may be put right meanwhile."""

    def _passes(self, error: MeshStorageError) -> bool:
        return not isinstance(error, ClosedError)


class ConsumingOutage(Outage):
    """The outages seen by a loop that consumes deliveries; a server that does not answer in time is one too."""

    def __init__(self, receiver: str) -> None:
        super().__init__()
        self._receiver = receiver

    def _passes(self, error: MeshStorageError) -> bool:
        # What is committed here, though perhaps not on the standby, is found to be done when it is tried again.
        return isinstance(error, StorageTimeoutError) or error.committed == "locally" or super()._passes(error)

    def _log_begin(self, error: MeshStorageError) -> None:
        logger.warning(
            "consuming interrupted; it goes on by itself",
            extra={
                "event": "consume",
                "receiver": self._receiver,
                "error": type(error).__name__,
                "sqlstate": error.sqlstate,
            },
        )

    def _log_end(self, attempts: int, seconds: float) -> None:
        logger.info(
            "consuming goes on",
            extra={"event": "consume", "receiver": self._receiver, "attempts": attempts, "duration_s": seconds},
        )


class DependencyOutage(ConsumingOutage):
    """The outages of what handlers need beside their unit of work, such as another database."""

    def pause(self, error: MeshStorageError) -> float:
        """Return the seconds until a message is tried again: about as many as it has lasted, at most 30."""
        shortest = super().pause(error)
        lasted = min(_LONGEST_HANDLING_PAUSE_S, clock.now() - self._begun)
        return max(shortest, with_jitter(lasted))

    def _log_begin(self, error: MeshStorageError) -> None:
        logger.warning(
            "what a handler needs is away or locked; its deliveries are tried again, and no attempt counts",
            extra={
                "event": "consume",
                "receiver": self._receiver,
                "error": type(error).__name__,
                "sqlstate": error.sqlstate,
            },
        )
