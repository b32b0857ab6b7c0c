"""Start the temporary server, and connect all jobs to it."""

import asyncio
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psycopg
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from benchmarks.jobs import aio, bulk, direct, holding, single, startup
from benchmarks.jobs.job import Clients, Job
from benchmarks.jobs.measurement import Meter
from benchmarks.jobs.models import Base
from mesh_storage import MeshStorage
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.testing import databases


async def _open_async_storage(url: str) -> AsyncMeshStorage:
    return await AsyncMeshStorage.open(url)


@contextmanager
def open_suite() -> Generator[tuple[list[Job], Meter]]:
    """Yield all jobs, and the meter that measures them."""
    with ExitStack() as stack:
        server = stack.enter_context(databases())
        runner = stack.enter_context(asyncio.Runner())
        url = stack.enter_context(server.fresh())
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        engine = create_engine(startup.add_driver(url))
        stack.callback(engine.dispose)
        Base.metadata.create_all(engine)
        clients = Clients(stack.enter_context(MeshStorage.open(url)), engine)

        async_engine = create_async_engine(startup.add_driver(url))
        stack.callback(lambda: runner.run(async_engine.dispose()))
        async_storage = runner.run(_open_async_storage(url))
        stack.callback(lambda: runner.run(async_storage.close()))

        jobs = [
            *single.list_jobs(clients),
            *direct.list_jobs(clients),
            *bulk.list_jobs(clients),
            *holding.list_jobs(clients),
            *aio.list_jobs(async_storage, async_engine),
            *startup.list_jobs(server, url, folder),
        ]
        yield jobs, Meter(stack.enter_context(psycopg.connect(url, autocommit=True)), runner)
