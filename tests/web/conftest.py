"""A lazy storage of either API, and helpers with which one test serves both."""

import inspect
import warnings

import pytest
from fastapi.concurrency import run_in_threadpool

from mesh_storage import MeshStorage, Settings
from mesh_storage.aio import AsyncMeshStorage

with warnings.catch_warnings(action="ignore"):  # Starlette would prefer another client to httpx.
    from fastapi.testclient import TestClient as TestClient  # noqa: PLC0414


@pytest.fixture(params=[MeshStorage, AsyncMeshStorage], ids=["sync", "asyncio"])
def open_lazily(request, mesh_storage_url):
    """Return a function that creates a storage, which the test's lifespan closes."""
    return lambda **settings: request.param.open(settings=Settings(url=mesh_storage_url, **settings), lazy=True)


async def call(method, *args, **kwargs):
    """Call a sync method in FastAPI's thread pool, or await an async one."""
    result = await run_in_threadpool(method, *args, **kwargs)
    return await result if inspect.isawaitable(result) else result
