"""An application table in the same database that records when nodes stopped and resumed sending heartbeats."""

from datetime import datetime

from sqlalchemy import ForeignKey, Index, func, select, text
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import NodeState
from mesh_storage.aio import AsyncModelRepository, AsyncUnitOfWork
from mesh_storage.models import Base


class Alert(Base):
    """An alert for a node that has missed its heartbeats. The alert ends when the node reports again."""

    __tablename__ = "service_alerts"
    # Each node can have at most one open alert.
    __table_args__ = (Index(None, "node_id", unique=True, postgresql_where=text("ended_at IS NULL")),)

    id: Mapped[int] = mapped_column(primary_key=True)
    node_id: Mapped[str] = mapped_column(ForeignKey("nodes.node_id", ondelete="CASCADE"))
    started_at: Mapped[datetime] = mapped_column(server_default=func.now())
    ended_at: Mapped[datetime | None]


class Alerts(AsyncModelRepository[Alert]):
    async def list_open(self) -> list[Alert]:
        return await self.list(Alert.ended_at.is_(None))

    async def end_resolved(self) -> None:
        """End the alerts of nodes that have resumed sending heartbeats."""
        back = select(NodeState.node_id).where(NodeState.lost_at.is_(None))
        await self.update_many(Alert.ended_at.is_(None), Alert.node_id.in_(back), values={"ended_at": func.now()})


async def update_alerts(uow: AsyncUnitOfWork, silent_after_s: float) -> None:
    alerts = uow.repository(Alerts)
    await alerts.end_resolved()
    while lost := await uow.node_states.mark_lost(silent_after_s):
        await alerts.add_many(Alert(node_id=state.node_id) for state in lost)
