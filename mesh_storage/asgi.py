"""Long polls that end when their HTTP client disconnects or their server shuts down, for any ASGI framework."""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import Any

from mesh_storage._features.queue.types import LEASE, Delivery
from mesh_storage._util.arguments import Duration
from mesh_storage._util.signals import announce_shutdown
from mesh_storage.aio import AsyncMeshStorage, AsyncStorageView
from mesh_storage.aio._concurrency.primitives import run_to_end
from mesh_storage.aio._features.queue.long_polls import release
from mesh_storage.errors import InvalidInputError

__all__ = ["end_polls_on_signal", "long_poll"]


async def long_poll(  # noqa: C901
    storage: AsyncStorageView,
    receive: Callable[[], Awaitable[Mapping[str, Any]]],
    receiver: str | Iterable[str],
    wait: Duration | None = 30,
    *,
    limit: int = 1,
    lease: Duration = LEASE,
    max_attempts: int = 10,
) -> list[Delivery]:
    """Wait for deliveries like `messages.claim`, but return an empty list as soon as the client disconnects.

    Deliveries that were claimed for a disconnected client are requeued without counting an attempt. Behind a
    middleware that keeps replaying the request's body, the poll works but cannot notice a disconnect.

    Args:
        storage: An async storage, or one of its views.
        receive: The request's ASGI callable, such as `request.receive` in FastAPI. Read the request's body first if
            you need it, because this function discards it.
        receiver: One receiver name, or up to 10,000 names.
        wait: How long to wait for a delivery.
        limit: The maximum number of deliveries to claim.
        lease: The time that the client has to settle them.
        max_attempts: The number of unacknowledged claims after which a delivery is dead-lettered.

    Raises:
        InvalidInputError: An argument is invalid, or `receive` returned a WebSocket frame. Use `messages.subscribe`
            for a WebSocket whose client sends frames.
    """
    if not isinstance(storage, AsyncStorageView):
        raise InvalidInputError(f"storage must be an AsyncMeshStorage, not {type(storage).__name__}", field="storage")
    if not callable(receive):
        raise InvalidInputError("receive must be the ASGI callable, such as request.receive", field="receive")
    # The claim runs in the caller's task, because each further task of a waiting request slows the garbage collector.
    timeout = asyncio.timeout(None)
    may_cancel = False

    async def wait_for_disconnect() -> None:
        try:
            if not await _read_until_disconnect(receive):
                await asyncio.Future()  # The poll continues without noticing a disconnect.
        finally:
            if may_cancel:
                timeout.reschedule(0)

    disconnect = asyncio.create_task(wait_for_disconnect())
    unsent: list[Delivery] = []
    try:
        async with timeout:
            if disconnect.done():  # An eager task factory has already run the task.
                await asyncio.sleep(0)  # A loop of polls must not block the event loop.
                disconnect.result()
                return []
            may_cancel = bool(wait)  # Only a long poll requeues its deliveries when it is cancelled.
            unsent = await storage.messages.claim(
                receiver, limit=limit, lease=lease, max_attempts=max_attempts, wait=wait
            )
            if unsent:
                await asyncio.sleep(0)  # Notice a disconnect that has arrived together with the deliveries.
        if not disconnect.done():
            deliveries, unsent = unsent, []
            return deliveries
    except TimeoutError:
        if not timeout.expired():
            raise
    finally:
        may_cancel = False
        disconnect.cancel()
        if unsent:
            await run_to_end(release, storage._executor.shared, unsent)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
    disconnect.result()
    return []


async def _read_until_disconnect(receive: Callable[[], Awaitable[Mapping[str, Any]]]) -> bool:
    """Return True when the client disconnects, or False if a middleware replays the body and so hides that event."""
    has_whole_body = False
    try:
        while not (event := await receive())["type"].endswith(".disconnect"):
            if event["type"] == "websocket.receive":
                raise InvalidInputError(
                    "asgi.long_poll has consumed a WebSocket frame that it cannot pass on; read the socket yourself, "
                    "and get the deliveries from storage.messages.subscribe() (see docs/websockets.md)",
                    field="receive",
                )
            if has_whole_body:
                return False
            if event.get("more_body"):
                await asyncio.sleep(0)  # `receive` itself may never wait.
            else:
                has_whole_body = event["type"] == "http.request"
    except (RuntimeError, ExceptionGroup) as error:
        # Starlette's middleware rejects the replayed event with a plain RuntimeError, which a task group may wrap.
        if "http.request" not in repr(error):  # pyright: ignore[reportUnknownArgumentType]
            raise
        return False
    return True


@contextmanager
def end_polls_on_signal(storage: AsyncMeshStorage) -> Generator[None]:
    """Call `storage.end_long_polls()` on SIGTERM or SIGINT during the block, and then the server's signal handler.

    Use it around the `yield` of your lifespan, because code after it runs only once all requests have ended. Outside
    the main thread, as under a test client, this function does nothing.
    """
    with announce_shutdown(storage.end_long_polls):
        yield
