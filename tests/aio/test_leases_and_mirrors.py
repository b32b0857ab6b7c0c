"""Async leases and mirrors clean up after cancellation and do not block the event loop."""

import asyncio
import gc
import itertools
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest

from mesh_storage.aio import AsyncLease, AsyncMeshStorage, AsyncMirror
from tests.aio.conftest import RunAtRest, Watch, assert_eventually, put
from tests.support.helpers import HOUR

TTL = timedelta(seconds=0.6)
POLL = 0.005


def background() -> list[asyncio.Task[Any]]:
    return [each for each in asyncio.all_tasks() if "AsyncPeriodicTask" in repr(each.get_coro())]


def leader(storage: AsyncMeshStorage) -> Any:
    return storage.lease("leader", b"a", ttl=HOUR)


async def hold(block: Any, entered: asyncio.Event) -> None:
    async with block as held:
        entered.set()
        await (held if isinstance(held, AsyncMirror) else asyncio.Event()).wait()


@pytest.mark.timing
@pytest.mark.parametrize("block", [leader, lambda storage: storage.mirror("state", poll=POLL)], ids=["lease", "mirror"])
def test_canceling_async_lease_or_mirror_at_any_point_leaks_nothing(
    run_at_rest: RunAtRest, watch: Watch, block: Any
) -> None:
    moments = 40

    async def work(storage: AsyncMeshStorage) -> None:
        held = 0
        started = time.monotonic()
        async with block(storage):
            took = time.monotonic() - started
        for number in itertools.count():
            entered = asyncio.Event()
            task = asyncio.create_task(hold(block(storage), entered))
            asyncio.get_running_loop().call_later(number * took / moments, task.cancel)
            with pytest.raises(asyncio.CancelledError):
                await task
            assert watch.keys() == [], number
            assert not background()
            held += entered.is_set()
            if held >= moments / 2 and number >= moments:
                break

    run_at_rest(work)


# Leases


def test_async_lease_is_released_despite_repeated_cancellation(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        leads = asyncio.Event()
        task = asyncio.create_task(hold(leader(storage), leads))
        await leads.wait()
        assert watch.keys() == ["leader"]
        for _ in range(5):
            task.cancel()
            await asyncio.sleep(0)
        with suppress(asyncio.CancelledError):
            await task
        await assert_eventually(lambda: watch.keys() == [])

    run_at_rest(work)


@pytest.mark.timing
@pytest.mark.usefixtures("frequent_renewals")
def test_canceling_lease_waiters_does_not_affect_current_holder(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.lease("leader", b"holder", ttl=HOUR) as lease:
            tasks = [asyncio.create_task(hold(leader(storage), asyncio.Event())) for _ in range(5)]
            for task in tasks:
                await asyncio.sleep(0.1)
                task.cancel()
            for task in tasks:
                with pytest.raises(asyncio.CancelledError):
                    await task
            assert lease.held
        assert watch.keys() == []

    run_at_rest(work)


@pytest.mark.timing
def test_lease_renewal_task_ends_on_exit_or_garbage_collection(run_at_rest: RunAtRest) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.lease("leader", b"a", ttl=HOUR):
            assert len(background()) == 1
        assert not background()
        dropped: AsyncLease = storage.lease("leader", b"a", ttl=TTL)
        await dropped.__aenter__()
        del dropped
        gc.collect()
        async with storage.lease("leader", b"b", ttl=HOUR, wait=30) as lease:
            assert lease.held
            await assert_eventually(lambda: len(background()) == 1)

    run_at_rest(work)


@pytest.mark.timing
def test_async_lease_is_lost_when_event_loop_blocks_past_ttl(run_at_rest: RunAtRest) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.lease("leader", b"a", ttl=TTL) as lease:
            time.sleep(TTL.total_seconds())  # noqa: ASYNC251 - blocks the loop on purpose
            assert not lease.held
            async with storage.lease("leader", b"b", ttl=HOUR, wait=30) as following:
                assert following.token > lease.token
                await asyncio.sleep(TTL.total_seconds())
                assert following.held
                assert not lease.held

    run_at_rest(work)


# Mirrors


def test_async_mirror_wait_reports_changes_made_while_task_was_busy(run_at_rest: RunAtRest) -> None:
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
                await assert_eventually(lambda: seen == ["a"])
                await put(storage, "b")
                await assert_eventually(lambda: seen == ["a", "b"])
                go_on.set()

    run_at_rest(work)


def test_loading_large_mirror_does_not_block_event_loop(run_at_rest: RunAtRest) -> None:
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
