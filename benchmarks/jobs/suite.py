"""Start the temporary server, and connect all jobs to it."""

import asyncio
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psycopg
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from benchmarks.jobs import (
    aio,
    bulk,
    direct,
    features,
    holding,
    messages,
    own_methods,
    single,
    startup,
    tenants,
    tracers,
    web,
)
from benchmarks.jobs.job import Job, add_driver, open_clients
from benchmarks.jobs.measurement import Meter
from benchmarks.jobs.models import Base
from benchmarks.jobs.service_models import AuditingSession, ServiceBase, SoftDeletingSession
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.testing import databases


async def _open_async_storage(url: str) -> AsyncMeshStorage:
    return await AsyncMeshStorage.open(url)


def create_tables(url: str) -> None:
    """Create the tables of the application's models."""
    engine = create_engine(add_driver(url), poolclass=NullPool)
    Base.metadata.create_all(engine)
    ServiceBase.metadata.create_all(engine)


@contextmanager
def open_suite() -> Generator[tuple[list[Job], tracers.IsolatingMeter]]:
    """Yield all jobs, and the meter that measures them."""
    with ExitStack() as stack:
        server = stack.enter_context(databases())
        runner = stack.enter_context(asyncio.Runner())
        url = stack.enter_context(server.fresh())
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        create_tables(url)
        clients = stack.enter_context(open_clients(url))
        auditing = stack.enter_context(open_clients(url, AuditingSession))
        soft_deleting = stack.enter_context(open_clients(url, SoftDeletingSession))
        isolated = stack.enter_context(tenants.open_tenant_clients(url))

        async_engine = create_async_engine(add_driver(url))
        stack.callback(lambda: runner.run(async_engine.dispose()))
        async_storage = runner.run(_open_async_storage(url))
        stack.callback(lambda: runner.run(async_storage.close()))

        jobs = [
            *single.list_jobs(clients),
            *direct.list_jobs(clients),
            *bulk.list_jobs(clients),
            *holding.list_jobs(clients),
            *aio.list_jobs(async_storage, async_engine),
            *web.list_jobs(clients, async_storage, async_engine),
            *own_methods.list_jobs(clients),
            *messages.list_jobs(clients),
            *features.list_jobs(clients, auditing=auditing, soft_deleting=soft_deleting),
            *tenants.list_jobs(isolated),
            *tracers.list_jobs(clients),
            *startup.list_jobs(server, url, folder),
        ]
        meter = Meter(stack.enter_context(psycopg.connect(url, autocommit=True)), runner)
        yield jobs, tracers.IsolatingMeter(meter, url, stack)
