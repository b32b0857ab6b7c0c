"""Serve the routes of service.py with a token for each node and a key for operators.

`POST /devices?name=gw-1&ip_address=10.0.0.1` returns a device's token, and the id that replaces its name in every URL.
It also revokes the previous token. A poll that is already waiting can still receive one command, which it cannot
acknowledge.
"""

import hashlib
import os
import secrets
from contextlib import asynccontextmanager

import service
from fastapi import Depends, FastAPI, HTTPException, Request
from service import devices, operators, storage
from sqlalchemy import ForeignKey, text
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import Node
from mesh_storage.fastapi import handle_errors, lifespan
from mesh_storage.models import Base


class NodeToken(Base):
    __tablename__ = "node_tokens"

    node_id: Mapped[str] = mapped_column(ForeignKey("nodes.node_id", ondelete="CASCADE"), primary_key=True)
    digest: Mapped[bytes] = mapped_column(unique=True)


tokens = storage.repository(NodeToken)
operator_key = os.environ["OPERATOR_KEY"]
tasks = [service.monitor_nodes]


def hash_token(token):
    return hashlib.sha256(token.encode()).digest()


def read_digest(request):
    if token := request.headers.get("authorization", "").removeprefix("Bearer "):
        return hash_token(token)
    raise HTTPException(401)


async def check_token(device, digest):
    token = await tokens.find(NodeToken.digest == digest)
    return token is not None and token.node_id == device


async def authenticate_device(device: str, request: Request):
    if not await request.app.state.check_token(device, read_digest(request)):
        raise HTTPException(401)


async def authenticate_operator(request: Request):
    if not secrets.compare_digest(read_digest(request), hash_token(operator_key)):
        raise HTTPException(401)


@asynccontextmanager
async def start(app):
    async with storage.begin() as uow:  # in production, create the table in a migration
        await uow.session.execute(text("SELECT pg_advisory_xact_lock(1)"))  # other processes may be starting too
        await (await uow.session.connection()).run_sync(NodeToken.__table__.create, checkfirst=True)
    async with lifespan(storage, *tasks)(app):
        yield


app = FastAPI(lifespan=start)
handle_errors(app)
app.state.check_token = check_token
app.add_middleware(service.report_cancellation)
app.include_router(devices, dependencies=[Depends(authenticate_device)])
app.include_router(operators, dependencies=[Depends(authenticate_operator)])


@app.post("/devices", dependencies=[Depends(authenticate_operator)])
async def enroll(name: str, ip_address: str):
    token = secrets.token_urlsafe(32)
    async with storage.begin() as uow:
        node = await uow.nodes.put(Node(name=name, ip_address=ip_address))
        await uow.repository(NodeToken).put(NodeToken(node_id=node.id, digest=hash_token(token)))
    return {"device": node.id, "token": token}
