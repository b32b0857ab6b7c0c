"""The service of docs/long-polling.md, with its waits, shutdown and command, and the periodic task of docs/tasks.md."""

import asyncio
import random
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from types import ModuleType
from typing import Any

from fastapi import APIRouter, Depends, FastAPI, HTTPException, Request, Response

from benchmarks.fleet import manual
from benchmarks.fleet.features import FeatureService, choose_options, enable_features
from benchmarks.fleet.library import LibraryService
from benchmarks.fleet.plan import ALERT_PREFIX, LEASE_S, LOST_AFTER_S, MAINTAIN_EVERY_S, MARK_LOST_EVERY_S, Plan
from mesh_storage import ClosedError, ConflictError, Message, StorageTimeoutError, UnavailableError
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.asgi import end_polls_on_signal, long_poll


def serve(url: str, plan: Plan, port: int) -> None:
    """Serve until SIGTERM."""
    example = manual.import_example("service")
    vars(example)["app"] = _create_app(url, plan, example)
    manual.run_uvicorn("service", plan, port)


async def run_periodic_tasks(
    storage: AsyncMeshStorage, service: LibraryService, plan: Plan, tenants: list[str]
) -> None:
    """Record an alert for each lost node, and run the maintenance, until cancelled."""
    # A run must outlast its grace period. The frequent renewals of a short period would distort a capacity.
    grace = min(LOST_AFTER_S, plan.seconds / 6) if plan.soak else None
    for_each: dict[str, Any] = {"tenants": tenants.copy} if "tenants" in plan.features else {}
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(storage.every("lost", MARK_LOST_EVERY_S, _alert, grace=grace, **for_each))
        tasks.create_task(storage.every("maintain", MAINTAIN_EVERY_S, lambda _: service.maintain()))


def _create_app(url: str, plan: Plan, example: ModuleType) -> FastAPI:
    telemetry = enable_features(plan)

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
        opening = AsyncMeshStorage.open(url, telemetry=telemetry, **choose_options(plan))
        async with opening as storage, asyncio.TaskGroup() as tasks:
            app.state.storage = storage
            app.state.service = service = FeatureService(storage, plan)
            periodic = tasks.create_task(run_periodic_tasks(storage, service, plan, service.tenants))
            with end_polls_on_signal(storage):
                yield
            periodic.cancel()

    app = FastAPI(lifespan=lifespan)
    app.add_middleware(example.report_cancellation)

    @app.exception_handler(ClosedError)
    @app.exception_handler(StorageTimeoutError)
    @app.exception_handler(UnavailableError)
    async def report_outage(_request: Request, _error: Exception) -> Response:
        return Response(status_code=503)

    async def authenticate(node: str, request: Request) -> None:
        if await app.state.service.admit(request.headers["authorization"].removeprefix("Bearer ")) != node:
            raise HTTPException(401)

    devices = APIRouter(prefix="/devices/{node}")

    @devices.post("/commands/claim")
    async def claim_commands(node: str, wait: float, request: Request, response: Response) -> dict[str, str]:
        wait = min(wait, random.uniform(*example.WAIT_RANGE_S))
        started = time.monotonic()
        deliveries = await long_poll(app.state.storage, request.receive, node, wait=wait, lease=LEASE_S)
        if not deliveries and time.monotonic() - started < wait - 1:
            response.headers["Connection"] = "close"
        return {delivery.receipt: delivery.message.content.hex() for delivery in deliveries}

    @devices.post("/results/{receipt}")
    async def acknowledge(node: str, receipt: str, request: Request) -> None:
        try:
            await app.state.storage.messages.ack(receipt, receiver=node, result=await request.body())
        except ConflictError:
            raise HTTPException(409) from None

    @devices.post("/state")
    async def report_state(node: str, state: dict[str, Any]) -> None:
        await app.state.storage.node_states.merge(node, state)

    app.include_router(devices, dependencies=[Depends(authenticate)])

    # The sender chooses the id, so that its retries cannot queue a second command.
    @app.post("/devices/{node}/commands/{command_id}")
    async def send_command(node: str, command_id: str, request: Request) -> None:
        app.state.service.enter_tenant(node)
        command = Message(id=command_id, from_node="api", to_node=node, content=await request.body())
        await app.state.storage.messages.send(command, expires=3600, key=plan.ordering_key)

    return app


async def _alert(uow: AsyncUnitOfWork) -> None:
    while lost := await uow.node_states.mark_lost(older_than=LOST_AFTER_S):
        await uow.state.put_many({f"{ALERT_PREFIX}{state.node_id}": b"lost" for state in lost})
