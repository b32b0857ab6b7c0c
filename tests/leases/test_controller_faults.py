"""Controllers under stress: storage errors, many leases, busy writers, silent connections and helper threads."""

import asyncio
import logging
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise

import psycopg
import pytest

from mesh_storage import CompactedError, ConflictError, MeshStorage, UnavailableError, backup
from mesh_storage.aio import AsyncMeshStorage
from tests.support import both_apis, reusable_database
from tests.support.both_apis import unwrapped, without_pooler
from tests.support.helpers import logged
from tests.support.processes import eventually, holds_in_a_child
from tests.support.tcp_proxy import SilencingRelay, relayed

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

HOUR = 3600
PATIENCE_S = 30
WAITING = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"


@pytest.fixture
def relay(mesh_storage_url, tmp_path_factory):
    with relayed(mesh_storage_url, tmp_path_factory.mktemp("r"), SilencingRelay) as started:
        yield started


# Storage errors


@pytest.mark.timing
def test_lead_logs_and_pauses_longer_after_each_error(storage, caplog):
    calls = []

    def work(lease):
        calls.append((time.monotonic(), lease.token))
        if len(calls) < 5:
            raise CompactedError("a secret")

    storage.lead("leader", b"a", work, ttl=HOUR)
    for number, (earlier, later) in enumerate(pairwise(calls)):
        assert later[0] - earlier[0] >= 0.05 * 2**number
        assert later[1] > earlier[1]
    records = logged(caplog, "lead")
    assert [(record["attempts"], record["error"]) for record in records] == [(n, "CompactedError") for n in range(1, 5)]
    assert {record["levelno"] for record in records} == {logging.WARNING}
    assert "secret" not in caplog.text


@without_pooler
@pytest.mark.timing
def test_lead_does_not_wait_for_its_own_lease_that_an_outage_has_left(open_storage, relay, caplog):
    calls = []

    def work(lease):
        calls.append(lease)
        if len(calls) == 1:
            relay.stop()
            raise UnavailableError("the server is down")

    with open_storage(relay.url) as storage, ThreadPoolExecutor(1) as threads:
        leading = threads.submit(storage.lead, "leader", b"a", work, ttl=HOUR)
        assert eventually(lambda: logged(caplog, "lead"))
        relay.start()
        leading.result(PATIENCE_S)
    assert len(calls) == 2


# Renewals


@pytest.mark.one_server
@pytest.mark.usefixtures("frequent_renewals")
@pytest.mark.parametrize("isolation", [None, "repeatable read"])
def test_fenced_commit_in_progress_does_not_delay_a_renewal(storage, mesh_storage_url, raw, isolation):
    def write(uow):
        uow.routing_table.put("a", {})

    with psycopg.connect(mesh_storage_url) as gate, ThreadPoolExecutor(1) as threads, ExitStack() as stack:
        raw.execute("""
            CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END';
            CREATE CONSTRAINT TRIGGER wait AFTER INSERT ON mesh_routing_table
            INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait()
        """)
        stack.callback(raw.execute, "DROP FUNCTION wait CASCADE")
        lease = stack.enter_context(storage.lease("leader", b"a", ttl=HOUR))
        gate.execute("SELECT pg_advisory_xact_lock(7)")
        committing = threads.submit(storage.run, write, lease=unwrapped(lease), isolation=isolation)
        assert eventually(lambda: raw.execute(WAITING).rowcount)
        for _ in range(2):
            expiry = storage.state.get("leader").expires_at
            assert eventually(lambda expiry=expiry: storage.state.get("leader").expires_at > expiry)
        assert not committing.done()
        gate.commit()
        committing.result(PATIENCE_S)


@without_pooler
@pytest.mark.timing
def test_many_leases_need_few_connections_and_outlast_a_locked_and_a_lost_one(open_storage, relay, raw):
    ttl = 3
    with open_storage(relay.url, pool_size=1) as storage, ExitStack() as stack:
        locked, lost, *others = [stack.enter_context(storage.lease(f"l{n}", b"", ttl=ttl)) for n in range(40)]
        raw.execute("DELETE FROM mesh_state WHERE key = 'l1'")
        with raw.transaction():
            raw.execute("SELECT FROM mesh_state WHERE key = 'l0' FOR UPDATE")
            with storage.begin() as uow:
                uow.state.find("the only connection is in use")
                assert lost.wait_lost(PATIENCE_S)
                assert locked.wait_lost(PATIENCE_S)
        assert all(lease.held for lease in others)
    assert relay.accepted < 30, "a connection for each renewal would make over a hundred"
    assert raw.execute("SELECT FROM mesh_state WHERE expires_at > now()").rowcount == 0


