"""Requests share the connections by one rule in both APIs: in a burst, in an outage, and when clients leave."""

import asyncio
import threading
from collections import Counter
from contextlib import AsyncExitStack
from typing import Annotated, Any

import pytest
from anyio import to_thread
from fastapi import Depends, FastAPI, HTTPException, Request
from sqlalchemy import text

from mesh_storage import MeshStorage, Node, NodeRepository, Settings, StorageTimeoutError, UnavailableError, UnitOfWork
from mesh_storage.aio import AsyncNodeRepository
from mesh_storage.fastapi import unit_of_work
from tests.web.conftest import call, request_all, serve

Unit = Annotated[Any, unit_of_work()]
Reader = Annotated[Any, unit_of_work(read_only=True)]


class Nodes(NodeRepository[Node]):
    def count_twice(self):
        return 2 * self.count()


class AsyncNodes(AsyncNodeRepository[Node]):
    async def count_twice(self):
        return 2 * await self.count()


async def enter(stack, block):
    return stack.enter_context(block) if hasattr(block, "__enter__") else await stack.enter_async_context(block)


def count_statuses(responses):
    return Counter(response.status_code for response in responses)


def add_holding_route(app):
    """Add a route that keeps a connection. Return the events that it sets and waits for."""
    holding = asyncio.Event()
    release = asyncio.Event()

    @app.post("/hold")
    async def hold(uow: Unit):
        await call(uow.nodes.count)
        holding.set()
        await release.wait()

    return holding, release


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


@pytest.mark.parametrize(("pool_size", "background"), [(1, 0), (4, 0), (4, 2)])
def test_request_with_a_connection_finishes_its_direct_calls(open_lazily, pool_size, background):
    storage = open_lazily(pool_size=pool_size)
    is_sync = isinstance(storage, MeshStorage)
    app = FastAPI()

    @app.post("/")
    async def report(uow: Unit):
        await call(uow.nodes.count)
        await asyncio.sleep(0.01)
        await call(storage.runtime_config.find, "batched")
        await call(storage.nodes.count)
        await call(storage.repository(Nodes if is_sync else AsyncNodes).count_twice)

    async def main():
        async with serve(app, storage) as client, AsyncExitStack() as stack:
            for _ in range(background):
                uow = await enter(stack, storage.begin())
                await call(uow.nodes.count)
            return await asyncio.gather(*(client.post("/") for _ in range(pool_size + 2)))

    assert count_statuses(asyncio.run(main())) == {200: pool_size + 2}


@pytest.mark.parametrize("pool_size", [1, 3])
def test_request_with_further_units_of_work_finishes_a_direct_call(open_lazily, pool_size):
    storage = open_lazily(pool_size=pool_size)
    app = FastAPI()

    @app.post("/")
    async def report(reader: Reader, uow: Unit):
        await asyncio.gather(call(reader.nodes.count), call(uow.nodes.count))
        async with AsyncExitStack() as stack:
            nested = await enter(stack, storage.begin())
            await call(nested.nodes.count)
            await call(storage.nodes.count)

    assert count_statuses(request_all(app, storage, *["/"] * 4)) == {200: 4}


def test_direct_call_that_waits_for_a_requests_row_does_not_block_that_request(open_lazily):
    storage = open_lazily(pool_size=3)
    app = FastAPI()
    all_are_connected = asyncio.Barrier(3)

    @app.post("/owner")
    async def lock_row(uow: Unit):
        await call(uow.state.put, "key", b"")
        await all_are_connected.wait()
        await asyncio.sleep(0.2)  # The other request's call takes the reserve meanwhile.
        await call(storage.nodes.count)

    @app.post("/waiter")
    async def wait_for_row(uow: Unit):
        await call(uow.nodes.count)
        await all_are_connected.wait()
        await call(storage.state.put_many, {"key": b""})

    async def main():
        async with serve(app, storage) as client, AsyncExitStack() as stack:
            background = await enter(stack, storage.begin())
            await call(background.nodes.count)
            _, *responses = await asyncio.gather(
                all_are_connected.wait(), client.post("/owner"), client.post("/waiter")
            )
            return responses

    assert count_statuses(asyncio.run(main())) == {200: 2}


def test_only_requests_open_connections_outside_the_pool(open_lazily):
    storage = open_lazily(pool_size=1, pool_timeout=0.3)
    app = FastAPI()
    holding, release = add_holding_route(app)

    async def main():
        async with serve(app, storage) as client:
            request = asyncio.create_task(client.post("/hold"))
            await holding.wait()
            with pytest.raises(UnavailableError, match="pool_timeout"):
                await call(storage.nodes.count)
            release.set()
            await request

    asyncio.run(main())


def test_requests_that_have_not_used_their_units_block_no_other(open_lazily):
    storage = open_lazily(pool_size=3)
    app = FastAPI()
    all_have_started = asyncio.Barrier(100)

    async def wait_for_another_service(_uow: Unit):
        await all_have_started.wait()

    @app.post("/", dependencies=[Depends(wait_for_another_service)])
    async def report(uow: Unit):
        await call(uow.nodes.count)
        await call(uow.nodes.count)  # With a sync storage, this needs a thread while 98 requests wait in theirs.
        return to_thread.current_default_thread_limiter().total_tokens

    responses = request_all(app, storage, *["/"] * 100)
    assert count_statuses(responses) == {200: 100}
    assert min(response.json() for response in responses) == 40


