"""A service under uvicorn passes a burst, maintenance, an outage and a failed task. Its statuses match its rows."""

import asyncio
from collections import Counter
from itertools import count

import httpx
import pytest

from mesh_storage import Node
from tests.examples.documented_services import serving
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

SERVICE = """
import asyncio
from typing import Annotated, Any
from fastapi import Depends, FastAPI, HTTPException
from mesh_storage import MeshStorage, Node, Settings
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.fastapi import handle_errors, lifespan, unit_of_work

settings = Settings(pool_timeout=2, connect_timeout=2, statement_timeout=3)
storage = AsyncMeshStorage.open(settings=settings, lazy=True)
failing = asyncio.Event()
seen = set()
starts = []

async def follow():
    starts.append(None)
    async for batch in storage.watch("nodes"):
        seen.update(change.entry.name for change in batch.changes)

async def hold_lease(lease):
    await lease.wait_lost(600)

async def fail(): # in the event loop
    await failing.wait() # in the event loop
    raise RuntimeError("the task is broken")

app = FastAPI(lifespan=lifespan(storage, follow, fail, lambda: storage.lead("leader", b"", hold_lease, ttl=600)))
handle_errors(app)

async def audit(name: str, uow: Annotated[Any, unit_of_work()]):
    await uow.state.put(f"audit/{name}", b"")

@app.post("/nodes/{name}", dependencies=[Depends(audit)])
async def add_node(name: str, uow: Annotated[Any, unit_of_work(storage)]):
    await storage.runtime_config.find("limits")
    uow.session.add(Node(name="taken" if name.endswith("3") else name, ip_address="10.0.0.1"))
    if name.endswith("7"):
        raise HTTPException(403)

@app.get("/watch")
async def describe_watch(): # in the event loop
    return {"starts": len(starts), "seen": sorted(seen)}

@app.post("/fail")
async def fail_task(): # in the event loop
    failing.set()
    await asyncio.Future() # in the event loop
"""
MAINTENANCE = (
    "VACUUM FULL nodes",
    "CLUSTER nodes USING nodes_pkey",
    "REINDEX TABLE nodes",
    "ALTER TABLE nodes ADD COLUMN rack text",
    "VACUUM FULL ANALYZE mesh_state",
)


def write_service(path, api):
    lines = SERVICE.splitlines()
    if api == "sync":
        for word in ("await ", "async "):
            lines = [line if line.endswith("event loop") else line.replace(word, "") for line in lines]
        lines = [line.replace("= AsyncMeshStorage", "= MeshStorage") for line in lines]
    path.write_text("\n".join(lines))


class Clients:
    """Sends bursts of writes, and remembers the response to each."""

    def __init__(self, url):
        self.responses = {}
        self._url = url
        self._numbers = count()

    def send(self, number, meanwhile=lambda: None):
        """Return how often each status has occurred."""
        names = [f"gw-{next(self._numbers)}" for _ in range(number)]

        async def main():
            limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
            async with httpx.AsyncClient(base_url=self._url, timeout=60, limits=limits, trust_env=False) as client:
                requests = asyncio.gather(*(client.post(f"/nodes/{name}") for name in names))
                await asyncio.to_thread(meanwhile)
                return await requests

        responses = asyncio.run(main())
        self.responses.update(zip(names, responses, strict=True))
        return Counter(response.status_code for response in responses)

    def check(self, raw):
        nodes = {name for (name,) in raw.execute("SELECT node_name FROM nodes")} - {"taken"}
        audited = {key for (key,) in raw.execute("SELECT substr(key, 7) FROM mesh_state WHERE key LIKE 'audit/%'")}
        assert nodes == audited
        for name, response in self.responses.items():
            if response.status_code != 503 or "Retry-After" in response.headers:
                assert (name in nodes) == response.is_success, (name, response)
        return nodes


@pytest.mark.heavy
@pytest.mark.parametrize("api", ["sync", "asyncio"])
def test_service_stores_exactly_what_it_confirms(api, tmp_path, mesh_storage_url, mesh_storage, raw):
    mesh_storage.nodes.add(Node(name="taken", ip_address="10.0.0.1"))
    write_service(tmp_path / "web.py", api)
    with (
        relayed(mesh_storage_url, tmp_path) as relay,
        serving("uvicorn web:app", tmp_path, relay.url) as (process, client),
    ):
        clients = Clients(client.base_url)
        assert clients.send(300) == {200: 240, 403: 30, 409: 30}

        for command in MAINTENANCE:
            assert set(clients.send(30, lambda command=command: raw.execute(command))) <= {200, 403, 409, 503}
        nodes = clients.check(raw)
        assert eventually(lambda: nodes <= set(client.get("/watch").json()["seen"]))
        assert client.get("/watch").json()["starts"] == 1

        relay.cut()  # The server is silent. Without a limit, the line would need longer than the clients wait.
        assert clients.send(300) == {503: 300}
        relay.mend()
        assert eventually(lambda: 503 not in clients.send(10))

        assert set(clients.send(100, relay.stop)) <= {200, 403, 409, 503}
        relay.start()
        assert eventually(lambda: 503 not in clients.send(10))

        assert mesh_storage.state.find("leader") is not None
        with pytest.raises(httpx.TransportError):
            client.post("/fail")
        assert process.wait(10) != 0
    assert mesh_storage.state.find("leader") is None
    clients.check(raw)