@pytest.mark.timing
def test_leases_with_one_ttl_share_their_renewals(mesh_storage_url):
    async def hold():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            leases = [await storage.lease(f"l{n}", b"", ttl=3).__aenter__() for n in range(20)]
            before = (await storage.state.get("l0")).expires_at
            while len(expiries := {entry.expires_at for entry in await storage.state.list()}) > 3:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert min(expiries) > before
            await asyncio.gather(*(lease.__aexit__() for lease in leases))

    asyncio.run(asyncio.wait_for(hold(), PATIENCE_S))


def test_leases_that_end_together_are_released_together(mesh_storage_url, raw, caplog):
    async def hold():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            leases = [await storage.lease(f"l{n}", b"", ttl=HOUR).__aenter__() for n in range(50)]
            await storage.state.put("l0", b"another holder", ttl=HOUR)
            await asyncio.gather(*(lease.__aexit__() for lease in leases))

    asyncio.run(asyncio.wait_for(hold(), PATIENCE_S))
    assert raw.execute("SELECT key FROM mesh_state").fetchall() == [("l0",)]
    assert [record["lease"] for record in logged(caplog, "lease") if record.get("reason") == "taken"] == ["l0"]
    latest_changes = "SELECT max(xid) AS xid FROM mesh_changes WHERE key ~ '^l[1-9]' GROUP BY key"
    assert 0 < raw.execute(f"SELECT DISTINCT xid FROM ({latest_changes}) AS releases").rowcount < 10


# Silent connections


@without_pooler
@pytest.mark.timing
@pytest.mark.parametrize("count", [1, 5])
def test_watches_continue_after_their_connections_have_gone_silent(open_storage, relay, mesh_storage, count):
    started = threading.Barrier(count + 1)

    def wait_for_change(storage):
        batches = storage.watch("state", prefix="silent", poll=0.05)
        next(batches)
        started.wait()
        return next(batches).changes[0].key

    with open_storage(relay.url, notify=False) as storage, ThreadPoolExecutor(count) as threads:
        waits = [threads.submit(wait_for_change, storage) for _ in range(count)]
        started.wait()
        relay.silence_next(b"silent")
        mesh_storage.state.put("silent", b"")
        assert [wait.result(20) for wait in waits] == ["silent"] * count
    assert relay.silenced


@without_pooler
@pytest.mark.timing
def test_stop_ends_a_watch_whose_query_waits(open_storage, mesh_storage_url, raw, monkeypatch, caplog):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._features.changes.watch._SHORTEST_TIMEOUT_S", HOUR)
    stop = threading.Event()
    with open_storage(mesh_storage_url, lock_timeout=0) as storage, ThreadPoolExecutor(1) as threads, raw.transaction():
        raw.execute("LOCK mesh_state")
        watching = threads.submit(list, storage.watch("state", stop=stop))
        assert eventually(lambda: raw.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)
        stop.set()
        assert watching.result(10) == []
    assert logged(caplog, "watch") == []


@pytest.mark.timing
def test_idle_watches_share_the_checks_of_their_stop_event(mesh_storage_url):
    class CountingEvent(asyncio.Event):
        checks = 0

        def is_set(self):
            self.checks += 1
            return super().is_set()

    async def watch_idly():
        stop = CountingEvent()
        started = asyncio.Barrier(101)

        async def follow():
            async for _ in storage.watch("state", stop=stop):
                await started.wait()

        async with AsyncMeshStorage.open(mesh_storage_url) as storage, asyncio.TaskGroup() as group:
            for _ in range(100):
                group.create_task(follow())
            await started.wait()
            await asyncio.sleep(1)  # Each watch reads once more after it has begun to listen.
            before, begun = stop.checks, time.monotonic()
            await asyncio.sleep(1)
            rate = (stop.checks - before) / (time.monotonic() - begun)
            stop.set()
        return rate

    assert asyncio.run(asyncio.wait_for(watch_idly(), PATIENCE_S)) < 100 * 5


# Threads and processes


