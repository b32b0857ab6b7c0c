"""Direct calls under overload, on hot keys, on stalled connections and during outages."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
import pytest

from mesh_storage import Settings, StorageTimeoutError, UnavailableError
from mesh_storage.aio import AsyncMeshStorage
from tests.support import batches, reusable_database
from tests.support.batches import outcomes, waiting_calls
from tests.support.both_apis import without_pooler
from tests.support.helpers import (
    executed,
    in_order,
    listening,
    logged,
    message,
    occupied,
    occupied_async,
    opened,
    trigger,
)
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

mesh_storage_url = reusable_database.mesh_storage_url
always_batched = batches.always_batched
pytestmark = [pytest.mark.usefixtures("always_batched"), pytest.mark.one_server]

SLEEPING = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
STALL = "IF NEW.key LIKE 'stalled%' THEN PERFORM pg_sleep(60); END IF; RETURN NEW;"
ON_PUT = "TRIGGER injected BEFORE INSERT ON mesh_state FOR EACH ROW"


def run(url, body, **settings):
    async def main():
        async with AsyncMeshStorage.open(settings=Settings(url=url, **settings)) as storage, asyncio.timeout(20):
            await body(storage)

    asyncio.run(main())


@pytest.mark.heavy
def test_pool_timeout_applies_to_each_queued_call(mesh_storage_url):
    async def body(storage):
        async with occupied_async(storage):
            errors = await asyncio.gather(*map(storage.state.find, "k" * 5000), return_exceptions=True)
        assert {(type(error), error.retryable) for error in errors} == {(UnavailableError, True)}

    run(mesh_storage_url, body, pool_size=1, pool_timeout=0.2)


@pytest.mark.timing
@pytest.mark.parametrize("within", [None, 60])
def test_long_backlog_rejects_new_calls_and_cancelled_calls_leave_it(mesh_storage_url, within):
    async def body(storage):
        messages = storage.with_options(within=within).messages
        async with occupied_async(storage):
            tasks = [asyncio.create_task(messages.send(message(number))) for number in range(1000)]
            heartbeat = asyncio.create_task(storage.node_states.put("a", {}))
            while not tasks[-1].done():
                tasks.append(asyncio.create_task(messages.send(message(len(tasks)))))
                await asyncio.wait(tasks[-1:], timeout=0.1)
            error = tasks[-1].exception()
            assert (type(error), error.retryable, error.committed) == (UnavailableError, True, "no")
            assert "overloaded" in str(error)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            assert waiting_calls(storage) == 1
        await heartbeat
        await storage.run(lambda uow: uow.messages.send(message(0)))
        assert await storage.messages.count() == 1

    run(mesh_storage_url, body, pool_size=1)


def test_abandoned_batch_is_cancelled(mesh_storage_url, raw):
    async def body(storage):
        task = asyncio.create_task(storage.state.put("stalled", b""))
        assert await asyncio.to_thread(eventually, lambda: raw.execute(SLEEPING).fetchall())
        task.cancel()
        assert await storage.state.count() == 0

    with trigger(raw, STALL, ON_PUT):
        run(mesh_storage_url, body, pool_size=1)
        assert raw.execute(SLEEPING).fetchall() == []


def test_stalled_batches_do_not_block_later_calls(open_storage, mesh_storage_url, raw):
    with trigger(raw, STALL, ON_PUT), open_storage(mesh_storage_url) as storage, ThreadPoolExecutor(2) as threads:
        for number in (1, 2):
            threads.submit(storage.state.put, f"stalled-{number}", b"")
            assert eventually(lambda number=number: len(raw.execute(SLEEPING).fetchall()) == number)
        storage.state.put("k", b"")
        assert len(raw.execute(f"SELECT pg_cancel_backend(pid) FROM ({SLEEPING}) AS stalled").fetchall()) == 2


def test_writes_to_one_key_share_a_pipeline_in_order(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url, pool_size=1) as storage:
        with executed() as statements:
            merged = outcomes(storage, [partial(storage.node_states.merge, "a", {str(n): n}) for n in range(30)])
        assert [len(entry.state) for entry in merged] == [*range(1, 31)]
        assert sum("INSERT" in sql for sql in statements) == 2
        storage.messages.store(message(1))  # A batch cannot queue a stored message, and later sends must not pass it.
        outcomes(storage, [partial(storage.messages.send, message(number), key="k") for number in range(4)])
        assert in_order(storage) == [[f"m-{number}"] for number in range(4)]


def test_writes_to_a_locked_table_fail_together(open_storage, mesh_storage_url):
    failures = []
    with (
        open_storage(mesh_storage_url, pool_size=2, lock_timeout=0.2) as storage,
        psycopg.connect(mesh_storage_url) as blocker,
        listening("handle_error", failures.append),
    ):
        blocker.execute("LOCK mesh_state")
        errors = outcomes(storage, [partial(storage.state.put, str(number), b"") for number in range(40)])
    assert {(type(error), error.committed) for error in errors} == {(StorageTimeoutError, "no")}
    assert len(failures) == 2


def test_long_poll_outlasts_the_timeout_of_its_view_while_the_pool_is_busy(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url, pool_size=1) as storage, occupied(storage):
        assert storage.with_options(timeout=0.05).messages.claim("b", wait=0.3) == []


@pytest.mark.timing
@without_pooler
def test_within_keeps_retrying_through_an_outage(open_storage, mesh_storage_url, tmp_path, caplog):
    caplog.set_level("INFO", "mesh_storage")
    with (
        relayed(mesh_storage_url, tmp_path) as relay,
        open_storage(relay.url) as storage,
        ThreadPoolExecutor(3) as threads,
    ):
        relay.stop()
        patient = storage.with_options(within=60)
        calls = [threads.submit(patient.state.put, "k", b""), threads.submit(patient.nodes.count)]
        poll = threads.submit(patient.messages.claim, "b", wait=0.05)
        assert eventually(lambda: sum(record["attempt"] == 5 for record in logged(caplog, "retry")) == 2)
        relay.start()
        assert (calls[0].result().key, calls[1].result(), poll.result()) == ("k", 0, [])


def test_within_stops_retrying_while_too_many_calls_are_unfinished(mesh_storage_url, tmp_path, monkeypatch):
    monkeypatch.setattr("mesh_storage.aio._direct.executor._MAX_CALLS_FOR_RETRY", 20)

    async def body(storage):
        relay.stop()
        state = storage.with_options(within=60).state
        tasks = [asyncio.create_task(state.find(str(number))) for number in range(30)]
        failed, retrying = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        assert {type(task.exception()) for task in failed} == {UnavailableError}
        relay.start()
        assert (await asyncio.gather(*retrying, return_exceptions=True)).count(None) >= 15

    with relayed(mesh_storage_url, tmp_path) as relay:
        run(relay.url, body)


@without_pooler
def test_within_retries_a_write_whose_session_ends_before_the_commit(open_storage, mesh_storage_url, raw):
    body = "IF nextval('calls') % 2 = 1 THEN PERFORM pg_terminate_backend(pg_backend_pid()); END IF; RETURN NEW;"
    with trigger(raw, body, ON_PUT), open_storage(mesh_storage_url) as storage:
        state = storage.with_options(within=60).state
        assert [state.put("a", b"").key, state.put("b", b"", if_version=0).key] == ["a", "b"]
        assert raw.execute("SELECT last_value FROM calls").fetchone() == (4,)


@pytest.mark.timing
def test_within_retries_a_write_that_timed_out_in_its_batch(open_storage, mesh_storage_url, raw):
    body = "IF nextval('calls') = 1 THEN PERFORM pg_sleep(60); END IF; RETURN NEW;"
    with trigger(raw, body, ON_PUT), open_storage(mesh_storage_url) as storage:
        assert storage.with_options(within=30, timeout=1).state.put("a", b"").key == "a"


@pytest.mark.timing
def test_cancelled_write_that_the_network_delays_keeps_its_key(mesh_storage_url, tmp_path):
    async def body(storage):
        await storage.state.put("k", b"")
        relay.cut()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(storage.state.put("k", b"old"), 0.2)
        with pytest.raises(StorageTimeoutError, match="earlier writes"):
            await storage.with_options(timeout=1).state.put("k", b"new")
        relay.mend()

    with relayed(mesh_storage_url, tmp_path) as relay:
        run(relay.url, body)


def test_repeated_slow_calls_are_summarized_and_named(mesh_storage_url, caplog):
    with opened(mesh_storage_url, slow_unit_of_work=1e-9) as storage:
        for _ in range(100):
            storage.state.count()
    records = logged(caplog, "slow_unit_of_work")
    assert [record["number"] for record in records] == [1, 1, 1, 1, 1, 5, 90]
    assert "state.count" in records[-1]["message"]


def test_waiting_calls_leave_the_garbage_collector_alone(mesh_storage_url):
    async def body(storage):
        polls = [asyncio.create_task(storage.messages.claim(str(number), wait=60)) for number in range(1002)]
        assert await asyncio.to_thread(eventually, lambda: waiting_calls(storage) == len(polls))
        await storage.messages.send(message(0, "0"))
        await polls[0]
        assert (gc.isenabled(), gc.get_threshold()) == (True, usual)
        storage.end_long_polls()
        await asyncio.wait(polls)

    usual = gc.get_threshold()
    run(mesh_storage_url, body)


def test_backlog_of_one_key_rejects_new_calls(mesh_storage_url, monkeypatch):
    monkeypatch.setattr("mesh_storage.sync._direct.batcher.is_overload", lambda calls, _: calls > 2)
    with opened(mesh_storage_url) as storage:
        *_, error = outcomes(storage, [partial(storage.state.put, "k", value) for value in (b"1", b"2", b"3")])
        assert (type(error), error.retryable, error.committed) == (UnavailableError, True, "no")
        assert storage.state.get("k").value == b"2"


@pytest.mark.parametrize(("lock_timeout", "timeout"), [(0.05, None), (20, 0.3)])
def test_write_that_may_not_wait_in_the_server_still_times_out(mesh_storage_url, lock_timeout, timeout):
    with opened(mesh_storage_url, lock_timeout=lock_timeout) as storage:
        while storage._executor.shared.batcher._lock_waiters.acquire(0):
            pass
        with storage.begin() as uow:
            uow.state.put("k", b"holder")
            with pytest.raises(StorageTimeoutError):
                storage.with_options(timeout=timeout).state.put("k", b"late")
