"""The dependency commits before the response, and otherwise behaves like a `with` block around the handler."""

import asyncio
import threading
from contextvars import ContextVar
from datetime import timedelta
from typing import Annotated, Any

import httpx
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from sqlalchemy import Engine, event, text

from mesh_storage import (
    ClosedError,
    ConfigurationError,
    InvalidInputError,
    MeshStorage,
    Node,
    Settings,
    UnavailableError,
    UnitOfWork,
)
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.fastapi import get_storage, lifespan, unit_of_work
from tests.web.conftest import TestClient, call, request_all, serve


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
        unnamed: Annotated[Any, unit_of_work()],
        with_defaults: Annotated[Any, unit_of_work(storage, read_only=False, isolation="read committed")],
        reader: Annotated[Any, unit_of_work(storage, read_only=True, timeout=60)],
        same_reader: Annotated[Any, Depends(unit_of_work(timeout=timedelta(minutes=1), read_only=True))],
    ):
        assert first is unnamed is with_defaults
        assert reader is same_reader
        await call(reader.state.put, "key", b"")

    assert request_all(app, storage, "/")[0].status_code == 422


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


def test_rollback_undoes_the_edit_of_an_outside_object(open_lazily, mesh_storage):
    node = mesh_storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", port=1))
    storage = open_lazily()
    app = FastAPI(lifespan=lifespan(storage))

    def count_request(_uow: Annotated[Any, unit_of_work()]):
        node.port += 1

    @app.post("/", dependencies=[Depends(count_request)])
    async def store(uow: Annotated[Any, unit_of_work()], *, refuse: bool):
        await call(uow.nodes.update, node)
        if refuse:
            raise HTTPException(403)

    with TestClient(app) as client:
        assert [client.post(f"/?refuse={refuse}").status_code for refuse in (True, False)] == [403, 200]
    assert mesh_storage.nodes.get(node.id).port == 2


def test_sync_handler_keeps_its_unit_of_work_after_a_nested_block(mesh_storage, caplog):
    node = mesh_storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", port=1))
    app = FastAPI()

    @app.post("/")
    def move(uow: Annotated[UnitOfWork, unit_of_work(mesh_storage)], tasks: BackgroundTasks, *, refuse: bool):
        with mesh_storage.begin() as nested:
            nested.nodes.count()
        if refuse:
            node.port = 443
            uow.nodes.update(node)
            mesh_storage.state.put("in the handler", b"")
            raise HTTPException(403)
        tasks.add_task(lambda: mesh_storage.state.put("afterwards", b""))

    assert [TestClient(app).post(f"/?refuse={refuse}").status_code for refuse in (True, False)] == [403, 200]
    assert node.port == 1
    assert [record.event for record in caplog.records] == ["direct_write"]


def test_commit_sees_the_variables_of_a_later_dependency(open_lazily):
    user = ContextVar("user", default=None)
    seen = []
    app = FastAPI()

    async def authenticate(uow: Annotated[Any, unit_of_work()]):
        user.set("operator")
        session = getattr(uow.session, "sync_session", uow.session)
        event.listen(session, "before_flush", lambda *_: seen.append(user.get()))
        uow.session.add(Node(name="gw-1", ip_address="10.0.0.1"))

    app.post("/", dependencies=[Depends(authenticate)])(lambda: None)
    assert request_all(app, open_lazily(), "/")[0].status_code == 200
    assert seen == ["operator"]


def test_slow_request_is_logged_with_its_handler(open_lazily, caplog):
    app = FastAPI()

    @app.post("/")
    async def report(uow: Annotated[Any, unit_of_work()]):
        await call(uow.nodes.count)

    request_all(app, open_lazily(slow_unit_of_work=1e-6), "/")
    (record,) = [record for record in caplog.records if getattr(record, "event", None) == "slow_unit_of_work"]
    assert record.opened_at == f"{__file__}:{report.__code__.co_firstlineno}"


@pytest.mark.parametrize("late", ["stream", "task"])
@pytest.mark.parametrize(
    "use",
    [lambda uow: uow.session.add(Node(name="gw-1", ip_address="10.0.0.1")), lambda uow: uow.nodes.count()],
    ids=["add", "query"],
)
def test_use_after_the_response_has_started_names_its_cause(open_lazily, late, use):
    app = FastAPI()

    @app.post("/")
    async def respond(uow: Annotated[Any, unit_of_work()], tasks: BackgroundTasks):
        if late == "task":
            return tasks.add_task(call, use, uow)
        return StreamingResponse(str(await call(use, uow)) for _ in range(1))

    with pytest.raises(ClosedError, match="streaming response or a background task"):
        request_all(app, open_lazily(), "/")


def test_session_refuses_objects_after_its_block(mesh_storage):
    stored = mesh_storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    with mesh_storage.begin() as uow:
        session = uow.session
    new = Node(name="gw-2", ip_address="10.0.0.2")
    for method, entity in [(session.add, new), (session.merge, new), (session.add, stored), (session.delete, stored)]:
        with pytest.raises(ClosedError, match="has ended"):
            method(entity)
    assert not list(session)
    session.close()


@pytest.mark.parametrize(("commits", "expected"), [(False, "1"), (True, None)])
def test_retry_is_not_advised_after_a_commit_of_the_request(open_lazily, commits, expected):
    app = FastAPI()

    @app.post("/")
    async def write(uow: Annotated[Any, unit_of_work()]):
        await call(uow.state.put, "key", b"")
        if commits:
            await call(uow.commit)
        raise UnavailableError

    (response,) = request_all(app, open_lazily(), "/")
    assert (response.status_code, response.headers.get("Retry-After")) == (503, expected)
