"""Tests specific to the sync API: threads, forks and signals. Shared behavior is tested with each feature."""

import gc
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, suppress
from datetime import timedelta
from queue import SimpleQueue
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import ClosedError, ConflictError, MeshStorage, MeshStorageError, UnavailableError, UnitOfWork
from mesh_storage.sync._postgres.connection import ServerConnection
from tests.support.helpers import HOUR, POLL, Raw, occupied, opened, put, stored
from tests.support.processes import eventually, holds_in_a_child, python

TTL = timedelta(seconds=0.6)


def background() -> list[threading.Thread]:
    """Return the background threads that renew a lease or update a mirror."""
    return [each for each in threading.enumerate() if each.name == "mesh_storage renewal"]


def wait_for_lock(uow: UnitOfWork) -> None:
    """Wait until another connection to this database is waiting for a lock."""
    # Use pg_locks, because pg_stat_activity does not change within a transaction.
    query = """
        SELECT count(*) > 0 FROM pg_locks JOIN pg_database ON pg_database.oid = database
        WHERE NOT granted AND datname = current_database()
    """
    assert eventually(lambda: bool(uow.session.execute(text(query)).scalar_one()), 20)


# Units of work


def test_concurrent_use_of_unit_of_work_by_two_threads_raises_error(storage: MeshStorage) -> None:
    with storage.begin() as holder, ThreadPoolExecutor(1) as threads:
        holder.session.execute(text("LOCK TABLE mesh_routing_table"))
        with storage.unit_of_work() as uow:
            reading = threads.submit(uow.routing_table.all)
            wait_for_lock(holder)
            calls: list[Callable[[], object]] = [lambda: uow.state.put("k", b""), uow.commit, uow.rollback]
            for call in calls:
                with pytest.raises(MeshStorageError, match="two threads"):
                    call()
            holder.commit()
            assert reading.result() == {}
            uow.state.put("k", b"")
            uow.commit()
    assert stored(storage) == ["k"]


def test_thread_outliving_its_unit_of_work_does_not_affect_later_transactions(storage: MeshStorage) -> None:
    with storage.begin() as holder, ThreadPoolExecutor(1) as threads:
        holder.session.execute(text("LOCK TABLE mesh_routing_table"))
        with storage.unit_of_work() as uow:
            reading = threads.submit(uow.routing_table.all)
            wait_for_lock(holder)
        put(storage, "k")
        with pytest.raises(MeshStorageError):  # The call is canceled even though the lock is still held.
            reading.result(5)
        with pytest.raises(ClosedError):
            uow.routing_table.all()
    assert stored(storage) == ["k"]


def test_closing_storage_fails_thread_waiting_for_connection(mesh_storage_url: str) -> None:
    storage = opened(mesh_storage_url, pool_size=1, pool_timeout=1.5)
    waiting = threading.Event()

    def wait() -> None:
        waiting.set()
        with storage.begin() as uow:
            uow.state.count()

    with occupied(storage), ThreadPoolExecutor(1) as threads:
        waiter = threads.submit(wait)
        waiting.wait()
        storage.close()
        with pytest.raises(ClosedError):
            waiter.result()


@pytest.mark.timing
def test_unexpired_timeout_does_not_affect_later_transaction(storage: MeshStorage) -> None:
    for timeout in (*[0.5] * 20, 100 * 86_400):
        with storage.begin(timeout=timeout) as uow:
            uow.state.put("k", b"")
    with storage.begin() as uow:
        uow.session.execute(text("SELECT pg_sleep(0.7)"))
    assert [thread.name for thread in threading.enumerate() if thread.name.startswith("mesh_storage")] == []


