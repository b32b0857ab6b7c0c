"""A lazy storage of either API, and helpers with which one test serves both."""

import asyncio
import inspect
import warnings
from contextlib import asynccontextmanager

import httpx
import pytest
from fastapi.concurrency import run_in_threadpool

from mesh_storage import MeshStorage, Settings
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.fastapi import handle_errors, lifespan

with warnings.catch_warnings(action="ignore"):  # Starlette would prefer another client to httpx.
    from fastapi.testclient import TestClient as TestClient  # noqa: PLC0414


@pytest.fixture(params=[MeshStorage, AsyncMeshStorage], ids=["sync", "asyncio"])
def open_lazily(request, mesh_storage_url):
    """Return a function that creates a storage, which the test's lifespan closes."""
    return lambda **settings: request.param.open(settings=Settings(**{"url": mesh_storage_url, **settings}), lazy=True)


async def call(method, *args, **kwargs):
    """Call a sync method in FastAPI's thread pool, or await an async one."""
    result = await run_in_threadpool(method, *args, **kwargs)
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def serve(app, storage):
    handle_errors(app)
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
    async with lifespan(storage)(app), client, asyncio.timeout(60):
        yield client


def request_all(app, storage, *paths):
    async def main():
        async with serve(app, storage) as client:
            return await asyncio.gather(*map(client.post, paths))

    return asyncio.run(main())
