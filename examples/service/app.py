"""The FastAPI application, which opens the storage, starts background tasks, and maps library errors to responses."""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path

from alembic import command
from alembic.config import Config as Migrations
from fastapi import FastAPI, Request, Response, status
from fastapi.responses import FileResponse, JSONResponse
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from sqlalchemy import Connection
from starlette.types import ASGIApp, Receive, Scope, Send

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    InvalidInputError,
    MeshStorageError,
    MissingReferenceError,
    NotFoundError,
    Telemetry,
    asgi,
)
from mesh_storage.aio import AsyncMeshStorage
from service.api import router
from service.background import PREFIX, running, stand_for_leader, workers

logger = logging.getLogger("service")

_PAGE = Path(__file__).parent / "page.html"
_STATUS: dict[type[MeshStorageError], int] = {
    NotFoundError: status.HTTP_404_NOT_FOUND,
    AlreadyExistsError: status.HTTP_409_CONFLICT,
    ConflictError: status.HTTP_409_CONFLICT,
    MissingReferenceError: status.HTTP_409_CONFLICT,
    InvalidInputError: status.HTTP_422_UNPROCESSABLE_CONTENT,
}
_OUTAGE = status.HTTP_503_SERVICE_UNAVAILABLE
"""The status for all other library errors, which are not the client's fault and may be transient."""


def migrate(connection: Connection) -> None:
    """Apply the application's revisions. On a new server, first run `alembic upgrade head` in this directory."""
    command.upgrade(Migrations(Path(__file__).with_name("alembic.ini"), attributes={"connection": connection}), "head")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    """Open the storage and run the background tasks until the application shuts down."""
    name = f"{socket.gethostname()}-{secrets.token_hex(4)}"
    meters = MeterProvider([PrometheusMetricReader()])
    async with AsyncMeshStorage.open(telemetry=Telemetry(meters)) as storage:
        async with storage.begin() as uow:
            await (await uow.session.connection()).run_sync(migrate)
        async with storage.mirror("routing_table") as table, storage.mirror("runtime_config", prefix=PREFIX) as config:
            app.state.storage = storage
            app.state.routing_table = table
            app.state.config = config
            works = [stand_for_leader(storage, name), *workers(storage, config)]
            async with running(*works, on_failure=app.state.on_failure):
                with asgi.end_polls_on_signal(storage):
                    yield
    meters.shutdown()


def _build_outage_response() -> Response:
    return JSONResponse({"detail": "the service is temporarily unavailable"}, _OUTAGE, {"Retry-After": "1"})


def report_cancellation(app: ASGIApp) -> ASGIApp:
    """Answer the requests that the shutdown's time limit cancels with status 503 instead of 500."""

    async def call(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await app(scope, receive, send)
        except asyncio.CancelledError:
            if scope["type"] != "http":
                raise
            response = _build_outage_response()
            response.headers["Connection"] = "close"  # Otherwise, uvicorn would start a pipelined request.
            await response(scope, receive, send)

    return call


def create_app(on_failure: Callable[[], None]) -> FastAPI:
    """Create the application, which uses the database at `MESH_STORAGE_URL`.

    `on_failure` is called if a background task fails permanently, for example because of a missing privilege. The
    callback should exit the process so that a supervisor can restart it. A process that serves requests but does no
    background work is worse than no process, and failing the readiness check would not restart it.
    """
    app = FastAPI(title="mesh", lifespan=lifespan)
    app.state.on_failure = on_failure
    app.add_middleware(report_cancellation)
    app.include_router(router)

    @app.get("/", include_in_schema=False)
    def page() -> Response:
        return FileResponse(_PAGE)

    @app.get("/live")
    def live() -> str:
        """Report liveness. This check does not use the database, because a restart would not fix a database outage."""
        return "alive"

    @app.get("/ready")
    async def ready(request: Request) -> Response:
        """Report readiness. The reason for a failure is only logged, because it names the database."""
        storage: AsyncMeshStorage = request.app.state.storage
        health = await storage.health()
        if not health.ok:
            logger.warning("not ready: %s", health.error or health)
        return JSONResponse({"ready": health.ok}, status.HTTP_200_OK if health.ok else _OUTAGE)

    @app.get("/metrics")
    def metrics() -> Response:
        # This sync handler runs in a thread, because collecting the metrics queries the database.
        return Response(generate_latest(), media_type=CONTENT_TYPE_LATEST)

    @app.exception_handler(MeshStorageError)
    async def report(_request: Request, error: MeshStorageError) -> Response:
        code = _STATUS.get(type(error), _OUTAGE)
        if code != _OUTAGE:
            logger.info("a request was rejected: %s", error)  # The message may name other clients' keys and ids.
            return JSONResponse({"detail": HTTPStatus(code).phrase}, code)
        logger.warning("a request failed: %s", error)
        return _build_outage_response()

    return app
