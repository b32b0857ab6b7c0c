"""The FastAPI application, which migrates the database, starts the background tasks, and reports its health."""

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

from alembic import command
from alembic.config import Config as Migrations
from fastapi import FastAPI, Response, status
from fastapi.responses import FileResponse, JSONResponse
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from sqlalchemy import Connection
from starlette.types import ASGIApp, Receive, Scope, Send

from mesh_storage.fastapi import handle_errors, lifespan
from service.api import router
from service.background import tasks
from service.database import routing_table, storage

logger = logging.getLogger("service")

_PAGE = Path(__file__).parent / "page.html"
_OUTAGE = status.HTTP_503_SERVICE_UNAVAILABLE


def migrate(connection: Connection) -> None:
    """Apply the application's revisions. On a new server, first run `alembic upgrade head` in this directory."""
    command.upgrade(Migrations(Path(__file__).with_name("alembic.ini"), attributes={"connection": connection}), "head")


@asynccontextmanager
async def start(app: FastAPI) -> AsyncGenerator[None]:
    """Migrate the database, and then run the background tasks until the application shuts down."""
    async with storage.begin() as uow:
        await (await uow.session.connection()).run_sync(migrate)
    async with lifespan(storage, *tasks)(app), routing_table:
        yield


def report_cancellation(app: ASGIApp) -> ASGIApp:
    """Answer the requests that the shutdown's time limit cancels with status 503 instead of 500."""

    async def call(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await app(scope, receive, send)
        except asyncio.CancelledError:
            if scope["type"] != "http":
                raise
            headers = {"Retry-After": "1", "Connection": "close"}  # Otherwise, uvicorn would start a pipelined request.
            await JSONResponse({"detail": "Service Unavailable"}, _OUTAGE, headers)(scope, receive, send)

    return call


app = FastAPI(title="mesh", lifespan=start)
handle_errors(app)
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
async def ready() -> Response:
    """Report readiness. The reason for a failure is only logged, because it names the database."""
    health = await storage.health()
    if not health.ok:
        logger.warning("not ready: %s", health.error or health)
    return JSONResponse({"ready": health.ok}, status.HTTP_200_OK if health.ok else _OUTAGE)


@app.get("/metrics")
def metrics() -> Response:
    # This sync handler runs in a thread, because collecting the metrics queries the database.
    return Response(generate_latest(), media_type=CONTENT_TYPE_LATEST)
