"""Concurrent tasks share the pool and the event loop, but must not share a unit of work."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorageError, Node
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.aio._concurrency import primitives as concurrency
from tests.aio.conftest import Run, RunAtRest, Watch, assert_eventually, put


def test_200_tasks_share_pool_of_ten_connections(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        # Wait until the connection that checked the schema has closed.
        await assert_eventually(lambda: watch.connections() == 0)
        counts = set[int]()

        async def write(number: int) -> None:
            async with storage.begin() as uow:
                await uow.state.put(f"{number:03}", b"")
                counts.add(watch.connections())

        await asyncio.gather(*map(write, range(200)))
        assert 1 < max(counts) <= 10
        assert watch.keys() == [f"{number:03}" for number in range(200)]

    run_at_rest(work, pool_size=10)


async def enter_savepoint(uow: AsyncUnitOfWork) -> None:
    async with uow.savepoint():
        pass


async def read_stream(uow: AsyncUnitOfWork) -> None:
    async for _ in uow.messages.stream():
        pass


INTRUSIONS: dict[str, Callable[[AsyncUnitOfWork], Awaitable[object]]] = {
    "a call": lambda uow: uow.state.put("intruder", b""),
    "a stream": read_stream,
    "a savepoint": enter_savepoint,
    "the session": lambda uow: uow.session.execute(text("SELECT 1")),
    "commit": lambda uow: uow.commit(),
    "rollback": lambda uow: uow.rollback(),
}


@pytest.mark.parametrize("intrude", INTRUSIONS.values(), ids=list(INTRUSIONS))
def test_concurrent_use_of_unit_of_work_by_two_tasks_raises_error(
    run_at_rest: RunAtRest, watch: Watch, intrude: Callable[[AsyncUnitOfWork], Awaitable[object]]
) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.begin() as uow:
            await uow.state.put("first", b"")
            with watch.locked("mesh_node_state"):
                owner = asyncio.create_task(uow.node_states.put("n", {}))
                await assert_eventually(watch.waiting)
                async with asyncio.timeout(30):  # The second call must fail without waiting for the first call.
                    with pytest.raises(MeshStorageError, match="two threads or tasks") as error:
                        await intrude(uow)
            assert type(error.value) is MeshStorageError
            await owner
            await uow.state.put("second", b"")
        assert watch.keys() == ["first", "second"]
        async with storage.begin() as uow:
            assert (await uow.node_states.get("n")).state == {}

    run_at_rest(work, lock_timeout=0, statement_timeout=0)


def test_task_outliving_its_unit_of_work_does_not_affect_later_transactions(
    run_at_rest: RunAtRest, watch: Watch
) -> None:
    """When one call in `asyncio.gather` fails, the remaining calls keep running after the block has exited."""

    async def work(storage: AsyncMeshStorage) -> None:
        for number in range(10):
            with pytest.raises(MeshStorageError, match="two threads or tasks"):
                async with storage.begin() as uow:
                    await asyncio.gather(*(uow.state.put(f"lost {n}", b"") for n in range(3)))
            await asyncio.wait_for(put(storage, f"kept {number}"), 30)
        assert watch.keys() == [f"kept {number}" for number in range(10)]

    run_at_rest(work, pool_size=10)


def test_canceling_add_many_while_it_populates_objects_prevents_commit(run_at_rest: RunAtRest) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        nodes = [Node(name=f"n-{number}", ip_address="10.0.0.1") for number in range(5000)]
        async with storage.unit_of_work() as uow:
            task = asyncio.create_task(uow.nodes.add_many(nodes))
            while nodes[0].id is None:  # noqa: ASYNC110 - must react immediately
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            with pytest.raises(MeshStorageError):
                await uow.commit()
        assert await storage.run(lambda uow: uow.nodes.count()) == 0

    run_at_rest(work)


def test_simple_async_unit_of_work_creates_no_extra_tasks(run: Run, mesh_storage_url: str) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        made = list[asyncio.Task[Any]]()

        def note(loop: asyncio.AbstractEventLoop, work: Any, **more: Any) -> asyncio.Task[Any]:
            made.append(asyncio.Task(work, loop=loop, **more))
            return made[-1]

        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await put(storage, "k")  # Open the connection first, because connecting uses a task.
            loop.set_task_factory(note)
            await put(storage, "k")
            async with storage.unit_of_work(read_only=True) as uow:
                assert (await uow.state.get("k")).value == b""
            loop.set_task_factory(None)
            assert made == []
            assert [task for task in concurrency._background if task.done()] == []
            assert not concurrency._unfinished.get(storage._pool._semaphore)

    run(main())
