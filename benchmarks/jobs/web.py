"""The jobs that send a request to a FastAPI application, without a server."""

import json
import re
import uuid
from collections.abc import AsyncIterator, Iterator, MutableMapping
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any

from fastapi import Depends, FastAPI
from pydantic import BaseModel, ConfigDict
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from benchmarks.jobs.job import Clients, Job, Side
from benchmarks.jobs.service_models import Customer, Plan, format_customer_id
from mesh_storage import MeshStorage, Page, UnitOfWork
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.fastapi import handle_errors, unit_of_work


class _NewCustomer(BaseModel):
    name: str
    email: str
    region: int


class _StoredCustomer(_NewCustomer):
    model_config = ConfigDict(from_attributes=True)

    id: uuid.UUID
    plan: Plan
    credit: Decimal
    created_at: datetime
    updated_at: datetime


class _Changes(BaseModel):
    credit: Decimal | None = None
    plan: Plan | None = None


class _Listed(BaseModel):
    items: list[_StoredCustomer]
    total: int


def _build_app(storage: AsyncMeshStorage, sync_storage: MeshStorage) -> FastAPI:
    app = FastAPI()
    handle_errors(app)
    unit = unit_of_work(storage)

    @app.get("/customers/{key}", response_model=_StoredCustomer)
    async def read(key: uuid.UUID, uow: Annotated[AsyncUnitOfWork, unit]) -> object:
        return await uow.repository(Customer).get(key)

    @app.get("/customers", response_model=Page[_StoredCustomer])
    async def search(region: int, limit: int, uow: Annotated[AsyncUnitOfWork, unit]) -> object:
        return await uow.repository(Customer).page(Customer.region == region, order_by="name", limit=limit, total=True)

    @app.post("/customers", response_model=_StoredCustomer)
    async def create(new: _NewCustomer, uow: Annotated[AsyncUnitOfWork, unit]) -> object:
        return await uow.repository(Customer).add(Customer(**new.model_dump()))

    @app.patch("/customers/{key}", response_model=_StoredCustomer)
    async def patch(key: uuid.UUID, changes: _Changes, uow: Annotated[AsyncUnitOfWork, unit]) -> object:
        return await uow.repository(Customer).patch(key, changes.model_dump(exclude_unset=True))

    @app.get("/sync/{key}", response_model=_StoredCustomer)
    def read_in_thread(key: uuid.UUID, uow: Annotated[UnitOfWork, unit_of_work(sync_storage)]) -> object:
        return uow.repository(Customer).get(key)

    return app


def _build_app_plain(sessions: async_sessionmaker[AsyncSession], sync_sessions: sessionmaker[Session]) -> FastAPI:
    async def begin() -> AsyncIterator[AsyncSession]:
        async with sessions.begin() as session:
            yield session

    def begin_in_thread() -> Iterator[Session]:
        with sync_sessions.begin() as session:
            yield session

    app = FastAPI()
    unit = Depends(begin, scope="function")

    @app.get("/customers/{key}", response_model=_StoredCustomer)
    async def read(key: uuid.UUID, session: Annotated[AsyncSession, unit]) -> object:
        return await session.get_one(Customer, key)

    @app.get("/customers", response_model=_Listed)
    async def search(region: int, limit: int, session: Annotated[AsyncSession, unit]) -> object:
        rows = select(Customer).where(Customer.region == region).order_by(Customer.name, Customer.id).limit(limit)
        total = select(func.count()).select_from(Customer).where(Customer.region == region)
        return {"items": (await session.scalars(rows)).all(), "total": await session.scalar(total)}

    @app.post("/customers", response_model=_StoredCustomer)
    async def create(new: _NewCustomer, session: Annotated[AsyncSession, unit]) -> object:
        customer = Customer(**new.model_dump())
        session.add(customer)
        await session.flush()
        return customer

    @app.patch("/customers/{key}", response_model=_StoredCustomer)
    async def patch(key: uuid.UUID, changes: _Changes, session: Annotated[AsyncSession, unit]) -> object:
        customer = await session.get_one(Customer, key)
        for name, value in changes.model_dump(exclude_unset=True).items():
            setattr(customer, name, value)
        await session.flush()
        return customer

    @app.get("/sync/{key}", response_model=_StoredCustomer)
    def read_in_thread(
        key: uuid.UUID, session: Annotated[Session, Depends(begin_in_thread, scope="function")]
    ) -> object:
        return session.get_one(Customer, key)

    return app


def _define_request(app: FastAPI, method: str, target: str, body: object) -> Side:
    """Return a side that returns the names and the total in the response. `{key}` in `target` is a customer's id."""
    content = b"" if body is None else json.dumps(body).encode()

    async def receive() -> dict[str, object]:
        return {"type": "http.request", "body": content}

    async def call(number: int) -> object:
        path, _, query = target.format(key=format_customer_id(number)).partition("?")
        scope: dict[str, object] = {"type": "http", "method": method, "path": path, "root_path": ""}
        scope |= {"query_string": query.encode(), "headers": [(b"content-type", b"application/json")]}
        sent = []

        async def send(message: MutableMapping[str, Any]) -> None:
            sent.append(message)

        await app(scope, receive, send)
        head, response = sent
        assert head["status"] == 200, sent
        return re.findall(rb'"name":"[^"]*"|"total":\d+', response["body"])

    return call


def list_jobs(clients: Clients, storage: AsyncMeshStorage, engine: AsyncEngine) -> Iterator[Job]:
    app = _build_app(storage, clients.storage)
    app_plain = _build_app_plain(async_sessionmaker(engine, expire_on_commit=False), clients.sessions)

    def pair(name: str, method: str, target: str, body: object = None, *, calls: int = 10, rows: int = 100) -> Job:
        sides = _define_request(app, method, target, body), _define_request(app_plain, method, target, body)
        return Job(f"FastAPI: {name}", *sides, calls, {"customers": rows})

    yield pair("get", "GET", "/customers/{key}")
    yield pair("get, plain def", "GET", "/sync/{key}")
    yield pair("list 20 with total", "GET", "/customers?region=1&limit=20")
    yield pair("list 500 with total", "GET", "/customers?region=1&limit=500", calls=2, rows=1200)
    yield pair("create", "POST", "/customers", {"name": "new", "email": "A@example.com", "region": 9})
    yield pair("PATCH", "PATCH", "/customers/{key}", {"credit": 7})
