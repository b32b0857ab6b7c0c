"""The dependency of docs/fastapi.md serves more requests than it has threads or connections."""

import asyncio
from typing import Any

import httpx
import pytest
from fastapi import Depends, FastAPI

from mesh_storage import Node
from mesh_storage.aio import AsyncMeshStorage
from tests.docs.test_documents import RUNNABLE

REQUESTS = 250


def test_documented_dependency_serves_a_burst_of_requests() -> None:
    block = next(block for block in RUNNABLE if block.document == "fastapi.md")
    names: dict[str, Any] = {"__name__": "document"}
    exec(compile(block.text, block.document, "exec"), names)  # noqa: S102

    async def send_burst() -> list[httpx.Response]:
        transport = httpx.ASGITransport(names["app"])
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
            return await asyncio.gather(*(client.put(f"/nodes/gw-{n}/port?port=9000") for n in range(REQUESTS)))

    with names["storage"] as storage:
        storage.nodes.add_many(Node(name=f"gw-{n}", ip_address="10.0.0.1") for n in range(REQUESTS))
        for _ in range(2):  # Each `TestClient` of an application's tests has a new event loop too.
            assert {response.status_code for response in asyncio.run(send_burst())} == {200}
        assert storage.nodes.count(Node.port == 9000) == REQUESTS


@pytest.mark.parametrize("is_async", [False, True])
def test_wrapped_health_check_has_no_query_parameter(storage, mesh_storage_url, is_async):
    async def check_health():
        async with AsyncMeshStorage.open(mesh_storage_url) as opened:
            return await opened.health()

    app = FastAPI()
    wrapped = Depends(check_health if is_async else lambda: storage.health())  # noqa: PLW0108 - this hides `timeout`
    direct = Depends(storage.health)
    app.get("/wrapped")(lambda health=wrapped: health.ok)
    app.get("/direct")(lambda health=direct: health.ok)

    async def list_statuses():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
            return [(await client.get(f"{path}?timeout=soon")).status_code for path in ("/wrapped", "/direct")]

    assert asyncio.run(list_statuses()) == [200, 422]
