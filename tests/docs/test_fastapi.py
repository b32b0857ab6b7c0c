"""The dependency of docs/fastapi.md serves more requests than it has threads or connections."""

import asyncio
from typing import Any

import httpx

from mesh_storage import Node
from tests.docs.test_documents import RUNNABLE

REQUESTS = 250


def test_documented_dependency_serves_a_burst_of_requests() -> None:
    (block,) = [block for block in RUNNABLE if block.document == "fastapi.md"]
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
