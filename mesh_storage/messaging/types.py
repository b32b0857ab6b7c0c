"""Deliveries of messages: what a receiver gets, and the checks of what it may say about one."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Literal, TypeAlias

from mesh_storage.errors import InvalidInputError
from mesh_storage.messaging import receipts
from mesh_storage.models import Message
from mesh_storage.models.column_types import NAME_LENGTH
from mesh_storage.pickle_compat import pickled_in
from mesh_storage.tables import validation
from mesh_storage.util.durations import CENTURY_S, check_duration

LEASE = timedelta(seconds=30)
"""How long a lease lasts by default."""
MOST_ATTEMPTS = 1_000_000
_MOST_RECEIVERS = 10_000
State: TypeAlias = Literal["due", "delayed", "leased", "waiting", "dead"]
"""What an open delivery is: to be claimed now or later, claimed, behind another one of its key, or set aside."""
_REASON_LENGTH = 10_000


@pickled_in()
@dataclass(frozen=True, slots=True)
class Delivery:
    """A message on its way to one receiver, as it was when it was claimed or listed."""

    message: Message
    """What is delivered."""
    receiver: str
    """Whom it is for."""
    attempts: int
    """How often it was claimed, this time included."""
    token: int
    """Identifies the lease; larger for each later claim of this delivery."""
    leased_until: datetime | None
    """When the lease is over, by the database's clock; None if nobody holds one."""
    key: str | None = None
    """Those of one key are delivered one at a time, in the order of sending; None if the order does not matter."""
    reason: str | None = None
    """Why it was set aside as dead."""
    dead_at: datetime | None = None
    """When it was set aside, by the database's clock."""
    state: State = field(default="leased", compare=False)
    """What it was at that moment: `due`, `delayed`, `leased`, `waiting` behind another one of its key, or `dead`."""

    @property
    def receipt(self) -> str:
        """A URL-safe text that stands for this claim, which any process may settle it by; no secret."""
        return receipts.encode(self.receiver, self.message.id, self.token)


Claims: TypeAlias = Iterable[Delivery | str] | Delivery | str
"""Deliveries that were claimed, or their receipts; or a single one."""


@pickled_in()
@dataclass(frozen=True, slots=True)
class Backlog:
    """How many deliveries are open for one receiver, or for all."""

    due: int
    """Those that a claim would return now."""
    leased: int
    """Those that are claimed, with a lease that is not over."""
    delayed: int
    """Those that are due later: sent with a delay, or to be tried again."""
    waiting: int
    """Those behind another one of their key."""
    dead: int
    """Those that were set aside."""
    oldest_due: timedelta | None
    """For how long the first of them has been due; None if none is."""
    held: tuple[str, ...]
    """The keys whose first message failed, so that the others wait until it is tried again or, if it is dead, driven
    back or deleted: up to 1,000, in the order of sending."""


def by_receiver(deliveries: Claims) -> dict[str, list[Delivery]]:
    """Group deliveries, or a single one, by receiver: each once, in the order in which rows are locked."""
    groups: dict[str, dict[tuple[str, int], Delivery]] = {}
    for claim in [deliveries] if isinstance(deliveries, (Delivery, str)) else validation.many("deliveries", deliveries):
        each = _of_receipt(claim) if isinstance(claim, str) else claim
        if not isinstance(each, Delivery):
            raise InvalidInputError(
                f"a Delivery or a receipt is required, not {type(each).__name__}", field="deliveries"
            )
        groups.setdefault(each.receiver, {})[each.message.id, each.token] = each
    return {receiver: [group[key] for key in sorted(group)] for receiver, group in sorted(groups.items())}


def _of_receipt(receipt: str) -> Delivery:
    """Return a delivery whose message has nothing but its id, and so no `to_node`."""
    receiver, message_id, token = receipts.decode(receipt)
    return Delivery(Message(id=message_id, from_node="", to_node="", content=b""), receiver, 0, token, None)


def check_receiver(field: str, receiver: object) -> str:
    return validation.text(field, receiver, NAME_LENGTH)


def distinct_names(field: str, receivers: Iterable[str]) -> list[str]:
    """Check the names of receivers, and return each once, in an order that is always the same."""
    return sorted({check_receiver(field, each) for each in validation.many(field, receivers)})


def check_receivers(field: str, receivers: str | Iterable[str]) -> list[str]:
    """Check whom a claim is for: a name, or several."""
    names = [check_receiver(field, receivers)] if isinstance(receivers, str) else distinct_names(field, receivers)
    if len(names) > _MOST_RECEIVERS:
        raise InvalidInputError(f"{field} has {len(names)} names; {_MOST_RECEIVERS} is the limit", field=field)
    return names


def check_reason(reason: object) -> str:
    return validation.text("reason", reason, _REASON_LENGTH)


def check_lease(lease: object) -> timedelta:
    return check_duration("lease", lease, CENTURY_S)


def check_delay(delay: object) -> timedelta:
    return timedelta(0) if delay is None else check_duration("delay", delay, CENTURY_S, shortest=0)


def check_times(delay: object, expires: object) -> dict[str, timedelta]:
    """Return the parameters that say when a message is due and, if it does, expires: it is due then at the latest."""
    if expires is None:
        return {"delay": check_delay(delay)}
    lasting = check_duration("expires", expires, CENTURY_S)
    return {"delay": min(check_delay(delay), lasting), "expires": lasting}
