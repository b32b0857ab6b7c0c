"""Batches and long polls under task cancellation, signals and forks."""

import asyncio
import gc
import signal
import threading
from contextvars import ContextVar
from functools import partial

import psycopg
import pytest
import sqlalchemy

from mesh_storage import MeshStorage, MeshStorageError, asgi
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.aio._features.queue.long_polls import release
from tests.support import batches, reusable_database
from tests.support.batches import outcomes, started
from tests.support.helpers import at_once, executed, message, occupied, opened, trigger
from tests.support.processes import eventually, holds_in_a_child

mesh_storage_url = reusable_database.mesh_storage_url
always_batched = batches.always_batched

WAITING = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
GATE = "PERFORM pg_advisory_xact_lock_shared(7); RETURN NULL;"


@pytest.mark.parametrize("steps", range(8))
def test_cancelling_a_task_at_any_step_does_not_affect_the_other_callers(mesh_storage_url: str, steps: int) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await asyncio.gather(*(storage.state.find("warm") for _ in range(9)))
            tasks = [asyncio.create_task(storage.state.put(f"k{n // 2}", b"%d" % n)) for n in range(40)]
            for _ in range(steps):
                await asyncio.sleep(0)
            for task in tasks[10::2]:  # The first five keys run separately; cancelling them could reorder their writes.
                task.cancel()
            assert [(await task).value for task in tasks[1::2]] == [b"%d" % n for n in range(1, 40, 2)]
            assert [each.value async for each in storage.state.stream()] == [
                b"%d" % (2 * n + 1) for n in sorted(range(20), key=str)
            ]

    asyncio.run(main())


@pytest.mark.one_server
@pytest.mark.parametrize("moment", ["waiting", "claiming"])
def test_cancelled_long_poll_leaves_no_lease_and_costs_no_attempt(mesh_storage_url: str, raw, moment: str) -> None:
    async def main(gate: psycopg.Connection) -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            polling = asyncio.create_task(storage.messages.claim("b", wait=600))
            await asyncio.to_thread(eventually, lambda: batches.waiting_calls(storage) == 1)
            if moment == "claiming":
                await storage.messages.send(message(1))
                await asyncio.to_thread(eventually, lambda: raw.execute(WAITING).fetchall())
            polling.cancel()
            await asyncio.wait([polling], timeout=0.01)
            gate.commit()
            with pytest.raises(asyncio.CancelledError):
                await polling
            await storage.messages.send(message(1))

    with (
        trigger(raw, GATE, "TRIGGER injected AFTER UPDATE ON mesh_deliveries FOR EACH ROW"),
        psycopg.connect(mesh_storage_url) as gate,
    ):
        gate.execute("SELECT pg_advisory_xact_lock(7)")
        asyncio.run(main(gate))
    assert raw.execute("SELECT state, attempts, token > 0 FROM mesh_deliveries").fetchall() == [
        ("queued", 0, moment == "claiming")
    ]


@pytest.mark.one_server
def test_interrupted_sync_long_poll_leaves_no_lease_and_costs_no_attempt(mesh_storage_url: str, raw) -> None:
    def interrupt() -> None:
        assert eventually(lambda: raw.execute(WAITING).fetchall())
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    with (
        trigger(raw, GATE, "TRIGGER injected AFTER UPDATE ON mesh_deliveries FOR EACH ROW"),
        opened(mesh_storage_url) as storage,
        psycopg.connect(mesh_storage_url) as gate,
    ):
        gate.execute("SELECT pg_advisory_xact_lock(7)")
        storage.messages.send(message(1))
        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            storage.messages.claim("b", wait=600)
        thread.join()
    assert raw.execute("SELECT state, attempts, token > 0 FROM mesh_deliveries").fetchall() == [("queued", 0, True)]


def test_signal_handler_can_write_the_key_of_the_interrupted_call(mesh_storage: MeshStorage) -> None:
    def interrupt(*_: object) -> None:
        if not handled:
            handled.append(None)
            signal.raise_signal(signal.SIGUSR1)

    handled: list[object] = []
    previous = signal.signal(signal.SIGUSR1, lambda *_: handled.append(mesh_storage.state.put("a", b"handler").value))
    sqlalchemy.event.listen(sqlalchemy.Engine, "before_cursor_execute", interrupt)
    try:
        assert mesh_storage.state.put("a", b"main").value == b"main"
    finally:
        sqlalchemy.event.remove(sqlalchemy.Engine, "before_cursor_execute", interrupt)
        signal.signal(signal.SIGUSR1, previous)
    assert handled == [None, b"handler"]


@pytest.mark.usefixtures("always_batched")
def test_batch_does_not_run_in_the_context_of_one_of_its_callers(mesh_storage_url: str) -> None:
    tenant, seen = ContextVar("tenant", default=None), set()

    def put(key: str) -> None:
        tenant.set(key)
        storage.state.put(key, b"")

    def note(*_: object) -> None:
        seen.add(tenant.get())

    with opened(mesh_storage_url, pool_size=1, auto_batch="always") as storage:
        sqlalchemy.event.listen(sqlalchemy.Engine, "before_cursor_execute", note)
        try:
            assert outcomes(storage, [partial(put, key) for key in "ab"]) == [None, None]
        finally:
            sqlalchemy.event.remove(sqlalchemy.Engine, "before_cursor_execute", note)
    assert seen == {None}


