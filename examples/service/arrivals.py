"""Message delivery: the queue, its handler, and an application table that records the delivered messages."""

from datetime import datetime
from typing import Any

from sqlalchemy import ForeignKey, func
from sqlalchemy.orm import Mapped, mapped_column, relationship

from mesh_storage import Delivery, Message
from mesh_storage.aio import AsyncUnitOfWork
from mesh_storage.models import Base
from service.routing import table_key

QUEUE = "service.messages"
"""The name of the queue that all processes of the service consume together."""


class Arrival(Base):
    """A record that a message reached its node, using the best route at the time of delivery."""

    __tablename__ = "service_arrivals"

    id: Mapped[int] = mapped_column(primary_key=True)
    # No unique constraint is needed, because the queue guarantees that a message arrives only once.
    message_id: Mapped[str] = mapped_column(ForeignKey("mesh_messages.id", ondelete="CASCADE"), index=True)
    hops: Mapped[int]
    latency_ms: Mapped[float]
    arrived_at: Mapped[datetime] = mapped_column(server_default=func.now())
    message: Mapped[Message] = relationship()


class NoRouteError(Exception):
    """There is currently no route from a message's sender to its receiver."""


async def carry(uow: AsyncUnitOfWork, delivery: Delivery) -> None:
    """Record a message's arrival in the same unit of work that acknowledges its delivery."""
    message = delivery.message
    found = await uow.routing_table.find(table_key(message.from_node, message.to_node))
    if found is None:
        raise NoRouteError("no route leads there")
    route: Any = found.route
    await uow.repository(Arrival).add(
        Arrival(message_id=message.id, hops=route["hops"], latency_ms=route["latency_ms"])
    )


def dead_as_json(delivery: Delivery) -> dict[str, Any]:
    """Return the details that an operator needs about a dead-lettered message."""
    return {
        "id": delivery.message.id,
        "from": delivery.message.from_node,
        "to": delivery.message.to_node,
        "attempts": delivery.attempts,
        "reason": delivery.reason,
        "since": delivery.dead_at and delivery.dead_at.isoformat(),
    }
