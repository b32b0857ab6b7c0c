"""Canceling a task at any `await` leaves no open transaction, leaked connection or partial write."""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import ExitStack, aclosing, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorageError, Message, SerializationError, StorageTimeoutError, UnavailableError
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.models.base import new_id
from tests.aio.conftest import (
    Run,
    RunAtRest,
    Watch,
    add_nodes,
    assert_at_rest,
    assert_eventually,
    each_loop,
    opened,
    put,
    storage_at_rest,
)
from tests.support.helpers import at_commit, occupied_async
from tests.support.processes import FROZEN_S, frozen
from tests.support.tcp_proxy import Relay, relayed
from tests.support.timing import repeat_if_slow, within

pytestmark = each_loop

ID = new_id("node")


async def cancelled(task: asyncio.Task[Any], times: int = 1) -> None:
    """Cancel a task and wait for it to finish."""
    for _ in range(times):
        task.cancel()
        await asyncio.sleep(0)
    with pytest.raises(asyncio.CancelledError):
        await task


async def cancelled_at_the_lock(task: asyncio.Task[Any], watch: Watch, times: int = 1) -> None:
    """Cancel a task once its statement waits for a lock, and check that the server stops waiting too."""
    await assert_eventually(watch.waiting)
    await cancelled(task, times)
    await assert_eventually(lambda: not watch.waiting() and not watch.busy())


async def write_in_two_places(storage: AsyncMeshStorage, number: int, chance: random.Random) -> None:
    """Run a mix of operations in a transaction that must commit either both of its keys or neither."""
    async with storage.begin(timeout=chance.choice([None, 30.0])) as uow:
        await uow.state.put(f"first {number}", b"")
        with suppress(MeshStorageError):
            async with uow.savepoint():
                await uow.consensus_log.append(1, 1, {"by": number})
        async for _ in uow.messages.stream(batch_size=2):
            if chance.random() < 0.2:
                break
        if chance.random() < 0.3:
            await uow.session.execute(text("SELECT pg_sleep(0.002)"))
        async with uow.savepoint():
            await uow.state.put(f"second {number}", b"")
    async with storage.unit_of_work(read_only=True) as uow:
        assert await uow.state.find(f"second {number}") is not None


async def cancel_at_random(storage: AsyncMeshStorage, numbers: range, chance: random.Random) -> tuple[set[int], int]:
    """Start a task per number and cancel tasks at random; return the completed numbers and the cancel count."""
    tasks = {number: asyncio.create_task(write_in_two_places(storage, number, chance)) for number in numbers}
    hits = 0
    while pending := [task for task in tasks.values() if not task.done()]:
        await asyncio.sleep(chance.choice([0, 0, 0.001, 0.003]))
        victim = chance.choice(pending)
        for _ in range(chance.choice([1, 1, 1, 2])):
            hits += victim.cancel()
            await asyncio.sleep(0)
    ends = await asyncio.gather(*tasks.values(), return_exceptions=True)
    assert [end for end in ends if end is not None and not isinstance(end, asyncio.CancelledError)] == []
    return {number for number, end in zip(numbers, ends, strict=True) if end is None}, hits


@pytest.mark.heavy
def test_random_task_cancellations_leave_no_leaks_or_partial_commits(
    run: Run, mesh_storage_url: str, watch: Watch
) -> None:
    rounds, tasks = 10, 120
    chance = random.Random(7)
    done: set[int] = set()

    async def main() -> int:
        hits = 0
        # Each round starts with an empty pool, so that connection attempts are canceled too.
        for round_ in range(rounds):
            async with storage_at_rest(mesh_storage_url, watch, pool_size=5) as storage:
                await storage.run(fill)
                numbers = range(round_ * tasks, (round_ + 1) * tasks)
                survivors, cancellations = await cancel_at_random(storage, numbers, chance)
                done.update(survivors)
                hits += cancellations
        return hits

    async def fill(uow: AsyncUnitOfWork) -> None:
        await uow.messages.store_many(
            Message(id=str(number), from_node="a", to_node="b", content=b"", timestamp=number) for number in range(7)
        )

    assert run(main()) >= 1000
    committed = watch.keys()
    first, second = ({key for key in committed if key.startswith(name)} for name in ("first", "second"))
    assert {key.split()[1] for key in first} == {key.split()[1] for key in second}
    assert {f"first {number}" for number in done} <= first


# Cancellation while a statement waits on the server


@pytest.mark.parametrize("times", [1, 2, 3])
def test_canceling_task_during_lock_wait_cancels_its_statement(
    run_at_rest: RunAtRest, watch: Watch, times: int
) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        await put(storage, "before")
        with watch.locked("mesh_state"):
            await cancelled_at_the_lock(asyncio.create_task(put(storage, "never")), watch, times)
            async with storage.begin() as uow:
                await uow.node_states.put("goes on", {})
        assert watch.keys() == ["before"]

    run_at_rest(work)


