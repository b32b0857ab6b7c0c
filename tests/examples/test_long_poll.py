"""Tests that the long polls of the example service and of the manual leave a disconnected client's command queued."""

import asyncio
import runpy
from types import SimpleNamespace

import httpx
import pytest
from fastapi import Request

from mesh_storage.aio import AsyncMeshStorage
from tests.docs.test_documents import BLOCKS
from tests.examples.conftest import EXAMPLES
from tests.support.helpers import ids, message


def load_recipe():
    (block,) = [block for block in BLOCKS if "def claim_while_connected" in block.text]
    names = {}
    exec(block.text, names)  # noqa: S102
    return names


def load_example():
    return runpy.run_path(str(EXAMPLES / "service" / "long_poll.py"))


@pytest.mark.parametrize("load", [load_recipe, load_example])
@pytest.mark.parametrize(("moment", "wait"), [("before", 30), ("after", 30), ("before", 0)])
def test_disconnected_client_leaves_command_for_next_poll(mesh_storage_url, load, moment, wait):
    async def main():
        events = asyncio.Queue()
        events.put_nowait({"type": "http.request"})
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, asyncio.timeout(20):

            async def claim(receiver, wait):
                if moment == "before":
                    events.put_nowait({"type": "http.disconnect"})
                deliveries = await storage.messages.claim(receiver, wait=wait)
                events.put_nowait({"type": "http.disconnect"})
                return deliveries

            if moment == "after" or not wait:
                await storage.messages.send(message(1))
            observed = SimpleNamespace(messages=SimpleNamespace(claim=claim, nack=storage.messages.nack))
            request = Request({"type": "http"}, events.get)
            assert await load()["claim_while_connected"](request, observed, "b", wait) == []
            await storage.messages.send(message(1))
            assert ids(await storage.messages.claim("b")) == ["m-1"]

    asyncio.run(main())


def test_recipe_returns_command_to_connected_client(mesh_storage_url):
    async def main():
        app = load_recipe()["app"]
        client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, client:
            app.state.storage = storage
            await storage.messages.send(message(1, content=b"reboot"))
            ((receipt, command),) = (await client.post("/devices/b/commands/claim")).json().items()
            assert command == "reboot"
            assert await storage.messages.ack(receipt)

    asyncio.run(main())
