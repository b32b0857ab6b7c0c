"""A server that stands still keeps no task longer than its timeout, and what runs in the background is cleared up."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import StorageTimeoutError
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.aio.postgres import concurrency
from tests.aio.conftest import Run, opened, put
from tests.conftest import FROZEN_S, frozen
from tests.processes import eventually, has_ended

Freeze = Callable[[AsyncUnitOfWork], Awaitable[None]]


async def backend(uow: AsyncUnitOfWork) -> int:
    return int((await uow.session.execute(text("SELECT pg_backend_pid()"))).scalar_one())


async def by_a_repository(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(StorageTimeoutError):
        async with storage.begin(timeout=0.3) as uow:
            await freeze(uow)
            await uow.state.put("k", b"")


async def by_the_session(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(StorageTimeoutError):
        async with storage.begin(timeout=0.3) as uow:
            await freeze(uow)
            await uow.session.execute(text("SELECT 1"))


async def in_the_commit(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(StorageTimeoutError):
        async with storage.begin(timeout=0.3) as uow:
            await uow.state.put("k", b"")
            await freeze(uow)


async def in_the_rollback(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    async with storage.unit_of_work(timeout=0.3) as uow:
        await uow.state.put("k", b"")
        await freeze(uow)


async def cancelled(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1), storage.begin(timeout=0.3) as uow:
            await freeze(uow)
            await uow.state.put("k", b"")


async def cancelled_between_two_calls(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1), storage.begin() as uow:
            await uow.state.put("k", b"")
            await freeze(uow)
            await asyncio.sleep(FROZEN_S)


async def cancelled_in_the_undoing(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit, storage.begin() as uow, uow.savepoint():
            await freeze(uow)
            limit.reschedule(asyncio.get_running_loop().time() + 0.1)
            raise ValueError


async def cancelled_while_much_is_sent(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5), storage.begin() as uow:
            await freeze(uow)
            await uow.state.put("k", bytes(60_000_000))  # more than the socket takes


async def a_timeout_while_much_is_sent(storage: AsyncMeshStorage, freeze: Freeze) -> None:
    with pytest.raises(StorageTimeoutError):
        async with storage.begin(timeout=0.5) as uow:
            await freeze(uow)
            await uow.state.put("k", bytes(60_000_000))


ACTS = [
    by_a_repository,
    by_the_session,
    in_the_commit,
    in_the_rollback,
    cancelled,
    cancelled_between_two_calls,
    cancelled_in_the_undoing,
    cancelled_while_much_is_sent,
    a_timeout_while_much_is_sent,
]


@pytest.mark.slow
@pytest.mark.parametrize("act", ACTS)
def test_a_server_that_stands_still_keeps_nobody_longer_than_the_timeout(
    run: Run, act: Callable[[AsyncMeshStorage, Freeze], Awaitable[None]]
) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open("memory:") as storage:
            with ExitStack() as thaw:

                async def freeze(uow: AsyncUnitOfWork) -> None:
                    thaw.enter_context(frozen(await backend(uow)))

                begun = time.monotonic()
                await act(storage, freeze)
                assert time.monotonic() - begun < FROZEN_S / 2
            health = await storage.health()
            assert (health.ok, health.pool_in_use) == (True, 0)

    run(main())


@pytest.mark.slow
def test_of_a_server_that_stands_still_health_tells_soon(run: Run) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open("memory:") as storage:
            async with storage.begin() as uow:
                pid = await backend(uow)
            with frozen(pid):
                begun = time.monotonic()
                health = await storage.health()
                assert time.monotonic() - begun < FROZEN_S / 2
            assert (health.ok, health.connected, type(health.error)) == (False, False, StorageTimeoutError)

    run(main())


def test_a_connection_in_doubt_is_never_lent_again(run: Run, mesh_storage_url: str) -> None:
    async def main() -> None:
        async with opened(mesh_storage_url, pool_size=1) as storage:
            with pytest.raises(StorageTimeoutError):
                async with storage.begin(timeout=0.2) as uow:
                    pid = await backend(uow)
                    await uow.session.execute(text("SELECT pg_sleep(30)"))
            async with storage.begin() as uow:
                assert await backend(uow) != pid
            assert await asyncio.to_thread(eventually, lambda: has_ended(mesh_storage_url, pid)), "it is kept"

    run(main())


def test_an_ordinary_unit_of_work_takes_no_task_of_its_own_and_leaves_none(run: Run, mesh_storage_url: str) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        made = list[asyncio.Task[Any]]()

        def note(loop: asyncio.AbstractEventLoop, work: Any, **more: Any) -> asyncio.Task[Any]:
            made.append(asyncio.Task(work, loop=loop, **more))
            return made[-1]

        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await put(storage, "k")  # It connects, which is a task.
            loop.set_task_factory(note)
            await put(storage, "k")
            async with storage.unit_of_work(read_only=True) as uow:
                assert (await uow.state.get("k")).value == b""
            loop.set_task_factory(None)
            assert made == []
            assert [task for task in concurrency._background if task.done()] == []
            assert not concurrency._unfinished.get(storage._pool._slots)

    run(main())