@pytest.mark.timing
@pytest.mark.usefixtures("frequent_renewals")
@pytest.mark.parametrize("helper", ["thread", "older pool"])
def test_loss_ends_only_the_watches_that_the_blocked_work_has_started(mesh_storage, raw, helper):
    calls = []
    errors = []
    is_leading = threading.Event()
    are_watching = threading.Barrier(3)
    stop = threading.Event()

    def follow_unrelated():
        batches = mesh_storage.watch("nodes", stop=stop)
        next(batches)
        are_watching.wait(PATIENCE_S)
        return list(batches)

    def follow():
        try:
            list(mesh_storage.watch("nodes", stop=stop))
        except ConflictError as error:
            errors.append(str(error))

    def work(lease):
        calls.append(lease)
        if len(calls) > 1:
            return
        shared.submit(int).result()  # The pool starts a thread, which then runs an unrelated job.
        is_leading.set()
        are_watching.wait(PATIENCE_S)
        raw.execute("DELETE FROM mesh_state")
        if helper == "thread":
            thread = threading.Thread(target=follow)
            thread.start()
            thread.join()
        else:
            older.submit(follow).result()

    with ExitStack() as stack:
        threads, shared, older = (stack.enter_context(ThreadPoolExecutor(size)) for size in (2, 1, 1))
        stack.callback(stop.set)
        older.submit(int).result()
        leading = threads.submit(mesh_storage.lead, "leader", b"a", work, ttl=HOUR)
        assert is_leading.wait(PATIENCE_S)
        unrelated = [pool.submit(follow_unrelated) for pool in (threads, shared)]
        leading.result(PATIENCE_S)
        stop.set()
        for watch in unrelated:
            watch.result(PATIENCE_S)
    assert len(calls) == 2
    assert ["has started this watch" in error for error in errors] == [True]


def test_thread_pool_passes_arguments_and_errors_for_a_leader(mesh_storage):
    def work(_lease):
        with ThreadPoolExecutor(1) as threads:
            assert threads.submit(dict, job=1, executor=2).result() == {"job": 1, "executor": 2}
            assert isinstance(threads.submit(int, "x").exception(), ValueError)

    mesh_storage.lead("leader", b"a", work, ttl=HOUR)


def test_forked_child_cannot_commit_with_the_lease_of_its_parent(mesh_storage):
    def is_refused():
        try:
            mesh_storage.run(lambda uow: uow.state.put("plan", b""), lease=lease)
        except ConflictError as error:
            return "parent process" in str(error)
        return False

    with mesh_storage.lease("leader", b"a", ttl=HOUR) as lease:
        assert holds_in_a_child(is_refused)
        assert lease.held


@pytest.mark.timing
def test_notifications_resume_after_a_shortage_of_file_descriptors(mesh_storage_url, mesh_storage, monkeypatch, caplog):
    def refuse():
        raise OSError("too many open files")

    with MeshStorage.open(mesh_storage_url) as storage, ExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(socket, "socketpair", refuse)
            mirror = stack.enter_context(storage.mirror("state", poll=60))
            assert eventually(lambda: logged(caplog, "notify"))
        mesh_storage.state.put("pushed", b"")
        assert eventually(lambda: "pushed" in mirror, 20)


def test_interrupted_start_of_a_connecting_thread_leaks_no_connection(mesh_storage_url, raw, monkeypatch):
    start = threading.Thread.start
    threads = []

    def start_and_interrupt(thread):
        monkeypatch.undo()
        threads.append(thread)
        start(thread)
        raise KeyboardInterrupt

    count = "SELECT FROM pg_stat_activity WHERE application_name = 'interrupted'"
    with MeshStorage.open(f"{mesh_storage_url}&application_name=interrupted") as storage:
        monkeypatch.setattr(threading.Thread, "start", start_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            storage.state.find("a")
        threads[0].join()
        assert eventually(lambda: not raw.execute(count).rowcount)


# A lease among the other entries


def test_delete_prefix_keeps_a_lease(storage):
    storage.state.put_many({"jobs/a": b"", "jobs/b": b""}, ttl=HOUR)
    with storage.lease("jobs/planner", b"a", ttl=HOUR) as lease:
        storage.state.touch("jobs/planner", if_version=lease.token, ttl=HOUR)
        assert storage.state.delete_prefix("jobs/") == 2
        assert [entry.key for entry in storage.state.list()] == ["jobs/planner"]
        storage.state.put("jobs/planner", b"no longer a lease", ttl=HOUR)
        assert storage.state.delete_prefix("jobs/") == 1


def test_lead_raises_for_an_entry_that_never_expires(storage):
    storage.state.put("leader", b"gw-1")
    with pytest.raises(ConflictError, match="'leader' is not a lease"):
        storage.lead("leader", b"a", print, ttl=HOUR)


@pytest.mark.one_server
def test_restore_ends_a_lease_but_keeps_the_next_holder_waiting(mesh_storage_databases, tmp_path):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        storage.state.put("plan", b"old")
        backup.backup(url, tmp_path / "backup", jobs=1)
        with storage.lease("leader", b"a", ttl=HOUR) as lease:
            backup.restore(url, tmp_path / "backup", overwrite=True, jobs=1)
            with pytest.raises(ConflictError) as error, storage.lease("leader", b"b", ttl=HOUR, wait=0):
                pass
            assert error.value.holder == b"a"
            with pytest.raises(ConflictError):
                storage.run(lambda uow: uow.state.put("plan", b"from before the restore"), lease=lease)
        assert storage.state.get("plan").value == b"old"
