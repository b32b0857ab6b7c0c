"""An async storage opens, streams and closes without blocking the event loop or leaking resources."""

import asyncio
import gc
import hashlib
import multiprocessing
import threading
import tracemalloc
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from mesh_storage import ClosedError, Mesh
from mesh_storage.aio import AsyncMeshStorage
from tests.aio.conftest import Run, RunAtRest, Watch, assert_eventually, each_loop, opened, put
from tests.support.helpers import occupied_async
from tests.support.processes import python

pytestmark = each_loop

COLD_START = """
import asyncio, gc, sys, time
from mesh_storage.aio import AsyncMeshStorage

async def tick(gaps):
    last = time.perf_counter()
    while True:
        await asyncio.sleep(0.001)
        now = time.perf_counter()
        gaps.append(now - last)
        last = now

gc.disable()

async def main():
    gaps = []
    ticking = asyncio.create_task(tick(gaps))
    async with AsyncMeshStorage.open("memory:") as storage:
        await storage.health()
    ticking.cancel()
    print(max(gaps))

if sys.argv[1] == "uvloop":
    import uvloop
    uvloop.run(main())
else:
    asyncio.run(main())
"""


@pytest.mark.heavy
def test_async_open_and_close_do_not_block_event_loop(loop: str) -> None:
    # CPU contention from other processes can look like a blocked event loop. Blocking by the library would occur in
    # every run, so the test uses the best of several runs. Each run is a new process, because the first open imports
    # the most modules.
    gaps: list[float] = []
    # The measurement excludes coverage tracing, which slows every line, and full garbage collections, which any
    # allocation can trigger and which take 50 ms once SQLAlchemy is loaded.
    while not gaps or (min(gaps) > 0.05 and len(gaps) < 10):
        gaps.append(float(python(COLD_START, loop)))
    assert min(gaps) <= 0.05, gaps


def test_async_storage_supports_await_async_with_and_concurrent_close(
    run: Run, mesh_storage_url: str, watch: Watch
) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as entered:
            assert (await entered.health()).ok
        awaited = await AsyncMeshStorage.open(mesh_storage_url)
        async with awaited as same:
            assert same is awaited
            assert (await same.health()).ok
            await asyncio.gather(*(same.close() for _ in range(5)))
        await assert_eventually(lambda: watch.connections() == 0)
        with pytest.raises(ClosedError):
            await awaited.health()

    run(main())


def test_closing_async_storage_immediately_fails_tasks_waiting_for_connection(
    run: Run, mesh_storage_url: str, watch: Watch
) -> None:
    async def main() -> None:
        storage = await opened(mesh_storage_url, pool_size=1, pool_timeout=60)
        async with occupied_async(storage) as uow:
            waiters = [asyncio.create_task(put(storage, "never")) for _ in range(3)]
            await asyncio.sleep(0)  # Let the tasks start waiting for the pool.
            await storage.close()
            for ended in await asyncio.wait_for(asyncio.gather(*waiters, return_exceptions=True), 10):
                assert isinstance(ended, ClosedError)
            await uow.state.put("held", b"")
        await assert_eventually(lambda: watch.connections() == 0)
        assert watch.keys() == ["held"]

    run(main())


@pytest.mark.timing
def test_canceled_close_still_stops_embedded_server(run: Run, tmp_path: Path) -> None:
    async def main() -> None:
        storage = await AsyncMeshStorage.open(f"embedded:{tmp_path}")
        await storage.health()
        closing = asyncio.create_task(storage.close())
        await asyncio.sleep(0)
        closing.cancel()
        with suppress(asyncio.CancelledError):
            await closing
        await assert_eventually(lambda: not (tmp_path / "data" / "postmaster.pid").exists())
        with pytest.raises(ClosedError):
            await storage.health()

    run(main())


@pytest.mark.timing
@pytest.mark.parametrize("begun", ["control", "data/postmaster.pid", "data/global/pg_control"])
def test_canceled_open_leaves_no_embedded_server_running(run: Run, tmp_path: Path, begun: str) -> None:
    async def main() -> None:
        opening = asyncio.ensure_future(AsyncMeshStorage.open(f"embedded:{tmp_path}"))
        await assert_eventually((tmp_path / begun).exists, seconds=60)
        opening.cancel()
        with suppress(asyncio.CancelledError):
            await (await opening).close()
        await assert_eventually(lambda: not (tmp_path / "control").exists(), seconds=30)
        assert not (tmp_path / "data" / "postmaster.pid").exists()
        async with AsyncMeshStorage.open(f"embedded:{tmp_path}") as storage:
            assert (await storage.health()).ok

    run(main())


def test_abandoned_async_stream_leaves_no_open_transaction(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        await storage.run(lambda uow: uow.state.put_many({str(number): b"" for number in range(10)}))
        async with storage.begin(read_only=True) as uow:
            async for entry in uow.state.stream(batch_size=2):
                if entry.key == "3":
                    break
            assert not watch.busy()
            assert await uow.state.count() == 10
            rest = uow.state.stream(batch_size=2)
            assert (await anext(rest)).key == "0"
        with pytest.raises(ClosedError):
            [entry async for entry in rest]

    run_at_rest(work)


@pytest.mark.heavy
def test_async_stream_memory_use_stays_bounded(run_at_rest: RunAtRest, watch: Watch) -> None:
    rows = 100_000
    watch.connection.execute(
        "INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp)"
        " SELECT n, 'a', 'b', repeat('x', 100)::bytea, n FROM generate_series(1, %s) AS n",
        [rows],
    )

    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.begin() as uow:
            seen = 0
            gc.collect()
            tracemalloc.start()
            try:
                async for _ in uow.messages.stream(batch_size=1000):
                    seen += 1
                _, peak = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
        assert seen == rows
        assert peak < rows * 100 / 2  # The peak must be less than half the total size of the message contents.

    run_at_rest(work)


def test_join_key_check_does_not_block_event_loop(run_at_rest: RunAtRest, monkeypatch: pytest.MonkeyPatch) -> None:
    hash_, threads = hashlib.scrypt, list[int]()

    def watched(*args: Any, **kwargs: Any) -> bytes:
        threads.append(threading.get_ident())
        return hash_(*args, **kwargs)

    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.begin() as uow:
            mesh = await uow.meshes.add(Mesh(name="m", allow_join=True))
            await uow.meshes.set_join_key(mesh.id, "key")
            monkeypatch.setattr(hashlib, "scrypt", watched)
            assert await uow.meshes.admits(mesh.id, "key")
        assert len(threads) == 1
        assert threading.get_ident() not in threads

    run_at_rest(work)


def test_forked_child_does_not_wait_for_pending_parent_connection(run: Run, mesh_storage_url: str) -> None:
    async def use_and_close(storage: AsyncMeshStorage) -> None:
        await put(storage, "child")
        await asyncio.wait_for(storage.close(), 20)

    async def main() -> int | None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            connecting = asyncio.create_task(put(storage, "parent"))
            await asyncio.sleep(0)
            child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(use_and_close(storage)))
            child.start()
            await connecting
            await asyncio.to_thread(child.join)
            return child.exitcode

    assert run(main()) == 0
