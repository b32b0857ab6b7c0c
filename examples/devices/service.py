"""Pass commands to devices over HTTP long polls, and record their heartbeats. See docs/long-polling.md.

This service accepts any client, so expose it only through secured.py.

The first lease is short because a device that loses power leaves its poll open, and that poll can still take a command.
From the third attempt, the service doubles the lease, up to 60 s, so that a slow device also succeeds.

uvicorn leaves a connection open if it accepted it just as the shutdown began, so that device would poll nonstop.
`Connection: close` makes it reconnect to another process. A request that is still running at the shutdown's time limit
is cancelled, and `report_cancellation` answers it with status 503 instead of 500.
"""

import asyncio
import gc
import random
import time

from fastapi import APIRouter, FastAPI, HTTPException, Request, Response

from mesh_storage import Message, asgi
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.fastapi import handle_errors, lifespan

WAIT_RANGE_S = 20, 30  # polls that begin together, as after a restart, then end at different times

gc.set_threshold(50_000)  # each full garbage collection visits every waiting poll, so make them rare

storage = AsyncMeshStorage.open(lazy=True)
devices = APIRouter(prefix="/devices/{device}")
operators = APIRouter()


async def find_lost_nodes(uow):
    while lost := await uow.node_states.mark_lost(older_than=90):
        print(len(lost), "nodes are lost")


async def monitor_nodes():
    await storage.every("lost-nodes", 10, find_lost_nodes, grace=90)


def report_cancellation(app):
    async def call(scope, receive, send):
        try:
            await app(scope, receive, send)
        except asyncio.CancelledError:  # the shutdown has reached its time limit
            if scope["type"] != "http":
                raise
            await Response("shutting down", 503, {"Retry-After": "1", "Connection": "close"})(scope, receive, send)

    return call


async def read_text(request):
    body = await request.body()
    try:
        body.decode()  # commands and results are returned as JSON strings
    except UnicodeDecodeError:
        raise HTTPException(422, "the body must be UTF-8")
    return body


@operators.post("/devices/{device}/commands")
async def send_command(device: str, request: Request, command_id: str = ""):
    command = Message(from_node="api", to_node=device, content=await read_text(request))
    command.id = command_id or command.id  # a sender that chooses the id can retry safely
    await storage.messages.send(command, expires=3600)
    return Response(command.id)


# Without a return type, FastAPI drops keys that start with "_sa", and a receiver or receipt may start with it.
@operators.get("/commands/{command_id}")
async def read_results(command_id: str) -> dict:
    outcomes = storage.messages.stream_results(command_id)
    return {outcome.receiver: [outcome.state, outcome.result] async for outcome in outcomes}


@devices.post("/commands/claim")
async def claim_commands(device: str, request: Request, response: Response) -> dict:
    wait = random.uniform(*WAIT_RANGE_S)
    started = time.monotonic()
    # The device may have abandoned this poll, so the lease is short until the device confirms the command.
    deliveries = await asgi.long_poll(storage, request.receive, device, wait=wait, lease=3)
    if not deliveries and time.monotonic() - started < wait - 1:  # the shutdown has ended the poll
        response.headers["Connection"] = "close"
    if deliveries and deliveries[0].attempts > 2:  # the device or the service may be too slow for that
        await storage.messages.extend(deliveries, min(60, 3 * 2 ** (deliveries[0].attempts - 2)))
    return {
        delivery.receipt: {"id": delivery.message.id, "command": delivery.message.content.decode()}
        for delivery in deliveries
    }


@devices.post("/leases/{receipt}")
async def extend_lease(device: str, receipt: str):
    await storage.messages.extend(receipt, 60, receiver=device)


@devices.post("/results/{receipt}")
async def acknowledge(device: str, receipt: str, request: Request):
    await storage.messages.ack(receipt, receiver=device, result=await read_text(request))


@devices.post("/state")
async def report_state(device: str, state: dict):
    await storage.node_states.merge(device, state)


app = FastAPI(lifespan=lifespan(storage, monitor_nodes))
handle_errors(app)
app.add_middleware(report_cancellation)
app.include_router(devices)
app.include_router(operators)
