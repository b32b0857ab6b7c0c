"""The `Delivery` and `Backlog` types, the receipts that identify a delivery, and the validation of queue arguments.

A device can pass a receipt to any process. A receipt is not a secret and does not authenticate its holder.
"""

import base64
import struct
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Literal
from zlib import crc32

from mesh_storage._mapping import validation
from mesh_storage._util import json_bytes
from mesh_storage._util.arguments import CENTURY_S, YEAR_S, check_duration, check_seconds
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Message
from mesh_storage.models.base import NAME_LENGTH
from mesh_storage.models.runtime import CLAIMED_ROW

LEASE = timedelta(seconds=30)
"""The default lease duration."""
MAX_ATTEMPTS = 1_000_000
_MAX_RECEIVERS = 10_000
State = Literal["due", "delayed", "leased", "waiting", "dead"]
"""The state of an unacknowledged delivery. A `delayed` one may await a retry, and a `waiting` one is blocked by its
key.
"""
_REASON_LENGTH = 10_000

_MAX_LENGTH = 2_000
"""The maximum receipt length in characters, which is enough for the longest receiver name and message id."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """The delivery of a message to one receiver, as of the time it was claimed or listed."""

    message: Message
    """The message being delivered."""
    receiver: str
    """The name of the receiver."""
    attempts: int
    """The number of claims, including the current one."""
    token: int
    """The fencing token, which grows with each claim of the delivery."""
    leased_until: datetime | None
    """The time at which the lease expires, or None."""
    key: str | None = None
    """The ordering key, or None."""
    reason: str | None = None
    """The reason why the delivery was dead-lettered."""
    dead_at: datetime | None = None
    """The server time at which the delivery was dead-lettered."""
    state: State = field(default="leased", compare=False)
    """The state when the delivery was claimed or listed: `due`, `delayed`, `leased`, `waiting` (for an earlier delivery
    with the same key) or `dead`."""

    @property
    def receipt(self) -> str:
        """A URL-safe string that any process can use to settle this delivery. A receipt is not a secret."""
        return encode_receipt(self.receiver, get_message_id(self), self.token)


type Claims = Iterable[Delivery | str] | Delivery | str
"""Claimed deliveries or their receipts."""


@dataclass(frozen=True, slots=True)
class Backlog:
    """Counts of unacknowledged deliveries, for one receiver or for all receivers."""

    due: int
    """The number of deliveries that can be claimed now."""
    leased: int
    """The number of claimed deliveries with a current lease."""
    delayed: int
    """The number of deliveries that await their delay or a retry."""
    waiting: int
    """The number of deliveries that are waiting for an earlier delivery with the same ordering key."""
    dead: int
    """The number of dead-lettered deliveries."""
    oldest_due: timedelta | None
    """How long the oldest due delivery has been due, or None."""
    held: tuple[str, ...]
    """Up to 1,000 ordering keys that are blocked because their first delivery failed, in send order."""


def get_message_id(delivery: Delivery) -> str:
    """Return the id under which a delivery is stored, even if the caller has renamed its message to forward it."""
    row: Any = getattr(delivery.message, CLAIMED_ROW, None)
    is_claimed = row.__class__ is tuple  # A mock has every attribute.
    return row[0] if is_claimed else delivery.message.id


def by_receiver(deliveries: Claims) -> dict[str, list[Delivery]]:
    """Group deliveries or receipts by receiver, remove duplicates, and sort them in row lock order."""
    groups: dict[str, dict[tuple[str, int], Delivery]] = {}
    for claim in [deliveries] if isinstance(deliveries, (Delivery, str)) else validation.many("deliveries", deliveries):
        delivery = _parse_receipt(claim) if isinstance(claim, str) else claim
        if not isinstance(delivery, Delivery):
            raise InvalidInputError(
                f"a Delivery or a receipt is required, not {type(delivery).__name__}", field="deliveries"
            )
        groups.setdefault(delivery.receiver, {})[get_message_id(delivery), delivery.token] = delivery
    return {receiver: [group[key] for key in sorted(group)] for receiver, group in sorted(groups.items())}


def _parse_receipt(receipt: str) -> Delivery:
    """Build a `Delivery` from a receipt. Its message has only an id, and an empty `to_node`."""
    receiver, message_id, token = decode_receipt(receipt)
    return Delivery(Message(id=message_id, from_node="", to_node="", content=b""), receiver, 0, token, None)


def check_receiver(field: str, receiver: object) -> str:
    return validation.text(field, receiver, NAME_LENGTH)


def distinct_names(field: str, receivers: Iterable[str], limit: int | None = None) -> list[str]:
    """Validate up to `limit` different receiver names, and return them sorted, without duplicates."""
    names: set[str] = set()
    for name in validation.bounded(field, receivers):
        if not isinstance(name, str):
            raise InvalidInputError(
                f"each item of {field} must be a str, such as a node's id, not {type(name).__name__}", field=field
            )
        names.add(check_receiver(field, name))
        if limit is not None and len(names) > limit:
            raise InvalidInputError(f"{field} has at least {len(names)} names; {limit} is the limit", field=field)
    return sorted(names)


class CheckedReceivers(list[str]):
    """Names that a consumer has validated once, and passes to each of its claims."""


def check_receivers(field: str, receivers: str | Iterable[str]) -> list[str]:
    """Validate one receiver name or several, and return the names as a list."""
    if isinstance(receivers, CheckedReceivers):
        return [*receivers]
    if isinstance(receivers, str):
        return [check_receiver(field, receivers)]
    return distinct_names(field, receivers, _MAX_RECEIVERS)


def check_reason(reason: object) -> str:
    return validation.text("reason", reason, _REASON_LENGTH)


def check_result(result: object, json: object) -> bytes | None:
    """Validate the arguments `result` and `json`, and return the bytes to store, or None if both are omitted."""
    if json is json_bytes.UNSET:
        return None if result is None else validation.content("result", result)
    if result is not None:
        raise InvalidInputError("pass either result or json, but not both", field="json")
    return validation.content("json", json_bytes.encode(json))


def check_lease(lease: object) -> timedelta:
    return check_duration("lease", lease, CENTURY_S)


def check_wait(wait: object) -> float:
    """Validate the `wait` of a claim, and return it in seconds."""
    return 0.0 if wait is None else check_seconds("wait", wait, YEAR_S, shortest=0)


def check_delay(delay: object) -> timedelta:
    return timedelta(0) if delay is None else check_duration("delay", delay, CENTURY_S, shortest=0)


def check_times(delay: object, expires: object) -> dict[str, timedelta | None]:
    """Validate `delay` and `expires`, and return them as statement parameters. The delay is capped at `expires`."""
    if expires is None:
        return {"delay": check_delay(delay), "expires": None}
    lifetime = check_duration("expires", expires, CENTURY_S)
    return {"delay": min(check_delay(delay), lifetime), "expires": lifetime}


def encode_receipt(receiver: str, message_id: str, token: int) -> str:
    """Return the receipt for a claim. A checksum prevents a truncated receipt from matching another message."""
    claim = struct.pack("!q", token) + f"{receiver}\0{message_id}".encode()
    return base64.urlsafe_b64encode(struct.pack("!I", crc32(claim)) + claim).rstrip(b"=").decode()


def decode_receipt(receipt: str) -> tuple[str, str, int]:
    """Return the receiver, message id and lease token that a receipt encodes."""
    # `urlsafe_b64decode` warns if a damaged receipt contains "+" or "/".
    standard = receipt[:_MAX_LENGTH].replace("-", "+").replace("_", "/")
    with suppress(ValueError, struct.error):
        decoded = base64.b64decode(f"{standard}==")
        (token,) = struct.unpack_from("!q", decoded, 4)
        receiver, message_id = decoded[12:].decode().split("\0")
        if receiver and message_id and encode_receipt(receiver, message_id, token) == receipt:
            return receiver, message_id, token
    raise InvalidInputError(
        "the string is not a delivery receipt, or the receipt was truncated or modified", field="deliveries"
    )
