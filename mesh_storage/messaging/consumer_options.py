"""The arguments of `consume`, and what is said of a delivery that failed."""

from __future__ import annotations

import logging
import os
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

from mesh_storage.errors import InvalidInputError
from mesh_storage.messaging.types import MOST_ATTEMPTS, Delivery, check_receivers
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import MAX_ROWS
from mesh_storage.util.durations import CENTURY_S, Duration, check_duration, check_seconds

logger = logging.getLogger("mesh_storage")

_SHORTEST_LEASE_S = 0.1
"""So that there is time to extend it."""
_LONGEST_POLL_S = 60.0
_REASON_LENGTH = 1_000
_PACKAGE = f"{Path(__file__).parents[1]}{os.sep}"


class Stop(Protocol):
    """What ends a worker once it is set: an `Event` of threading, multiprocessing or asyncio."""

    def is_set(self) -> bool: ...


class ConsumeOptions:
    """The arguments of `consume`, checked."""

    def __init__(
        self,
        receiver: str | Iterable[str],
        *,
        batch: int,
        lease: Duration,
        poll: Duration,
        max_attempts: int,
        stop: Stop | None,
        concurrency: int,
    ) -> None:
        self.lease = check_duration("lease", lease, CENTURY_S, shortest=_SHORTEST_LEASE_S)
        self.poll = check_seconds("poll", poll, _LONGEST_POLL_S)
        self.receivers = check_receivers("receiver", receiver)
        if not self.receivers:
            raise InvalidInputError("receiver must be at least one name", field="receiver")
        self.batch = validation.integer("batch", batch, 1, MAX_ROWS)
        self.concurrency = validation.integer("concurrency", concurrency, 1, MAX_ROWS)
        self.max_attempts = validation.integer("max_attempts", max_attempts, 1, MOST_ATTEMPTS)
        if stop is not None and not callable(getattr(stop, "is_set", None)):
            raise InvalidInputError("stop must be an Event", field="stop")
        self.stop = stop
        first, *others = self.receivers
        self.title = f"{first} and {len(others)} more" if others else first
        """For whom the worker is, as a log record says it."""


def reason_of(failure: Exception) -> str:
    """Return the reason for which a delivery is set aside: the error and its text, as far as it can be stored."""
    try:
        text = str(failure)
    except Exception:  # noqa: BLE001 - an error that cannot say what it is must not end the worker
        text = "no text"
    reason = f"{type(failure).__name__}: {text}".replace("\0", "")
    return reason.encode("utf-8", "replace").decode()[:_REASON_LENGTH]


def _place(error: Exception) -> str:
    """Return where a handler raised an error: in its own code, not in a library that this has called."""
    frames = traceback.extract_tb(error.__traceback__)
    first, *called = [frame for frame in frames if not frame.filename.startswith(_PACKAGE)] or frames
    home = f"{Path(first.filename).parent}{os.sep}"
    of_handler = [
        first,
        *(each for each in called if each.filename == first.filename or each.filename.startswith(home)),
    ]
    return f"{of_handler[-1].filename}:{of_handler[-1].lineno}"


def log_failed(delivery: Delivery, error: Exception, *, is_dead: bool) -> None:
    """Log that a handler failed, and where, without the text of the error, which may hold the message."""
    raised_at = _place(error)
    logger.warning(
        "delivery of %r to %r failed, attempt %d: %s, raised at %s",
        delivery.message.id,
        delivery.receiver,
        delivery.attempts,
        type(error).__name__,
        raised_at,
        extra={
            "event": "consume",
            "receiver": delivery.receiver,
            "message_id": delivery.message.id,
            "attempts": delivery.attempts,
            "dead": is_dead,
            "error": type(error).__name__,
            "raised_at": raised_at,
        },
    )
    logger.debug("delivery failed", exc_info=error)


def log_lost(delivery: Delivery, *, is_open: bool) -> None:
    """Log that a delivery was no longer the worker's own when its handler was done."""
    logger.warning(
        "delivery of %r to %r lost, so its effects were rolled back: %s",
        delivery.message.id,
        delivery.receiver,
        "its lease was over before the end" if is_open else "it was acknowledged or deleted before the end",
        extra={
            "event": "consume",
            "receiver": delivery.receiver,
            "message_id": delivery.message.id,
            "attempts": delivery.attempts,
        },
    )