@pytest.mark.parametrize("times", [1, 2])
def test_canceling_task_during_blocked_commit_rolls_back_transaction(
    run_at_rest: RunAtRest, watch: Watch, times: int
) -> None:
    at_commit(watch.connection, "mesh_state", "PERFORM pg_advisory_xact_lock_shared(42)")

    async def work(storage: AsyncMeshStorage) -> None:
        watch.other.execute("SELECT pg_advisory_lock(42)")
        await cancelled_at_the_lock(asyncio.create_task(put(storage, "never")), watch, times)
        watch.other.execute("SELECT pg_advisory_unlock(42)")
        await put(storage, "after")
        assert watch.keys() == ["after"]

    run_at_rest(work)


@pytest.mark.parametrize("times", [1, 2])
@pytest.mark.parametrize("when", ["before the rows", "behind the rows"])
def test_canceling_task_during_add_many_stores_no_rows(
    run_at_rest: RunAtRest, watch: Watch, when: str, times: int
) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        await add_nodes(storage, 0, "warm")
        with watch.locked("nodes" if when == "before the rows" else "mesh"):
            watch.other.execute("INSERT INTO nodes (node_id, node_name, ip_address) VALUES (%s, 'late', '::1')", [ID])
            last = ["late"] if when == "behind the rows" else []
            task = asyncio.create_task(add_nodes(storage, 20_000, *last))
            await cancelled_at_the_lock(task, watch, times)
            watch.other.execute("DELETE FROM nodes WHERE node_id = %s", [ID])
        async with storage.begin() as uow:
            assert await uow.nodes.count() == 1

    run_at_rest(work)