def test_keyboard_interrupt_during_statement_leaks_no_connection(mesh_storage_url: str) -> None:
    with opened(mesh_storage_url, pool_size=1, pool_timeout=5) as storage, opened(mesh_storage_url) as other:
        with other.begin() as holder, ThreadPoolExecutor(1) as threads:
            holder.session.execute(text("LOCK TABLE mesh_state"))

            def interrupt() -> None:
                wait_for_lock(holder)
                os.kill(os.getpid(), signal.SIGINT)

            interrupting = threads.submit(interrupt)
            scope: AbstractContextManager[UnitOfWork] = storage.begin()
            with pytest.raises(KeyboardInterrupt), scope as uow:
                uow.state.put("k", b"")
            interrupting.result()
        assert stored(storage) == []
        put(storage, "k")
        assert storage.health().pool_in_use == 0


# Leases


def holders(raw: Raw) -> list[Any]:
    return [bytes(value) for (value,) in raw.execute("SELECT value FROM mesh_state ORDER BY key")]


def test_lease_is_not_reentrant_and_has_no_token_before_acquisition(storage: MeshStorage) -> None:
    lease = storage.lease("leader", b"a", ttl=HOUR)
    assert not lease.held
    for use in (lambda: lease.token, lambda: storage.begin(lease=lease)):
        with pytest.raises(MeshStorageError, match="not acquired"):
            use()
    with lease:
        token = lease.token
        with pytest.raises(MeshStorageError, match="already acquired"), lease:
            pass
        assert lease.held
    with lease:
        assert lease.token > token


def test_lease_renewal_thread_ends_with_block(storage: MeshStorage) -> None:
    assert background() == []
    with storage.lease("leader", b"a", ttl=HOUR):
        (thread,) = background()
        assert thread.daemon
    assert background() == []
    with (
        suppress(ConflictError),
        storage.lease("leader", b"a", ttl=HOUR),
        storage.lease("leader", b"b", ttl=HOUR, wait=0),
    ):
        pass
    assert background() == []


def test_garbage_collected_lease_is_no_longer_renewed(storage: MeshStorage, raw: Raw) -> None:
    lease = storage.lease("leader", b"a", ttl=TTL)
    lease.__enter__()
    assert len(background()) == 1
    del lease
    gc.collect()
    with storage.lease("leader", b"b", ttl=HOUR, wait=30):
        assert holders(raw) == [b"b"]
    assert eventually(lambda: background() == [])


@pytest.mark.usefixtures("frequent_renewals")
def test_forked_child_neither_holds_nor_releases_parent_lease(storage: MeshStorage, raw: Raw) -> None:
    def leave() -> bool:
        held = lease.held
        stack.close()
        return not held

    with ExitStack() as stack:
        lease = stack.enter_context(storage.lease("leader", b"parent", ttl=HOUR))
        assert holds_in_a_child(leave)
        expiry = storage.state.get("leader").expires_at
        assert eventually(lambda: storage.state.get("leader").expires_at > expiry)
        assert lease.held
        assert holders(raw) == [b"parent"]


@pytest.mark.parametrize("committed", [True, False])
def test_lease_is_not_held_when_acquiring_commit_has_unknown_outcome(
    storage: MeshStorage, raw: Raw, monkeypatch: pytest.MonkeyPatch, committed: bool
) -> None:
    def lose_once(driver: ServerConnection, sql: bytes) -> None:
        monkeypatch.setattr(ServerConnection, "command", commit)
        if committed:
            commit(driver, sql)
        driver.pgconn.finish()
        raise psycopg.OperationalError("the connection is lost")

    commit = ServerConnection.command
    monkeypatch.setattr(ServerConnection, "command", lose_once)
    with pytest.raises(UnavailableError), storage.lease("leader", b"a", ttl=HOUR, wait=0):
        pass
    assert holders(raw) == []
    monkeypatch.setattr(ServerConnection, "command", lose_once)
    with storage.lease("leader", b"a", ttl=HOUR, wait=10) as lease:
        assert raw.execute("SELECT version FROM mesh_state").fetchall() == [(lease.token,)]


