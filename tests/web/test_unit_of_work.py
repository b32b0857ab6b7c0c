"""The dependency commits before the response, and serves more requests than there are threads or connections."""

import asyncio
import threading
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Annotated, Any

import httpx
import pytest
from fastapi import Depends, FastAPI, HTTPException
from sqlalchemy import Engine, event, text

from mesh_storage import ConfigurationError, InvalidInputError, MeshStorage, Node, Settings, UnitOfWork
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.fastapi import get_storage, handle_errors, lifespan, unit_of_work
from tests.web.conftest import call


@asynccontextmanager
async def serve(app, storage):
    handle_errors(app)
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
    async with lifespan(storage)(app), client:
        yield client


def request_all(app, storage, *paths):
    async def main():
        async with serve(app, storage) as client:
            return await asyncio.gather(*map(client.post, paths))

    return asyncio.run(main())


@pytest.mark.parametrize("wrap", [lambda dependency: dependency, Depends], ids=["plain", "wrapped"])
def test_response_reports_the_outcome_of_the_commit(open_lazily, mesh_storage, wrap):
    mesh_storage.nodes.add_many(Node(name=name, ip_address="10.0.0.1") for name in ("a", "b", "c", "taken"))
    storage = open_lazily()
    app = FastAPI()

    @app.post("/{old}/{new}")
    async def rename(old: str, new: str, uow: Annotated[Any, wrap(unit_of_work(storage))]):
        node = await call(uow.nodes.get_by_name, old)
        node.name = new
        if new == "forbidden":
            await call(uow.nodes.update, node)
            raise HTTPException(403)

    responses = request_all(app, storage, "/a/free", "/b/taken", "/c/forbidden")
    assert [response.status_code for response in responses] == [200, 409, 403]
    assert {node.name for node in mesh_storage.nodes.list()} == {"free", "b", "c", "taken"}
    assert [parameter["name"] for parameter in app.openapi()["paths"]["/{old}/{new}"]["post"]["parameters"]] == [
        "old",
        "new",
    ]


def test_equal_dependencies_share_a_unit_of_work(open_lazily):
    storage = open_lazily()
    app = FastAPI()

    @app.post("/")
    async def write(
        first: Annotated[Any, unit_of_work(storage)],
        second: Annotated[Any, unit_of_work(storage)],
        reader: Annotated[Any, unit_of_work(storage, read_only=True)],
    ):
        assert first is second
        await call(reader.state.put, "key", b"")

    assert request_all(app, storage, "/")[0].status_code == 422


@pytest.mark.parametrize("pool_size", [2, 50])
def test_burst_does_not_starve_the_thread_pool(mesh_storage_url, pool_size):
    storage = MeshStorage.open(settings=Settings(url=mesh_storage_url, pool_size=pool_size), lazy=True)
    app = FastAPI()

    @app.post("/two")
    def use_two(
        uow: Annotated[UnitOfWork, unit_of_work(storage)],
        reader: Annotated[UnitOfWork, unit_of_work(storage, read_only=True)],
    ) -> int:
        return uow.nodes.count() + reader.nodes.count()

    @app.post("/locked")
    def lock(uow: Annotated[UnitOfWork, unit_of_work(storage, timeout=20)]) -> None:
        uow.state.put("shared", b"")

    @app.post("/direct")
    def count() -> int:
        return storage.nodes.count()

    responses = request_all(app, storage, *["/locked"] * 60, *["/two", "/direct"] * 60)
    assert {response.status_code for response in responses} == {200}


def test_waiting_request_fails_if_no_other_finishes(mesh_storage_url):
    storage = MeshStorage.open(settings=Settings(url=mesh_storage_url, pool_size=1, pool_timeout=0.05), lazy=True)
    app = FastAPI()
    entered = asyncio.Event()
    release = asyncio.Event()

    @app.post("/", dependencies=[unit_of_work(storage)])
    async def hold():
        entered.set()
        await release.wait()

    async def main():
        async with serve(app, storage) as client:
            first = asyncio.create_task(client.post("/"))
            await entered.wait()
            assert (await client.post("/")).status_code == 503
            release.set()
            assert [(await first).status_code, (await client.post("/")).status_code] == [200, 200]

    asyncio.run(main())


def test_cancelled_request_is_rolled_back_and_frees_its_connection(mesh_storage_url):
    storage = MeshStorage.open(settings=Settings(url=mesh_storage_url, pool_size=1), lazy=True)
    app = FastAPI()
    entered = threading.Event()
    release = threading.Event()
    left = threading.Event()

    @app.post("/{key}")
    def write(key: str, uow: Annotated[UnitOfWork, unit_of_work(storage)]) -> None:
        try:
            uow.state.put(key, b"")
            entered.set()
            release.wait(10)
            uow.state.put(f"{key} again", b"")
        finally:
            left.set()

    async def main():
        async with serve(app, storage) as client:
            request = asyncio.create_task(client.post("/cancelled"))
            await asyncio.to_thread(entered.wait, 10)
            request.cancel()
            await asyncio.wait([request], timeout=0.2)
            release.set()
            await asyncio.to_thread(left.wait, 10)
            assert (await client.post("/next")).status_code == 200
            assert request.cancelled()
            assert [entry.key for entry in storage.state.list()] == ["next", "next again"]

    asyncio.run(main())


def test_unit_of_work_sees_the_tenant_of_an_earlier_dependency(open_lazily):
    tenant = ContextVar("tenant", default="")
    storage = open_lazily()

    def select_tenant(connection):
        connection.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": tenant.get()})

    async def enter_tenant(name: str):
        tenant.set(name)

    app = FastAPI(dependencies=[Depends(enter_tenant)])

    @app.post("/")
    async def read(uow: Annotated[Any, unit_of_work(storage)]):
        return await call(uow.session.scalar, text("SELECT current_setting('app.tenant')"))

    event.listen(Engine, "begin", select_tenant)
    try:
        responses = request_all(app, storage, "/?name=red", "/?name=blue")
        assert [response.json() for response in responses] == ["red", "blue"]
    finally:
        event.remove(Engine, "begin", select_tenant)


@pytest.mark.parametrize("function", [unit_of_work, lifespan])
def test_only_a_storage_is_accepted(mesh_storage, function):
    for wrong in (mesh_storage.with_options(timeout=1), AsyncMeshStorage.open("memory:"), "memory:"):
        with pytest.raises(InvalidInputError, match="lazy=True"):
            function(wrong)


def test_invalid_option_is_rejected_at_once(mesh_storage):
    with pytest.raises(InvalidInputError, match="isolation"):
        unit_of_work(mesh_storage, isolation="high")


def test_dependencies_without_an_argument_use_the_storage_of_the_lifespan(open_lazily, mesh_storage):
    storage = open_lazily()
    app = FastAPI()

    @app.post("/")
    async def put(uow: Annotated[Any, unit_of_work()], found: Annotated[Any, Depends(get_storage)]):
        await call(uow.state.put, "key", b"value")
        return found is storage

    (response,) = request_all(app, storage, "/")
    assert response.json() is True
    assert mesh_storage.state.get("key").value == b"value"


def test_dependency_without_a_lifespan_names_the_remedy():
    app = FastAPI()

    @app.post("/")
    async def use(_uow: Annotated[Any, unit_of_work()]):
        pass

    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
    with pytest.raises(ConfigurationError, match="lifespan has not run"):
        asyncio.run(client.post("/"))
