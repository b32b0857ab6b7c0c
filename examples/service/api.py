"""The HTTP API for joining nodes, reporting their state, configuring links and settings, and exchanging messages."""

import time
from decimal import Decimal
from typing import Annotated, Any

from fastapi import APIRouter, Body, Depends, HTTPException, Query, Request, Response, status
from pydantic import BaseModel, Field

from mesh_storage import JSON, Mesh, Message, Node, Route, asgi
from mesh_storage.aio import AsyncUnitOfWork
from mesh_storage.fastapi import unit_of_work
from service import arrivals
from service.background import PREFIX
from service.database import routing_table, storage
from service.overview import overview
from service.routing import DOWN, LONGEST_LATENCY_MS, UP, follow, table_key

router = APIRouter()

_PAGE_SIZE = 8
"""The page size for listings, chosen so that all lists fit on the status page."""


Unit = Annotated[AsyncUnitOfWork, unit_of_work(storage)]


async def known_node_id(node_id: str) -> str:
    """Return the node id from the request's path. An unknown id gives a 404 response."""
    return (await storage.nodes.get(node_id)).id


NodeId = Annotated[str, Depends(known_node_id)]


class NewMesh(BaseModel):
    name: str
    join_key: str


class Joining(BaseModel):
    mesh: str
    join_key: str
    name: str
    ip_address: str


class Link(BaseModel):
    source: str
    target: str
    latency_ms: Decimal = Field(ge=0, le=LONGEST_LATENCY_MS)
    up: bool = True


class NewMessage(BaseModel):
    id: str
    from_node: str
    to_node: str
    text: str


@router.post("/meshes", status_code=status.HTTP_201_CREATED)
async def create_mesh(new: NewMesh, uow: Unit) -> str:
    """Create a mesh that nodes can join with the given key, and return its id."""
    mesh = await uow.meshes.add(Mesh(name=new.name, allow_join=True))
    await uow.meshes.set_join_key(mesh.id, new.join_key)
    return mesh.id


@router.post("/nodes", status_code=status.HTTP_201_CREATED)
async def join(joining: Joining) -> str:
    """Add a node to a mesh and return its id. A node that rejoins under the same name keeps its id."""
    mesh = await storage.meshes.get_by_name(joining.mesh)
    if not await storage.meshes.admits(mesh.id, joining.join_key):
        raise HTTPException(status.HTTP_403_FORBIDDEN, "the mesh does not admit this node")
    # `put` matches by mesh and name, so a node with the same name in another mesh is not affected.
    return (await storage.nodes.put(Node(mesh_id=mesh.id, name=joining.name, ip_address=joining.ip_address))).id


@router.get("/nodes")
async def find_nodes(name: str = "", after: str | None = None) -> dict[str, Any]:
    """Return one page of the nodes whose name contains `name`, and the cursor for the next page."""
    page = await storage.nodes.page(name_contains=name or None, order_by="name", after=after, limit=_PAGE_SIZE)
    found = [
        {"id": node.id, "mesh_id": node.mesh_id, "name": node.name, "ip_address": node.ip_address} for node in page
    ]
    return {"nodes": found, "next": page.next}


@router.put("/nodes/{node_id}/state", status_code=status.HTTP_204_NO_CONTENT)
async def report_state(node_id: NodeId, state: dict[str, Any]) -> None:
    """Store a node's heartbeat. Durability is relaxed, because the next heartbeat replaces one lost in a crash."""
    await storage.with_options(durability="relaxed").node_states.put(node_id, state)


@router.put("/nodes/{node_id}/commands/{command_id}", status_code=status.HTTP_202_ACCEPTED)
async def send_command(node_id: NodeId, command_id: str, text: Annotated[str, Body()]) -> None:
    """Queue a command, which the node fetches by long polling."""
    await storage.messages.send(Message(id=command_id, from_node="service", to_node=node_id, content=text.encode()))


