"""Mirrors in tasks: cancelled at any moment they leave nothing, and each task that waits learns of each change."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

from mesh_storage.aio import AsyncMeshStorage
from tests.aio.conftest import RunAtRest, eventually, put

POLL = 0.005


def following() -> list[asyncio.Task[Any]]:
    return [each for each in asyncio.all_tasks() if "AsyncRepeated" in repr(each.get_coro())]


def test_cancelled_at_any_moment_it_leaves_nothing(run_at_rest: RunAtRest) -> None:
    moments = 40

    async def hold(storage: AsyncMeshStorage) -> None:
        async with storage.mirror("state", poll=POLL) as mirror:
            await mirror.wait()

    async def work(storage: AsyncMeshStorage) -> None:
        started = time.monotonic()
        async with storage.mirror("state"):
            took = time.monotonic() - started
        for number in range(moments):
            task = asyncio.create_task(hold(storage))
            asyncio.get_running_loop().call_later(2 * number * took / moments, task.cancel)
            with pytest.raises(asyncio.CancelledError):
                await task
            assert not following()

    run_at_rest(work)


def test_each_task_that_waits_learns_of_each_change_also_while_it_works(run_at_rest: RunAtRest) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.mirror("state", poll=POLL) as mirror:
            go_on, seen = asyncio.Event(), list[str]()

            async def be_slow() -> None:
                await mirror.wait()
                await go_on.wait()
                assert await mirror.wait(0), "the second change came meanwhile"

            async def be_quick() -> None:
                for _ in range(2):
                    await mirror.wait()
                    seen[:] = mirror

            async with asyncio.TaskGroup() as group:
                group.create_task(be_slow())
                group.create_task(be_quick())
                await put(storage, "a")
                await eventually(lambda: seen == ["a"])
                await put(storage, "b")
                await eventually(lambda: seen == ["a", "b"])
                go_on.set()

    run_at_rest(work)


def test_filling_a_large_one_lets_others_of_the_event_loop_go_on(run_at_rest: RunAtRest) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.begin() as uow:
            await uow.routing_table.replace_all({f"{n}": n for n in range(20_000)})
        turns = 0

        async def count() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        counting = asyncio.create_task(count())
        async with storage.mirror("routing_table") as mirror:
            counting.cancel()
            assert len(mirror) == 20_000
        assert turns >= 20_000 / 250

    run_at_rest(work)