def test_canceling_task_during_stream_releases_connection(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        await put(storage, "a")
        await put(storage, "b")
        reached, go_on = asyncio.Event(), asyncio.Event()

        async def read() -> None:
            async with storage.begin() as uow:
                async for _ in uow.state.stream(batch_size=1):
                    await uow.commit()  # Commit so that the test can lock the table.
                    reached.set()
                    await go_on.wait()

        for between_rows in (True, False):
            reached.clear()
            task = asyncio.create_task(read())
            await reached.wait()
            if between_rows:
                await cancelled(task)
            else:
                with watch.locked("mesh_state"):
                    go_on.set()
                    await cancelled_at_the_lock(task, watch)

    run_at_rest(work)


@pytest.mark.heavy
@pytest.mark.parametrize("rows", [0, 10_000])
def test_canceling_task_during_watch_releases_connection(run_at_rest: RunAtRest, watch: Watch, rows: int) -> None:
    watch.other.execute("INSERT INTO mesh_state (key, value) SELECT n, 'x' FROM generate_series(1, %s) n", [rows])

    async def work(storage: AsyncMeshStorage) -> None:
        async def follow(*, on: bool) -> int:
            seen = 0
            async with aclosing(storage.watch("state", poll=0.02)) as batches:
                async for batch in batches:
                    seen += len(batch.changes)
                    if not (batch.more or on):
                        break
            return seen

        begun = time.monotonic()
        assert await follow(on=False) == rows
        whole = time.monotonic() - begun
        for share in range(25):
            task = asyncio.create_task(follow(on=True))
            await asyncio.sleep(whole * share / 20)
            await cancelled(task)
            async with storage.begin(read_only=True) as uow:
                assert await uow.state.count() == rows

    run_at_rest(work)


# Cancellation while the task waits in the client


def test_canceling_task_waiting_for_pool_leaks_no_connection(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with occupied_async(storage) as held:
            tasks = [asyncio.create_task(put(storage, f"waiter {number}")) for number in range(10)]
            await asyncio.sleep(0)  # Let all tasks start waiting for the pool.
            for task in tasks[:9]:
                await cancelled(task)
            await held.state.put("held", b"")
            assert not tasks[9].done()
        # The connection is released and its waiter is canceled in the same event loop iteration.
        tasks[9].cancel()
        with suppress(asyncio.CancelledError):
            await tasks[9]
        assert set(watch.keys()) <= {"held", "waiter 9"}

    run_at_rest(work)


def test_canceling_task_while_connecting_leaves_pool_usable(
    run: Run, mesh_storage_url: str, watch: Watch, tmp_path: Path
) -> None:
    kinds: list[dict[str, Any]] = [{}, {"timeout": 30.0}, {"isolation": "serializable"}, {"read_only": True}]

    async def main(relay: Relay) -> None:
        async with opened(relay.url, pool_size=len(kinds), connect_timeout=2) as storage:
            relay.cut()
            before = len(relay._open)
            tasks = [asyncio.create_task(put(storage, "never", **given)) for given in kinds * 2]
            # The relay opens two sockets per connection.
            await assert_eventually(lambda: len(relay._open) == before + 2 * len(kinds))
            for task in tasks:
                await cancelled(task)
            relay.mend()
            await put(storage, "after")
            await assert_at_rest(storage, watch)
        assert watch.keys() == ["after"]

    with relayed(mesh_storage_url, tmp_path) as relay:
        run(main(relay))


@pytest.mark.timing
@pytest.mark.parametrize("times", [1, 2, 3])
def test_canceling_idle_task_inside_savepoint_rolls_back_whole_transaction(
    run_at_rest: RunAtRest, watch: Watch, times: int
) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        reached = asyncio.Event()

        async def write() -> None:
            async with storage.begin() as uow:
                await uow.state.put("outer", b"")
                async with uow.savepoint():
                    await uow.state.put("inner", b"")
                    reached.set()
                    await asyncio.sleep(3600)

        task = asyncio.create_task(write())
        await reached.wait()
        await cancelled(task, times)
        await assert_eventually(lambda: not watch.busy())
        assert watch.keys() == []

    run_at_rest(work)


def test_canceling_run_during_retry_backoff_commits_nothing(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        tried = 0

        async def fail(uow: AsyncUnitOfWork) -> None:
            nonlocal tried
            tried += 1
            await uow.state.put("never", b"")
            raise SerializationError

        task = asyncio.create_task(storage.run(fail, attempts=1_000))
        await assert_eventually(lambda: tried == 3)
        await cancelled(task)
        assert watch.keys() == []

    run_at_rest(work)


# Cancellation of part of a task by `asyncio.timeout`


def test_asyncio_timeout_inside_savepoint_rolls_back_only_that_savepoint(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        async with storage.begin() as uow:
            await uow.state.put("kept", b"")
            with watch.locked("mesh_node_state"), pytest.raises(TimeoutError):
                async with uow.savepoint(), asyncio.timeout(None) as limit:
                    await uow.state.put("undone", b"")
                    limit.reschedule(asyncio.get_running_loop().time() + 0.05)
                    await uow.node_states.put("waits", {})
            await uow.state.put("kept too", b"")
        assert watch.keys() == ["kept", "kept too"]

    run_at_rest(work)


@pytest.mark.timing
def test_asyncio_timeout_during_statement_prevents_commit(run_at_rest: RunAtRest, watch: Watch) -> None:
    async def work(storage: AsyncMeshStorage) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05), storage.begin() as uow:
                await uow.state.put("never", b"")
                await uow.session.execute(text("SELECT pg_sleep(100)"))
        await assert_eventually(lambda: not watch.busy())
        with pytest.raises(MeshStorageError) as refused:
            async with storage.begin() as uow:
                await uow.state.put("never", b"")
                with watch.locked("mesh_node_state"), pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.05):
                        await uow.node_states.put("waits", {})
        assert not isinstance(refused.value, StorageTimeoutError)
        assert isinstance(refused.value.__cause__, UnavailableError)
        await put(storage, "after")
        assert watch.keys() == ["after"]

    run_at_rest(work)


# Cancellation while the server is frozen


async def call(uow: AsyncUnitOfWork, freeze: Callable[[float], None]) -> None:
    freeze(0.1)
    await uow.state.put("k", b"")


async def send_much(uow: AsyncUnitOfWork, freeze: Callable[[float], None]) -> None:
    freeze(0.5)
    await uow.state.put("k", bytes(60_000_000))  # This value is larger than the socket buffer.


async def pause(uow: AsyncUnitOfWork, freeze: Callable[[float], None]) -> None:
    await uow.state.put("k", b"")
    freeze(0.1)
    await asyncio.sleep(FROZEN_S)


async def undo(uow: AsyncUnitOfWork, freeze: Callable[[float], None]) -> None:
    async with uow.savepoint():
        await uow.session.execute(text("SELECT 1"))
        freeze(0.1)
        raise ValueError


@pytest.mark.timing
@pytest.mark.parametrize(("act", "timeout"), [(call, 0.5), (send_much, None), (pause, None), (undo, None)])
@repeat_if_slow
def test_task_cancellation_does_not_hang_when_server_is_frozen(run: Run, act: Any, timeout: float | None) -> None:
    async def main() -> None:
        def freeze(cancel_after: float) -> None:
            thaw.enter_context(frozen(pid))
            limit.reschedule(asyncio.get_running_loop().time() + cancel_after)

        async with AsyncMeshStorage.open("memory:") as storage:
            with within(3), ExitStack() as thaw, pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as limit, storage.begin(timeout=timeout) as uow:
                    pid = await uow.session.scalar(text("SELECT pg_backend_pid()"))
                    await act(uow, freeze)
            health = await storage.health()
            assert (health.ok, health.pool_in_use) == (True, 0)

    run(main())