@router.post("/nodes/{node_id}/commands/claim")
async def claim_commands(
    node_id: NodeId, request: Request, response: Response, wait: Annotated[int, Query(le=30)] = 30
) -> dict[str, dict[str, str]]:
    """Wait up to `wait` seconds for a command, and return it by receipt.

    A command is delivered again unless it is acknowledged, so the node needs its id to recognize a repetition.
    """
    started = time.monotonic()
    deliveries = await asgi.long_poll(storage, request.receive, node_id, wait=wait)
    if not deliveries and time.monotonic() - started < wait - 1:
        # The shutdown has ended the poll. uvicorn overlooks a connection that it accepts just as its shutdown begins.
        response.headers["Connection"] = "close"
    return {
        delivery.receipt: {"id": delivery.message.id, "command": delivery.message.content.decode(errors="replace")}
        for delivery in deliveries
    }


@router.delete("/nodes/{node_id}/receipts/{receipt}", status_code=status.HTTP_204_NO_CONTENT)
async def acknowledge_command(node_id: NodeId, receipt: str) -> None:
    """Acknowledge a command. The empty result makes it safe to repeat the request."""
    await storage.messages.ack(receipt, receiver=node_id, result=b"")


@router.put("/links", status_code=status.HTTP_204_NO_CONTENT)
async def set_link(link: Link, uow: Unit) -> None:
    """Configure the link between two nodes, or mark it as down. The leader then recomputes the best routes."""
    state = UP if link.up else DOWN
    existing = await uow.routes.between(link.source, link.target)
    for route in existing:
        route.status = state
        route.latency_ms = link.latency_ms
    if not existing:
        await uow.routes.add(
            Route(
                source_node_id=link.source,
                target_node_id=link.target,
                bidirectional=True,
                latency_ms=link.latency_ms,
                status=state,
            )
        )


@router.get("/paths/{source}/{target}")
async def path(source: str, target: str) -> list[str]:
    """Return the nodes along the best route between two nodes."""
    found = follow(routing_table.snapshot(), source, target)
    if not found:
        raise HTTPException(status.HTTP_404_NOT_FOUND, "no route leads there")
    return found


@router.post("/messages", status_code=status.HTTP_202_ACCEPTED)
async def send(new: NewMessage) -> None:
    """Queue a message for its receiver. The message arrives once, even if the client sends it repeatedly."""
    message = Message(id=new.id, from_node=new.from_node, to_node=new.to_node, content=new.text.encode())
    # Messages with the same key arrive in the order they were sent.
    await storage.messages.send(message, key=table_key(new.from_node, new.to_node), receivers=[arrivals.QUEUE])


@router.get("/messages")
async def history(after: str | None = None) -> dict[str, Any]:
    """Return one page of messages, newest first, and the cursor for the next page."""
    page = await storage.messages.page(newest_first=True, after=after, limit=_PAGE_SIZE)
    sent = [
        {
            "id": message.id,
            "from": message.from_node,
            "to": message.to_node,
            "text": message.content.decode(errors="replace"),
            "sent_at": message.timestamp,
        }
        for message in page.items
    ]
    return {"messages": sent, "next": page.next}


@router.get("/messages/dead")
async def dead(after: str | None = None) -> dict[str, Any]:
    """Return up to 100 dead-lettered messages, and the cursor for the next page."""
    page = await storage.messages.dead(arrivals.QUEUE, after=after)
    return {"dead": [arrivals.dead_as_json(delivery) for delivery in page.items], "next": page.next}


@router.post("/messages/redrive")
async def redrive(ids: Annotated[list[str] | None, Body()] = None) -> int:
    """Redrive the given dead-lettered messages, or all of them, and return the number redriven."""
    return await storage.messages.redrive(arrivals.QUEUE, ids)


@router.put("/config/{name}", status_code=status.HTTP_204_NO_CONTENT)
async def set_config(name: str, value: Annotated[JSON, Body()]) -> None:
    """Change a setting in all running processes."""
    await storage.runtime_config.put(f"{PREFIX}{name}", value)


@router.get("/overview")
async def get_overview(response: Response) -> dict[str, Any]:
    """Return the data for the status page."""
    response.headers["Cache-Control"] = "no-store"
    return await overview(storage, routing_table)
