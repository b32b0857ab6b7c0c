"""Find the worker that an unbatched repository call needs, from the call's arguments."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any

from mesh_storage._citus.shard_map import ShardMap
from mesh_storage._queue import receipts
from mesh_storage._queue.types import Delivery
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Message

SHARDED_REPOSITORIES = ("messages", "node_states")


def find_worker(
    shard_map: ShardMap,
    repository: str,
    method: Callable[..., object],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
) -> int | None:
    """Return the worker of the receiver or node that a call names, or None if there is none or only one worker."""
    arguments = {**dict(zip(_list_parameters(method), args, strict=False)), **kwargs}
    if repository == "node_states":
        placement = shard_map.nodes
        name = arguments.get("node_id", arguments.get("key"))
    else:
        placement = shard_map.receivers
        name = _find_receiver(arguments)
    return placement.find(name).worker if isinstance(name, str) and len(placement.workers) > 1 else None


@cache
def _list_parameters(method: Callable[..., object]) -> list[str]:
    return [*inspect.signature(method).parameters][1:2]


def _find_receiver(arguments: Mapping[str, Any]) -> object:
    subject: Any = arguments.get("message", arguments.get("deliveries"))
    if subject.__class__ in (list, tuple) and subject:
        subject = subject[0]
    if isinstance(subject, Message):
        return vars(subject).get("to_node")
    if isinstance(subject, Delivery):
        return subject.receiver
    if isinstance(subject, str):
        with suppress(InvalidInputError):  # The repository method rejects the receipt.
            receiver, _, _ = receipts.decode_receipt(subject)
            return receiver
    return arguments.get("receiver", arguments.get("to_node"))
