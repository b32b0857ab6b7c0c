"""Describe the calls of a consumer's handler, and track the deliveries that a running handler has yet to settle."""

from dataclasses import dataclass, field
from typing import TypeAlias
from weakref import WeakKeyDictionary

from mesh_storage._mapping.mutation_tracking import RetriedValues
from mesh_storage._queue.types import Delivery, get_message_id

LeaseId: TypeAlias = tuple[str, str, int]
"""The receiver, message id and token of a claim."""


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
