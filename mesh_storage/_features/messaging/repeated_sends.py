"""Warn about a `send` that queues nothing, although it is not a retry.

An acknowledged delivery leaves no record, so only the sender can tell a retry from a send to new receivers.
"""

import logging
from collections import deque
from collections.abc import Iterable
from datetime import datetime

from mesh_storage._util.call_sites import find_call_site, is_first_report
from mesh_storage.models.runtime import CLAIMED_ROW, LAST_SEND, Message

logger = logging.getLogger("mesh_storage")

_recent_sends = deque[tuple[str, datetime, list[str]]](maxlen=16)
"""The latest sends of this process, newest first, for loops that build an equal message for each receiver."""


def record_send(message: Message, message_id: str, created_at: datetime, receivers: list[str]) -> None:
    """Remember a message's receivers. `created_at` distinguishes it from other messages that have had its id."""
    send = (message_id, created_at, receivers)
    setattr(message, LAST_SEND, send)
    _recent_sends.appendleft(send)


def warn_of_new_receivers(message: Message, receivers: list[str]) -> None:
    """Report receivers that are known to be missing from the send that queued the message."""
    sends = filter(None, [*_recent_sends.copy(), getattr(message, LAST_SEND, None)])
    identity = (message.id, message.created_at)
    reached = next((send[2] for send in sends if send[:2] == identity), receivers)
    if set(receivers).difference(reached) and is_first_report("not_forwarded", site := find_call_site()):
        logger.warning(
            "the call at %s sends a message again to other receivers, which queues nothing, because each id is queued "
            "only once. Pass all receivers at once, as in send(message, receivers=[...]), or use a new id for each",
            site,
            extra={"event": "not_forwarded", "called_at": site},
        )


def warn_if_forwarded(messages: Iterable[Message]) -> None:
    """Report a claimed message among those that were not queued, because they had been queued before."""
    is_claimed = any(getattr(message, CLAIMED_ROW, (None,))[0] == message.id for message in messages)
    if is_claimed and is_first_report("not_forwarded", site := find_call_site()):
        logger.warning(
            "the call at %s sends a claimed message again, which queues nothing, because each id is queued only once. "
            "To forward the message, send a copy with a new id for each hop",
            site,
            extra={"event": "not_forwarded", "called_at": site},
        )