@pytest.mark.heavy
def test_keyboard_interrupt_at_any_point_releases_lease(mesh_storage_url: str) -> None:
    code = """
import signal, sys, threading, time, os, random
from datetime import timedelta
from mesh_storage import MeshStorage

interrupted = 0
with MeshStorage.open(sys.argv[1]) as storage:
    for number in range(60):
        timer = threading.Timer(random.uniform(0, 0.02), os.kill, (os.getpid(), signal.SIGINT))
        try:
            timer.start()
            with storage.lease("leader", b"a", ttl=timedelta(hours=1)) as lease:
                time.sleep(30)
        except KeyboardInterrupt:
            interrupted += 1
        timer.join()
        with storage.begin(read_only=True) as uow:
            assert uow.state.find("leader") is None, number
print(interrupted)
"""
    assert python(code, mesh_storage_url) == "60"


@pytest.mark.heavy
def test_exit_from_signal_handler_stops_watch_and_releases_lease(mesh_storage_url: str) -> None:
    code = """
import signal, sys
from datetime import timedelta
from mesh_storage import MeshStorage

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with MeshStorage.open(sys.argv[1]) as storage, storage.lease("leader", b"a", ttl=timedelta(hours=1)):
    for batch in storage.watch("routes", poll=60):
        print("watching", flush=True)
"""
    command = [sys.executable, "-c", code, mesh_storage_url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "watching\n"
            process.terminate()
            assert (*process.communicate(timeout=30), process.returncode) == ("", "", 0)
        finally:
            process.kill()
    with MeshStorage.open(mesh_storage_url) as storage, storage.begin(read_only=True) as uow:
        assert uow.state.find("leader") is None


# Mirrors


def test_mirror_is_single_use_and_unreadable_before_entering(storage: MeshStorage) -> None:
    mirror = storage.mirror("state")
    for read in (lambda: len(mirror), lambda: mirror["a"], lambda: mirror.get("a"), lambda: "a" in mirror):
        with pytest.raises(MeshStorageError, match="in a `with` block"):
            read()
    with mirror, pytest.raises(MeshStorageError, match="used before"), mirror:
        pass


@pytest.mark.timing
def test_mirror_thread_ends_promptly_with_block(storage: MeshStorage) -> None:
    with storage.mirror("state", poll=60):
        assert len(background()) == 1
        begun = time.monotonic()
    assert background() == []
    assert time.monotonic() - begun < 30, "it waited for the next poll"


def test_mirror_wait_reports_changes_made_while_thread_was_busy(storage: MeshStorage) -> None:
    """The fast thread waits again before the slow thread has finished handling the previous change."""
    with storage.mirror("state", poll=POLL) as mirror, ThreadPoolExecutor(2) as threads:
        go_on, quick_saw = threading.Event(), SimpleQueue[int]()

        def be_slow() -> int:
            assert mirror.wait(30)
            go_on.wait(30)
            assert mirror.wait(0), "the second change came meanwhile"
            return len(mirror)

        def be_quick() -> None:
            for _ in range(2):
                assert mirror.wait(30)
                quick_saw.put(len(mirror))

        slow, quick = threads.submit(be_slow), threads.submit(be_quick)
        put(storage, "a")
        assert quick_saw.get(timeout=30) == 1
        assert eventually(lambda: len(mirror._awaited) == 2)
        put(storage, "b")
        assert quick_saw.get(timeout=30) == 2
        quick.result(30)
        go_on.set()
        assert slow.result(30) == 2


def test_forked_child_cannot_read_its_parents_mirror(storage: MeshStorage) -> None:
    def leave() -> bool:
        for read in (lambda: mirror.wait(30), lambda: mirror["a"], lambda: "a" in mirror, mirror.items):
            with pytest.raises(ClosedError, match="after the fork"):
                read()
        mirror.__exit__(None, None, None)
        return list(snapshot) == ["a"]

    put(storage, "a")
    with storage.mirror("state", poll=POLL) as mirror:
        snapshot = mirror.snapshot()
        assert holds_in_a_child(leave)
        put(storage, "b")
        assert mirror.wait(30)
