"""Collect the data for the status page. Everything except the best routes is read from one snapshot."""

from typing import Any

from mesh_storage import Node
from mesh_storage.aio import AsyncMeshStorage, AsyncMirror, AsyncUnitOfWork
from service import arrivals
from service.alerts import Alerts
from service.arrivals import Arrival
from service.background import LEASE
from service.routing import UP

_MAX_NODES = 200
"""The maximum number of nodes to show, because more would not be legible on the page."""
_LAST_MESSAGES = 5


async def overview(storage: AsyncMeshStorage, table: AsyncMirror) -> dict[str, Any]:
    """Return the nodes with their state, the links, the best routes, the leader, the alerts and the messages."""
    async with storage.begin(read_only=True, isolation="repeatable read") as uow:
        nodes = await uow.nodes.page(load=[Node.state], limit=_MAX_NODES)
        leader = await uow.state.find(LEASE)
        alerts = await uow.repository(Alerts).list_open()
        return {
            "nodes": [
                {
                    "id": node.id,
                    "mesh_id": node.mesh_id,
                    "name": node.name,
                    "status": "new" if node.state is None else "silent" if node.state.lost_at else "up",
                    "state": node.state and node.state.state,
                }
                for node in nodes.items
            ],
            "links": [
                {
                    "source": route.source_node_id,
                    "target": route.target_node_id,
                    "latency_ms": float(route.latency_ms or 0),
                    "up": route.status == UP,
                }
                async for route in uow.routes.stream()
            ],
            "routes": {key: entry.route for key, entry in table.items()},
            "leader": leader and leader.value.decode(),
            "alerts": [{"node": alert.node_id, "since": alert.started_at.isoformat()} for alert in alerts],
            "messages": await uow.messages.count(),
            **await _delivery(uow),
        }


async def _delivery(uow: AsyncUnitOfWork) -> dict[str, Any]:
    backlog = await uow.messages.backlog(arrivals.QUEUE)
    dead = await uow.messages.dead(arrivals.QUEUE, limit=_LAST_MESSAGES)
    arrived = uow.repository(Arrival)
    last = await arrived.page(order_by=Arrival.id.desc(), load=[Arrival.message], limit=_LAST_MESSAGES)
    return {
        "backlog": {
            "due": backlog.due,
            "leased": backlog.leased,
            "delayed": backlog.delayed,
            "waiting": backlog.waiting,
            "dead": backlog.dead,
            "oldest_due_s": backlog.oldest_due and backlog.oldest_due.total_seconds(),
        },
        "dead": [arrivals.dead_as_json(delivery) for delivery in dead.items],
        "arrived": await arrived.count(),
        "arrivals": [
            {
                "id": arrival.message.id,
                "from": arrival.message.from_node,
                "to": arrival.message.to_node,
                "hops": arrival.hops,
                "latency_ms": arrival.latency_ms,
            }
            for arrival in last.items
        ],
    }