def test_request_waits_for_a_thread_without_a_time_limit(mesh_storage_url):
    storage = MeshStorage.open(settings=Settings(url=mesh_storage_url, pool_timeout=0.2), lazy=True)
    app = FastAPI()
    release = threading.Event()
    app.post("/", dependencies=[unit_of_work()])(lambda: release.wait(30))

    async def main():
        async with serve(app, storage) as client:
            asyncio.get_running_loop().call_later(0.7, release.set)
            return await asyncio.gather(*(client.post("/") for _ in range(60)))

    assert count_statuses(asyncio.run(main())) == {200: 60}


def test_burst_waits_in_the_event_loop_instead_of_in_threads(mesh_storage_url):
    storage = MeshStorage.open(mesh_storage_url, lazy=True)
    app = FastAPI()

    @app.post("/")
    def report(uow: Unit):
        uow.session.execute(text("SELECT pg_sleep(0.01)"))
        return threading.get_ident()

    responses = request_all(app, storage, *["/"] * 300)
    assert len({response.json() for response in responses}) < 100


def test_waiting_request_fails_if_no_other_finishes(open_lazily):
    storage = open_lazily(pool_size=2, pool_timeout=0.3)
    app = FastAPI()
    holding, release = add_holding_route(app)

    async def main():
        async with serve(app, storage) as client:
            first = asyncio.create_task(client.post("/hold"))
            await holding.wait()
            refused = await client.post("/hold")
            assert (refused.status_code, refused.headers["Retry-After"]) == (503, "1")
            release.set()
            assert [(await first).status_code, (await client.post("/hold")).status_code] == [200, 200]

    asyncio.run(main())


def test_timeout_of_the_unit_of_work_limits_the_wait(open_lazily):
    storage = open_lazily(pool_size=2, pool_timeout=600)
    app = FastAPI()
    holding, release = add_holding_route(app)
    app.post("/brief", dependencies=[unit_of_work(timeout=0.05)])(lambda: None)

    async def main():
        async with serve(app, storage) as client:
            first = asyncio.create_task(client.post("/hold"))
            await holding.wait()
            assert (await client.post("/brief")).status_code == 503
            release.set()
            await first

    asyncio.run(main())


@pytest.mark.heavy
@pytest.mark.timing
def test_line_that_moves_is_served_beyond_the_pool_timeout(open_lazily):
    app = FastAPI()

    @app.post("/")
    async def report(uow: Unit):
        await call(uow.session.execute, text("SELECT pg_sleep(0.05)"))

    # A full garbage collection can pause a test process for over a second, during which the line does not move.
    assert count_statuses(request_all(app, open_lazily(pool_size=2, pool_timeout=4), *["/"] * 120)) == {200: 120}


@pytest.mark.parametrize("handling", ["propagates", "replaces", "catches"])
def test_line_ends_if_its_requests_time_out(open_lazily, raw, handling):
    storage = open_lazily(pool_size=2, pool_timeout=0.3, lock_timeout=0.1)
    app = FastAPI()
    timed_out = []

    @app.post("/")
    async def report(uow: Unit):
        try:
            await call(uow.nodes.count)
        except StorageTimeoutError as error:
            timed_out.append(None)
            if handling == "propagates":
                raise
            if handling == "replaces":
                raise HTTPException(503) from error
        raise HTTPException(503)

    with raw.transaction():
        raw.execute("LOCK TABLE nodes")
        assert count_statuses(request_all(app, storage, *["/"] * 40)) == {503: 40}
    assert len(timed_out) < 10


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("has_left", [False, True])
def test_waiting_request_starts_with_its_body_unless_its_client_has_left(open_lazily, has_middleware, has_left):
    storage = open_lazily(pool_size=2)
    app = FastAPI()
    holding, release = add_holding_route(app)
    bodies = []
    if has_middleware:
        app.middleware("http")(lambda request, call_next: call_next(request))

    @app.post("/upload")
    async def upload(request: Request, _uow: Unit):
        bodies.append(await request.body())

    async def main():
        messages = asyncio.Queue()
        sent = asyncio.Queue()
        scope = {"type": "http", "method": "POST", "path": "/upload", "query_string": b"", "headers": []}
        async with serve(app, storage) as client:
            first = asyncio.create_task(client.post("/hold"))
            await holding.wait()
            messages.put_nowait({"type": "http.request", "body": b"firmware"})
            second = asyncio.create_task(app(scope, messages.get, sent.put))
            while not messages.empty():  # noqa: ASYNC110
                await asyncio.sleep(0)
            if has_left:
                messages.put_nowait({"type": "http.disconnect"})
                await second
            release.set()
            await asyncio.gather(first, second)
        return sent.get_nowait()["status"]

    assert (asyncio.run(main()), bodies) == ((503, []) if has_left else (200, [b"firmware"]))


def test_blocking_call_in_an_async_handler_does_not_wait_for_the_event_loop(mesh_storage_url):
    storage = MeshStorage.open(settings=Settings(url=mesh_storage_url, pool_size=2), lazy=True)
    app = FastAPI()
    both_have_started = asyncio.Barrier(2)

    @app.post("/")
    async def report(uow: Unit):
        await both_have_started.wait()
        uow.nodes.count()
        await both_have_started.wait()

    assert count_statuses(request_all(app, storage, "/", "/")) == {200: 2}
