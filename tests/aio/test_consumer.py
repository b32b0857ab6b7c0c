"""Tests of the async consumer: cancellation and handler validation."""

import asyncio
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import pytest

from mesh_storage import Delivery, InvalidInputError, MeshStorageError
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from tests.aio.conftest import Run
from tests.support import helpers
from tests.support.helpers import message, occupied_async


async def with_messages(url: str, count: int, work: Callable[[AsyncMeshStorage], Any]) -> tuple[list[str], int, str]:
    """Send messages and run `work`; return the stored keys, the number of due deliveries and the dead-letter reasons.

    The function also checks that no delivery is still leased.
    """
    async with AsyncMeshStorage.open(url) as storage:
        async with storage.begin() as uow:
            await uow.messages.send_many(message(number) for number in range(1, count + 1))
        await asyncio.wait_for(work(storage), 30)
        async with storage.begin(read_only=True) as uow:
            left = await uow.messages.backlog("b")
            assert left.leased == 0
            dead = (await uow.messages.dead("b")).items
            return [entry.key async for entry in uow.state.stream()], left.due, " ".join(str(e.reason) for e in dead)


@pytest.mark.timing
@pytest.mark.parametrize(
    ("cancellations", "stored", "due"),
    [(1, ["m-1"], 2), (2, [], 3)],
    ids=["once: it ends after the message in hand", "twice: that is cancelled too"],
)
def test_canceling_async_consumer_requeues_unhandled_deliveries(
    run: Run, mesh_storage_url: str, cancellations: int, stored: list[str], due: int
) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        handling = asyncio.Event()

        async def handle(uow: AsyncUnitOfWork, delivery: Delivery) -> None:
            await uow.state.put(delivery.message.id, b"")
            handling.set()
            await asyncio.sleep(0.1 if cancellations == 1 else 3600)

        task = asyncio.create_task(storage.consume("b", handle, batch=3))
        await handling.wait()
        for _ in range(cancellations):
            task.cancel()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        with pytest.raises(asyncio.CancelledError):
            await task

    assert run(with_messages(mesh_storage_url, 3, work)) == (stored, due, "")


def test_second_cancellation_stops_concurrent_handlers_and_requeues_deliveries(run: Run, mesh_storage_url: str) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        begun = asyncio.Barrier(4)

        async def handle(_uow: AsyncUnitOfWork, _delivery: Delivery) -> None:
            await begun.wait()
            await asyncio.Event().wait()

        working = asyncio.create_task(storage.consume("b", handle, concurrency=5))
        await begun.wait()
        working.cancel()
        assert (await asyncio.wait([working], timeout=0.3))[1]
        working.cancel()
        await asyncio.wait([working])
        assert working.cancelled()

    assert run(with_messages(mesh_storage_url, 3, work)) == ([], 3, "")


@pytest.mark.timing
def test_async_consumer_survives_handler_that_awaits_canceled_task(run: Run, mesh_storage_url: str) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        stop = asyncio.Event()

        async def handle(_: AsyncUnitOfWork, delivery: Delivery) -> None:
            if delivery.message.id == "m-1":
                shared = asyncio.create_task(asyncio.sleep(3600))
                shared.cancel()
                await shared
            stop.set()

        await storage.consume("b", handle, max_attempts=1, poll=0.02, stop=stop)

    _, due, reason = run(with_messages(mesh_storage_url, 2, work))
    assert (due, reason[:16]) == (0, "CancelledError: ")


def test_several_async_consumers_handle_each_message_once(run: Run, mesh_storage_url: str) -> None:
    handled: list[str] = []

    async def work(storage: AsyncMeshStorage) -> None:
        stop = asyncio.Event()

        async def handle(_: AsyncUnitOfWork, delivery: Delivery) -> None:
            handled.append(delivery.message.id)
            if len(handled) == 40:
                stop.set()

        await asyncio.gather(*(storage.consume("b", handle, batch=5, stop=stop) for _ in range(4)))

    assert run(with_messages(mesh_storage_url, 40, work)) == ([], 0, "")
    assert sorted(handled) == sorted({f"m-{number}" for number in range(1, 41)})


async def put(uow: AsyncUnitOfWork, *_: object) -> None:
    await uow.state.put("effect", b"")


async def promise(uow: AsyncUnitOfWork, *_: object) -> object:
    return uow.state.put("effect", b"")


async def begin(uow: AsyncUnitOfWork, *_: object) -> object:
    return asyncio.create_task(put(uow))


async def lazy(uow: AsyncUnitOfWork, *_: object) -> Any:
    await uow.state.put("effect", b"")
    yield


class Handler:
    """A callable object whose `__call__` method is a coroutine function."""

    async def __call__(self, uow: AsyncUnitOfWork, *_: object) -> None:
        await put(uow)


@wraps(put)
def decorated(*given: Any) -> Any:
    return put(*given)


HANDLERS: dict[str, tuple[Any, str]] = {
    "an object": (partial(Handler()), ""),
    "a decorated one": (decorated, ""),
    "one that returns a coroutine": (promise, "a coroutine that was never awaited"),
    "one that returns a task": (begin, "may not be done yet"),
    "one whose decorator returns nothing": (wraps(put)(lambda *_: None), "not awaitable"),
}


@pytest.mark.parametrize(("function", "refused"), HANDLERS.values(), ids=list(HANDLERS))
def test_async_handler_returning_unawaited_coroutine_or_task_is_not_committed(
    run: Run, mesh_storage_url: str, function: Any, refused: str
) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        task = asyncio.create_task(storage.consume("b", function, max_attempts=1, poll=0.01))
        settled = False
        while not settled:
            assert not task.done()
            async with storage.begin(read_only=True) as uow:
                backlog = await uow.messages.backlog("b")
            settled = not (backlog.due or backlog.leased)
        task.cancel()
        if refused:
            with pytest.raises(InvalidInputError, match=r"coroutine|done yet"):
                await storage.run(function)

    stored, _, reason = run(with_messages(mesh_storage_url, 1, work))
    assert stored == ([] if refused else ["effect"])
    assert refused in reason


@pytest.mark.parametrize(
    ("function", "words"), [(None, "coroutine function"), (lambda *_: None, "coroutine function"), (lazy, "yield")]
)
def test_async_consume_rejects_invalid_handler_before_claiming_deliveries(
    run: Run, mesh_storage_url: str, function: Any, words: str
) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        with pytest.raises(InvalidInputError, match=words):
            await storage.consume("b", function)
        with pytest.raises(InvalidInputError, match=words):
            await storage.run(function)

    assert run(with_messages(mesh_storage_url, 1, work)) == ([], 1, "")


def test_handler_cannot_use_its_unit_of_work_while_another_task_connects_it(run_at_rest):
    results = []

    async def work(storage):
        stop = asyncio.Event()

        async def handle(uow, _):
            async with occupied_async(storage):  # Hold the only connection, so that the first call waits for it.
                calls = [asyncio.create_task(uow.state.count()) for _ in range(2)]
                await asyncio.wait(calls[1:])
            results.extend(await asyncio.gather(*calls, return_exceptions=True))
            stop.set()

        await storage.messages.send(helpers.message(1))
        await storage.consume("b", handle, concurrency=2, stop=stop)

    run_at_rest(work)
    assert isinstance(results[1], MeshStorageError)
    assert "task" in str(results[1])
