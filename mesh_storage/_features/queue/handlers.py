"""Validate the options of `consume`, track the calls of its handler, and log their failures."""

import logging
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Protocol
from weakref import WeakKeyDictionary

from mesh_storage._features.queue.types import MAX_ATTEMPTS, CheckedReceivers, Delivery, check_receivers, get_message_id
from mesh_storage._mapping import validation
from mesh_storage._mapping.outside_objects.retried_values import RetriedValues
from mesh_storage._mapping.pagination import MAX_ROWS
from mesh_storage._util.arguments import CENTURY_S, MAX_POLL_S, Duration, check_duration, check_seconds
from mesh_storage._util.tracebacks import find_raise_location
from mesh_storage.errors import InvalidInputError

logger = logging.getLogger("mesh_storage")

_MIN_LEASE_S = 0.1
"""The minimum lease duration, in seconds. A shorter lease could expire before the consumer extends it."""
_REASON_LENGTH = 1_000

type LeaseId = tuple[str, str, int]
"""The receiver, message id and token of a claim."""


class Stop(Protocol):
    """An `Event` from threading, multiprocessing or asyncio. Setting it stops a consumer, task, watch or leader."""

    def is_set(self) -> bool:
        """Return whether the loop should stop."""
        ...


def check_stop(stop: Stop | None) -> Stop | None:
    if stop is not None and (isinstance(stop, type) or not callable(getattr(stop, "is_set", None))):
        raise InvalidInputError("stop must be an Event", field="stop")
    return stop


DEFAULT_STOP: ContextVar[Callable[[], Stop] | None] = ContextVar("mesh_storage default stop", default=None)
"""Provides the `stop` of the consumers, periodic tasks and leaders in a thread that `fastapi.lifespan` has started."""


def choose_stop(stop: Stop | None) -> Stop | None:
    if stop is None and (provide := DEFAULT_STOP.get()) is not None:
        return provide()
    return check_stop(stop)


class ConsumeOptions:
    """The validated arguments of `consume` or `consume_batches`."""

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
        handles_batches: bool = False,
    ) -> None:
        self.lease = check_duration("lease", lease, CENTURY_S, shortest=_MIN_LEASE_S)
        self.poll = check_seconds("poll", poll, MAX_POLL_S)
        self.receivers = CheckedReceivers(check_receivers("receiver", receiver))
        if not self.receivers:
            raise InvalidInputError("receiver must contain at least one name", field="receiver")
        self.batch = validation.integer("batch", batch, 1, MAX_ROWS)
        self.handles_batches = handles_batches
        self.call_size = self.batch if handles_batches else 1
        """The largest number of deliveries in one call of the handler."""
        self.concurrency = validation.integer("concurrency", concurrency, 1, MAX_ROWS)
        self.max_attempts = validation.integer("max_attempts", max_attempts, 1, MAX_ATTEMPTS)
        self.stop = choose_stop(stop)
        first, *others = self.receivers
        self.title = f"{first} and {len(others)} more" if others else first
        """A short description of the consumer's receivers, for log messages."""


def reason_of(failure: Exception) -> str:
    """Format an exception as a dead-letter reason, truncated and without characters that PostgreSQL cannot store."""
    try:
        text = str(failure)
    except Exception:  # noqa: BLE001 - a failing __str__ must not stop the consumer
        text = "no text"
    reason = f"{type(failure).__name__}: {text}".replace("\0", "")
    return reason.encode("utf-8", "replace").decode()[:_REASON_LENGTH]


def log_failed(delivery: Delivery, error: Exception, *, is_dead: bool) -> None:
    """Log a handler failure and its location. The warning omits the error text, which may contain message content."""
    raised_at = find_raise_location(error)
    logger.warning(
        "delivery of %r to %r failed, attempt %d: %s, raised at %s",
        get_message_id(delivery),
        delivery.receiver,
        delivery.attempts,
        type(error).__name__,
        raised_at,
        extra={
            "event": "consume",
            "receiver": delivery.receiver,
            "message_id": get_message_id(delivery),
            "attempts": delivery.attempts,
            "dead": is_dead,
            "error": type(error).__name__,
            "raised_at": raised_at,
        },
    )
    logger.debug("delivery failed", exc_info=error)


def log_split(receiver: str, error: Exception) -> None:
    """Log the failure of a batch. No warning follows if all of its parts succeed."""
    logger.info(
        "batch failed; its deliveries will be handled in smaller batches",
        extra={
            "event": "consume",
            "receiver": receiver,
            "error": type(error).__name__,
            "raised_at": find_raise_location(error),
        },
    )


def log_lost(delivery: Delivery, *, is_open: bool) -> None:
    """Log that the consumer no longer held the lease on a delivery when the handler finished."""
    logger.warning(
        "delivery of %r to %r lost, so its effects were rolled back: %s",
        get_message_id(delivery),
        delivery.receiver,
        "its lease expired before the handler finished"
        if is_open
        else "it was acknowledged or deleted before the handler finished",
        extra={
            "event": "consume",
            "receiver": delivery.receiver,
            "message_id": get_message_id(delivery),
            "attempts": delivery.attempts,
        },
    )


def identify_lease(delivery: Delivery) -> LeaseId:
    return delivery.receiver, get_message_id(delivery), delivery.token


@dataclass(eq=False, slots=True)
class HandlerCall:
    """The deliveries that a handler receives together, in one unit of work."""

    deliveries: list[Delivery]
    is_counted: bool = False
    """Whether the stored attempt counts already include this attempt."""
    is_batch: bool = False
    """Whether the attempt is counted only when a delivery is retried or dead-lettered, so that a crash costs none.
    Otherwise, the call has one delivery, whose attempt is counted before the handler starts."""
    is_suspect: bool = False
    """Whether the delivery may have crashed a worker. A worker runs only one such call at a time."""
    retried: RetriedValues | None = None
    """Set once the handler is being called again after a conflict."""
    unsettled: dict[LeaseId, Delivery] = field(default_factory=dict[LeaseId, Delivery])
    """The deliveries that the consumer acknowledges when the running handler returns."""


def make_batches(deliveries: list[Delivery], size: int) -> list[HandlerCall]:
    return [HandlerCall(deliveries[start : start + size], is_batch=True) for start in range(0, len(deliveries), size)]


CURRENT_CALL = WeakKeyDictionary[object, HandlerCall]()
"""Maps a transaction to the handler call that runs in it."""
