"""Leases whose process ends, forks or is interrupted, or whose server is away; the rest is in tests/contract."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import ConflictError, MeshStorage, MeshStorageError, StorageTimeoutError, UnavailableError
from mesh_storage.postgres import lease_term
from mesh_storage.sync.postgres.connection import ServerConnection
from tests.given import HOUR, Raw, executed
from tests.processes import eventually, holds_in_a_child, python
from tests.relay import Relay, relayed

TTL = timedelta(seconds=0.6)


def stored(raw: Raw) -> list[Any]:
    return [bytes(value) for (value,) in raw.execute("SELECT value FROM mesh_state ORDER BY key")]


def renewing() -> list[threading.Thread]:
    return [each for each in threading.enumerate() if each.name == "mesh_storage renewal"]


def test_it_is_entered_once_at_a_time_and_has_no_token_before(storage: MeshStorage) -> None:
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


def test_a_renewal_is_one_statement(storage: MeshStorage) -> None:
    with storage.lease("leader", b"a", ttl=TTL), executed() as statements:
        time.sleep(2 * TTL.total_seconds())
    assert 3 <= len(statements) <= 6
    assert all("UPDATE mesh_state SET expires_at" in each for each in statements)


def test_the_thread_ends_with_the_block(storage: MeshStorage) -> None:
    assert renewing() == []
    with storage.lease("leader", b"a", ttl=HOUR):
        (thread,) = renewing()
        assert thread.daemon
    assert renewing() == []
    with (
        suppress(ConflictError),
        storage.lease("leader", b"a", ttl=HOUR),
        storage.lease("leader", b"b", ttl=HOUR, wait=0),
    ):
        pass
    assert renewing() == []


def test_a_lease_that_is_dropped_without_leaving_is_renewed_no_longer(storage: MeshStorage, raw: Raw) -> None:
    lease = storage.lease("leader", b"a", ttl=TTL)
    lease.__enter__()
    assert len(renewing()) == 1
    del lease
    gc.collect()
    with storage.lease("leader", b"b", ttl=HOUR, wait=TTL.total_seconds() + 1):
        assert stored(raw) == [b"b"]
    assert eventually(lambda: renewing() == [])


def test_a_forked_child_holds_nothing_and_gives_nothing_back(storage: MeshStorage, raw: Raw) -> None:
    def leave() -> bool:
        held = lease.held
        stack.close()
        return not held

    with ExitStack() as stack:
        lease = stack.enter_context(storage.lease("leader", b"parent", ttl=TTL))
        assert holds_in_a_child(leave)
        time.sleep(TTL.total_seconds())
        assert lease.held
        assert stored(raw) == [b"parent"]


@pytest.mark.skipif(sys.platform != "linux", reason="other platforms have no such clock")
def test_the_clock_goes_on_while_the_machine_is_suspended(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert lease_term.now() == pytest.approx(time.clock_gettime(time.CLOCK_BOOTTIME), abs=1)
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        awake = lease_term.now
        monkeypatch.setattr(lease_term, "now", lambda: awake() + HOUR.total_seconds())
        assert not lease.held


@pytest.mark.slow
def test_a_lost_connection_is_no_lost_lease(storage: MeshStorage, raw: Raw) -> None:
    ttl = timedelta(seconds=2)
    with storage.lease("leader", b"a", ttl=ttl) as lease:
        end = time.monotonic() + 2 * ttl.total_seconds()
        while time.monotonic() < end:
            assert lease.held
            raw.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            )
            time.sleep(0.5)


def test_it_is_not_held_beyond_its_time_however_long_a_renewal_takes(
    storage: MeshStorage, raw: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    with storage.lease("leader", b"a", ttl=TTL) as lease:
        with raw.transaction():
            raw.execute("SELECT FROM mesh_state FOR UPDATE")
            locked = time.monotonic()
            assert eventually(lambda: not lease.held)
            assert time.monotonic() - locked <= TTL.total_seconds() + 0.1
            assert eventually(lambda: "lease lost" in caplog.text)
            leaving = time.monotonic()
        time.sleep(TTL.total_seconds())
        assert not lease.held  # also now that it could be renewed
    assert time.monotonic() - leaving < 5
    assert [vars(each)["reason"] for each in caplog.records if each.getMessage() == "lease lost"] == ["expired"]


@pytest.mark.parametrize(
    ("begin", "end", "error"),
    [(Relay.stop, Relay.start, UnavailableError), (Relay.cut, Relay.mend, StorageTimeoutError)],
)
def test_an_outage_is_waited_out_within_the_wait(
    mesh_storage_url: str,
    tmp_path: Path,
    begin: Callable[[Relay], None],
    end: Callable[[Relay], None],
    error: type[MeshStorageError],
) -> None:
    with relayed(mesh_storage_url, tmp_path) as relay, MeshStorage.open(relay.url) as storage:
        begin(relay)
        begun = time.monotonic()
        with pytest.raises(error), storage.lease("leader", b"a", ttl=HOUR, wait=0.5):
            pass
        assert time.monotonic() - begun < 3
        threading.Timer(0.5, end, [relay]).start()
        with storage.lease("leader", b"a", ttl=HOUR, wait=30) as lease:
            assert lease.held


@pytest.mark.parametrize("committed", [True, False])
def test_a_lease_whose_commit_has_an_unknown_outcome_is_no_lease(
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
    assert stored(raw) == []
    monkeypatch.setattr(ServerConnection, "command", lose_once)
    with storage.lease("leader", b"a", ttl=HOUR, wait=10) as lease:
        assert raw.execute("SELECT version FROM mesh_state").fetchall() == [(lease.token,)]


@pytest.mark.slow
def test_ctrl_c_at_any_moment_leaves_nothing(mesh_storage_url: str) -> None:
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


@pytest.mark.slow
def test_a_signal_whose_handler_exits_ends_a_watch_and_gives_the_lease_back(mesh_storage_url: str) -> None:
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