@pytest.mark.usefixtures("always_batched")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_batches_and_polls_without_sending_the_calls_of_its_parent(mesh_storage_url: str) -> None:
    def in_child() -> bool:
        names = iter(range(8))
        at_once(8, lambda: storage.node_states.merge("a", {f"child {next(names)}": 1}))
        storage.messages.send(message(1, "child"), delay=0.1)
        return "parent" not in storage.node_states.get("a").state and len(storage.messages.claim("child", wait=30)) == 1

    with opened(mesh_storage_url, pool_size=1) as storage:
        with started(storage, [partial(storage.messages.claim, "b", wait=600)]) as (polling,):
            blocking = occupied(storage)
            blocking.__enter__()
            with started(storage, [partial(storage.node_states.merge, "a", {"parent": 1})]) as (merging,):
                holds = holds_in_a_child(in_child)
                blocking.__exit__(None, None, None)
            storage.messages.send(message(2))
        assert (holds, len(merging.result().state), len(polling.result())) == (True, 9, 1)


@pytest.mark.usefixtures("always_batched")
def test_calls_run_separately_if_no_thread_can_be_started(mesh_storage: MeshStorage, monkeypatch) -> None:
    def fail(_: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    mesh_storage.state.put("a", b"1")
    assert eventually(lambda: not any("direct calls" in each.name for each in threading.enumerate()))
    monkeypatch.setattr(threading.Thread, "start", fail)
    assert mesh_storage.state.put("a", b"2").value == mesh_storage.state.get("a").value == b"2"


def test_call_from_another_event_loop_is_rejected_before_it_joins_a_batch(mesh_storage_url: str) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await storage.state.put("a", b"")
            with pytest.raises(MeshStorageError, match="another event loop"):
                await asyncio.to_thread(asyncio.run, storage.state.put("a", b""))

    asyncio.run(main())


@pytest.mark.usefixtures("always_batched")
def test_storage_recovers_when_its_background_tasks_are_cancelled_before_they_start(mesh_storage_url: str) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, asyncio.timeout(30):
            assert await storage.messages.claim("b", wait=0.01) == []
            await asyncio.to_thread(eventually, lambda: storage._executor.shared.poller._task is None)
            calls = [storage.state.put("a", b"lost"), storage.messages.claim("b", wait=600)]
            tasks = [asyncio.create_task(call) for call in calls]
            await asyncio.sleep(0)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await asyncio.wait(tasks)
            assert (await storage.state.put("a", b"offline")).value == b"offline"
            await storage.messages.send(message(1), delay=0.1)
            assert len(await storage.messages.claim("b", wait=600)) == 1

    asyncio.run(main())


def test_key_is_passed_on_even_if_an_interrupt_skips_the_cleanup(mesh_storage: MeshStorage, monkeypatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("mesh_storage.sync._direct.batcher.Batcher.leave", interrupt)
        for _ in range(7):
            with pytest.raises(KeyboardInterrupt):
                mesh_storage.state.put("a", b"1")
    assert mesh_storage.with_options(timeout=30).state.put("a", b"2").value == b"2"


def test_long_poll_releases_its_claim_if_an_error_interrupts_the_start_of_the_thread(
    mesh_storage: MeshStorage, raw, monkeypatch
) -> None:
    def start_and_fail(thread: threading.Thread) -> None:
        monkeypatch.undo()
        thread.start()
        assert eventually(lambda: raw.execute("SELECT FROM mesh_deliveries WHERE state = 'leased'").fetchall())
        raise TimeoutError

    mesh_storage.messages.send(message(1))
    monkeypatch.setattr(threading.Thread, "start", start_and_fail)
    with pytest.raises(TimeoutError):
        mesh_storage.messages.claim("b", wait=600)
    mesh_storage.close()
    assert raw.execute("SELECT state, attempts FROM mesh_deliveries").fetchall() == [("queued", 0)]


@pytest.mark.one_server
@pytest.mark.parametrize("is_locked", [False, True])
def test_cancelled_claims_share_their_release_unless_a_row_is_locked(mesh_storage_url, raw, is_locked):
    def list_leased():
        return [name for (name,) in raw.execute("SELECT receiver FROM mesh_deliveries WHERE state = 'leased'")]

    async def main():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            names = [f"r{number}" for number in range(12)]
            await storage.messages.send(message(1), receivers=names)
            claimed = await storage.messages.claim(names, limit=12)
            with raw.transaction(), executed() as statements:
                if is_locked:
                    raw.execute("SELECT FROM mesh_deliveries WHERE receiver = %s FOR UPDATE", [claimed[5].receiver])
                tasks = [asyncio.create_task(release(storage._executor.shared, [delivery])) for delivery in claimed]
                await asyncio.gather(*tasks[:5], *tasks[5 + is_locked :])
                assert list_leased() == [claimed[5].receiver] * is_locked
                assert is_locked or sum("UPDATE mesh_deliveries" in sql for sql in statements) < len(names)
            await tasks[5]
            assert list_leased() == []

    asyncio.run(main())


def test_shutdown_signal_ends_long_polls_and_leaves_the_garbage_collector_enabled(mesh_storage_url):
    async def main():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            with asgi.end_polls_on_signal(storage):
                signal.raise_signal(signal.SIGTERM)
                assert await storage.messages.claim("b", wait=60) == []
                assert gc.isenabled()

    previous = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        asyncio.run(main())
    finally:
        signal.signal(signal.SIGTERM, previous)
