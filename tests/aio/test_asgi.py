"""Long polls that follow the connection of an ASGI client."""

import asyncio

import pytest
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import Response

from mesh_storage import InvalidInputError, asgi
from mesh_storage.aio import AsyncMeshStorage
from tests.support.helpers import ids, listening, message, refused

DISCONNECT = {"type": "http.disconnect"}


@pytest.fixture
def run(mesh_storage_url):
    async def serve(handle):
        events = asyncio.Queue()
        events.put_nowait({"type": "http.request"})
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, asyncio.timeout(60):
            await handle(storage, events)
            assert not asyncio.current_task().cancelling()

    return lambda handle: asyncio.run(serve(handle))


def test_connected_client_gets_deliveries_with_the_options_of_claim(run):
    async def handle(storage, events):
        assert await asgi.long_poll(storage, events.get, "b", wait=0.01) == []
        await storage.messages.send_many(map(message, (1, 2, 3)), delay=0.1)
        view = storage.with_options(timeout=30)
        assert ids(await asgi.long_poll(view, events.get, ["a", "b"], limit=2, lease=60)) == ["m-1", "m-2"]
        with refused("limit"):
            await asgi.long_poll(storage, events.get, "b", limit=0)
        with refused("receive"):
            await asgi.long_poll(storage, events, "b")
        with refused("storage"):
            await asgi.long_poll(storage.messages, events.get, "b")

    run(handle)


@pytest.mark.parametrize("wait", [0, 3600])
@pytest.mark.parametrize("moment", ["at the start", "without a command", "after the claim"])
def test_disconnected_client_leaves_its_command_and_uses_no_attempt(run, moment, wait):
    async def handle(storage, events):
        def disconnect(_connection, _cursor, statement, *_):
            if "claimed AS" in statement:
                events.put_nowait(DISCONNECT)

        if moment == "at the start":
            events.put_nowait(DISCONNECT)
        if moment != "without a command":
            await storage.messages.send(message(1))
        with listening("after_cursor_execute", disconnect):
            assert await asgi.long_poll(storage, events.get, "b", wait=wait, lease=3600) == []
        await storage.messages.send(message(1))
        assert [delivery.attempts for delivery in await storage.messages.claim("b", wait=30)] == [1]

    run(handle)


def test_cancellation_and_errors_of_receive_reach_the_caller(run):
    async def fail():
        raise ConnectionError

    async def handle(storage, events):
        with pytest.raises(ConnectionError):
            await asgi.long_poll(storage, fail, "b", wait=3600)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asgi.long_poll(storage, events.get, "b", wait=3600), 0.05)

    run(handle)


def test_disconnect_seen_by_eager_task_ends_the_poll(run):
    async def handle(storage, events):
        events.put_nowait(DISCONNECT)
        loop = asyncio.get_running_loop()
        loop.set_task_factory(asyncio.eager_task_factory)
        try:
            assert await asgi.long_poll(storage, events.get, "b", wait=3600) == []
        finally:
            loop.set_task_factory(None)

    run(handle)


def test_timeout_error_of_claim_is_not_taken_for_a_disconnect(run):
    def list_receivers():
        yield "b"
        raise TimeoutError("injected")

    async def handle(storage, events):
        with pytest.raises(TimeoutError, match="injected"):
            await asgi.long_poll(storage, events.get, list_receivers())

    run(handle)


@pytest.mark.parametrize("has_middleware", [False, True])
def test_poll_works_when_the_body_is_replayed(run, has_middleware):
    async def replay():
        return {"type": "http.request", "body": b"{}"}

    async def restore_body(request, call_next):
        await request.body()
        return await call_next(request)

    async def handle(storage, _):
        async def claim(scope, receive, send):
            claimed.extend(await asgi.long_poll(storage, receive, "b"))
            await Response()(scope, receive, send)

        claimed = []
        await storage.messages.send(message(1), delay=0.1)
        app = BaseHTTPMiddleware(claim, restore_body) if has_middleware else claim
        await app({"type": "http"}, replay, asyncio.Queue().put)
        assert ids(claimed) == ["m-1"]

    run(handle)


def test_websocket_works_until_its_client_sends_a_frame(run):
    async def handle(storage, _):
        events = asyncio.Queue()
        events.put_nowait({"type": "websocket.connect"})
        await storage.messages.send(message(1), delay=0.1)
        assert ids(await asgi.long_poll(storage, events.get, "b")) == ["m-1"]
        events.put_nowait({"type": "websocket.receive", "text": "heartbeat"})
        with pytest.raises(InvalidInputError, match=r"messages\.subscribe"):
            await asgi.long_poll(storage, events.get, "b")

    run(handle)
