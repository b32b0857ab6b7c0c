"""Leases in tasks: cancelled at any moment, ended with the block, and lost while the event loop stands still."""

from __future__ import annotations

import asyncio
import gc
import itertools
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest

from mesh_storage.aio import AsyncLease, AsyncMeshStorage
from tests.aio.conftest import RunAtRest, Watch, eventually
from tests.given import HOUR

TTL = timedelta(seconds=0.6)


def renewing() -> list[asyncio.Task[Any]]:
    return [each for each in asyncio.all_tasks() if "AsyncRepeated" in repr(each.get_coro())]


async def lead(storage: AsyncMeshStorage, leads: asyncio.Event) -> None:
    async with storage.lease("leader", b"a", ttl=HOUR):
        leads.set()
        await asyncio.Event().wait()


def test_cancelled_at_any_moment_it_leaves_nothing(run_at_rest: RunAtRest, watch: Watch) -> None:
    moments = 40

    async def work(storage: AsyncMeshStorage) -> None:
        led = 0
        started = time.monotonic()
        async with storage.lease("leader", b"a", ttl=HOUR):
            took = time.monotonic() - started
        for number in itertools.count():
            leads = asyncio.Event()
            task = asyncio.create_task(lead(storage, leads))
            asyncio.get_running_loop().call_later(number * took / moments, task.cancel)
            with pytest.raises(asyncio.CancelledError):
                await task
            assert watch.keys() == [], number
            assert not renewing()
            led += leads.is_set()
            if led >= 5 and number >= moments:
                break

    run_at_rest(work)


def test_cancelled_twice_it_is_given_back_all_the_same(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        leads = asyncio.Event()
        task = asyncio.create_task(lead(storage, leads))
        await leads.wait()
        assert watch.keys() == ["leader"]
        for _ in range(5):
            task.cancel()
            await asyncio.sleep(0)
        with suppress(asyncio.CancelledError):
            await task
        await eventually(lambda: watch.keys() == [])

    run_at_rest(work)


def test_cancelled_while_it_waits_it_does_not_disturb_the_holder(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.lease("leader", b"holder", ttl=TTL) as lease:
            tasks = [asyncio.create_task(lead(storage, asyncio.Event())) for _ in range(5)]
            for task in tasks:
                await asyncio.sleep(0.1)
                task.cancel()
            for task in tasks:
                with pytest.raises(asyncio.CancelledError):
                    await task
            assert lease.held
        assert watch.keys() == []

    run_at_rest(work)


def test_the_task_ends_with_the_block_or_the_lease(run_at_rest: RunAtRest) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.lease("leader", b"a", ttl=HOUR):
            assert len(renewing()) == 1
        assert not renewing()
        dropped: AsyncLease = storage.lease("leader", b"a", ttl=TTL)
        await dropped.__aenter__()
        del dropped
        gc.collect()
        async with storage.lease("leader", b"b", ttl=HOUR, wait=TTL.total_seconds() + 1) as lease:
            assert lease.held
            await eventually(lambda: len(renewing()) == 1)

    run_at_rest(work)


def test_it_is_lost_while_the_event_loop_stands_still(run_at_rest: RunAtRest) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.lease("leader", b"a", ttl=TTL) as lease:
            time.sleep(TTL.total_seconds())  # noqa: ASYNC251 - this is what must not be done
            assert not lease.held
            async with storage.lease("leader", b"b", ttl=HOUR, wait=5) as following:
                assert following.token > lease.token
                await asyncio.sleep(TTL.total_seconds())
                assert following.held
                assert not lease.held

    run_at_rest(work)
