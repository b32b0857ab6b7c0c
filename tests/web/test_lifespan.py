"""`lifespan` opens the storage, runs and ends the tasks, and stops the server if one fails."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Annotated, Any
from unittest.mock import Mock

import pytest
from fastapi import FastAPI

from mesh_storage import (
    CompactedError,
    ConfigurationError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    Message,
    SchemaMismatchError,
    UnavailableError,
)
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.fastapi import _supervisor, handle_errors, lifespan, unit_of_work
from tests.examples.documented_services import serving
from tests.support.processes import eventually
from tests.web.conftest import TestClient, call

SERVICE = """
import os, threading
from fastapi import FastAPI
from mesh_storage import MeshStorage
from mesh_storage.fastapi import lifespan

storage = MeshStorage.open(lazy=True)
failing = threading.Event()
polling = threading.Event()

def fail():
    failing.wait()
    raise RuntimeError("the task is broken")

def lead():
    storage.lead("leader", b"", lambda lease: lease.wait_lost(60), ttl=60)

app = FastAPI(lifespan=lifespan(storage, fail, lead))
app.get("/polling")(lambda: polling.wait(10))
app.post("/fail")(lambda: failing.set())
app.post("/hang")(lambda: polling.set() or threading.Event().wait())
app.post("/poll")(lambda: polling.set() or storage.messages.claim("gw-1", wait=50))
"""


def start(storage, *tasks):
    return TestClient(FastAPI(lifespan=lifespan(storage, *tasks)))


def test_application_with_a_lazy_storage_starts_again(open_lazily):
    storage = open_lazily()
    entries = storage.with_options(timeout=30).state
    runs = threading.Semaphore(0)
    client = start(storage, runs.release)

    @client.app.post("/{key}")
    async def store(key: str, uow: Annotated[Any, unit_of_work(storage)]):
        await call(uow.state.put, key, b"")
        await asyncio.gather(*(call(entries.find, key) for _ in range(20)))
        return len(await call(entries.list)), await call(storage.messages.claim, "gw-1", wait=0.01)

    for number in range(3):
        with client:
            assert client.post(f"/{number}").json() == [number, []]
            assert runs.acquire(timeout=10)
        assert "closed" in repr(storage)


def test_second_start_names_what_prevents_it(mesh_storage, async_mesh_storage):
    for client, remedy in [(start(mesh_storage), "lazy=True"), (start(async_mesh_storage, asyncio.sleep(0)), "lambda")]:
        with client:
            pass
        with pytest.raises(MeshStorageError, match=remedy), client:
            pass


@pytest.mark.parametrize(
    "error",
    [UnavailableError(), CompactedError(), ExceptionGroup("", [ConflictError()]), InvalidInputError(field="Node.port")],
    ids=repr,
)
def test_task_starts_again_after_a_storage_error(open_lazily, caplog, error):
    calls = []
    has_recovered = threading.Event()

    def follow():
        calls.append(None)
        if len(calls) < 3:
            raise error
        has_recovered.set()

    with start(open_lazily(), follow):
        assert has_recovered.wait(10)
    assert [(record.event, record.attempts) for record in caplog.records] == [("lead", 1), ("lead", 2)]
    assert "task 'follow'" in caplog.text


def test_interrupted_task_is_logged_with_the_librarys_own_message(mesh_storage, caplog):
    def fail():
        raise ConflictError("secret")

    with start(mesh_storage, lambda: mesh_storage.nodes.get_by_name("gw-1"), fail):
        assert eventually(lambda: "there is no Node for 'gw-1'" in caplog.text and "ConflictError" in caplog.text)
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("create_task", "kind"),
    [
        (lambda storage: lambda: storage.consume("jobs", print, batch=0), InvalidInputError),
        (lambda storage: lambda: storage.every("task", -1, print), InvalidInputError),
        (lambda _: Mock(side_effect=ConfigurationError), ConfigurationError),
        (lambda _: Mock(side_effect=ExceptionGroup("", [ConflictError(), KeyError()])), ExceptionGroup),
    ],
)
def test_task_is_not_started_again_after_a_lasting_error(mesh_storage, create_task, kind):
    with pytest.raises(kind), start(mesh_storage, create_task(mesh_storage)):
        assert eventually(lambda: "closed" in repr(mesh_storage))


def test_incompatible_schema_prevents_the_start(open_lazily, raw):
    raw.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    with pytest.raises(SchemaMismatchError), start(open_lazily()):
        pass


def test_shutdown_lets_the_tasks_finish_before_it_closes_the_storage(open_lazily, mesh_storage):
    storage = open_lazily()
    mesh_storage.messages.send(Message(id="m-1", from_node="api", to_node="jobs", content=b""))
    handling = threading.Event()
    leading = threading.Event()
    stopping = threading.Event()

    def handle(_uow, _delivery):
        handling.set()
        stopping.wait(10)
        return storage.nodes.count()

    async def handle_async(uow, delivery):
        await call(handle, uow, delivery)

    def control(lease):
        leading.set()
        lease.wait_lost(60)

    async def control_async(_lease):
        leading.set()
        await asyncio.Future()

    async def notice_shutdown():
        try:
            await asyncio.Future()
        finally:
            asyncio.get_running_loop().call_later(0.1, stopping.set)

    is_sync = isinstance(storage, MeshStorage)
    consume = partial(storage.consume, "jobs", handle if is_sync else handle_async)
    lead = partial(storage.lead, "leader", b"", control if is_sync else control_async, ttl=60)
    with start(storage, consume, lead, notice_shutdown):
        assert handling.wait(10)
        assert leading.wait(10)
    assert mesh_storage.state.find("leader") is None
    assert mesh_storage.messages.claim("jobs") == []
    assert mesh_storage.messages.backlog("jobs").leased == 0


def test_threads_end_with_their_stop_or_the_storage(mesh_storage, caplog):
    started = threading.Barrier(3)
    ended = []

    def wait(stop):
        started.wait(10)
        ended.append(stop.wait(10) and mesh_storage.nodes.count())

    def watch():
        for _ in mesh_storage.watch("nodes"):
            started.wait(10)
        ended.append("watch")
        mesh_storage.nodes.count()

    with start(mesh_storage, wait, watch):
        started.wait(10)
    assert (ended, caplog.messages) == ([0, "watch"], [])


def test_endless_thread_is_abandoned(mesh_storage, monkeypatch, caplog):
    monkeypatch.setattr(_supervisor, "_AFTER_CLOSE_S", 0.01)
    release = threading.Event()
    with start(mesh_storage, release.wait):
        pass
    release.set()
    assert "abandoned" in caplog.text


def test_coroutine_is_a_task(mesh_storage_url, mesh_storage):
    storage = AsyncMeshStorage.open(mesh_storage_url, lazy=True)
    with start(storage, storage.every("task", 60, lambda uow: uow.state.put("ran", b""))):
        assert eventually(lambda: mesh_storage.state.find("ran"))


def test_loop_of_ended_polls_does_not_block_the_shutdown(async_mesh_storage):
    async def poll():
        async_mesh_storage.end_long_polls()
        for _ in range(100_000):
            await async_mesh_storage.messages.claim("gw-1", wait=30)
        raise AssertionError("the task was not cancelled")

    with start(async_mesh_storage, poll):
        pass


def test_failed_task_closes_the_storage_and_fails_the_test_client(open_lazily, caplog):
    storage = open_lazily()
    client = start(storage, lambda: 1 / 0)
    handle_errors(client.app)

    @client.app.get("/")
    async def count():
        return await call(storage.nodes.count)

    with pytest.raises(ZeroDivisionError), client:
        assert eventually(lambda: client.get("/").status_code == 503)
    assert "ZeroDivisionError" in caplog.text


def test_task_that_does_nothing_is_an_error(mesh_storage):
    with pytest.raises(InvalidInputError, match="must be a function"):
        lifespan(mesh_storage, None)
    with pytest.raises(InvalidInputError, match="done nothing yet"), start(mesh_storage, lambda: (_ for _ in "a")):
        pass


@pytest.mark.heavy
@pytest.mark.parametrize("server", ["uvicorn", "granian --interface asgi", "hypercorn --workers 0"])
def test_failed_task_stops_the_server_and_its_long_polls(server, tmp_path, mesh_storage_url, mesh_storage):
    (tmp_path / "web.py").write_text(SERVICE)
    with ThreadPoolExecutor(1) as thread, serving(f"{server} web:app", tmp_path, mesh_storage_url) as (process, client):
        poll = thread.submit(client.post, "/poll")
        assert client.get("/polling").json()
        assert eventually(lambda: mesh_storage.state.find("leader"))
        client.post("/fail")
        assert poll.result(20).json() == []
        status = process.wait(20)
    assert status != 0
    assert "the task is broken" in (tmp_path / "server.log").read_text()
    assert mesh_storage.state.find("leader") is None


@pytest.mark.heavy
@pytest.mark.parametrize("server", ["uvicorn", "granian --interface asgi", "hypercorn --workers 0"])
def test_failed_task_ends_the_process_despite_an_endless_request(server, tmp_path, mesh_storage_url, mesh_storage):
    (tmp_path / "web.py").write_text(SERVICE)
    with ThreadPoolExecutor(1) as thread, serving(f"{server} web:app", tmp_path, mesh_storage_url) as (process, client):
        thread.submit(client.post, "/hang")
        assert client.get("/polling").json()
        assert eventually(lambda: mesh_storage.state.find("leader"))
        client.post("/fail")
        assert process.wait(50) != 0
    assert mesh_storage.state.find("leader") is None
