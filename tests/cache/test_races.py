"""Tests that late fills, threads, forks, restores, crashes and other databases do not cause stale cached reads."""

import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import Cached, ConfigurationError, MeshStorage, UnitOfWork
from mesh_storage._features.cache import change_tracker
from mesh_storage.testing import Databases
from tests.cache.conftest import LATEST, NEVER, POLL, entries_of, put
from tests.postgres.replicas.conftest import deployed
from tests.support.both_apis import Open
from tests.support.helpers import Raw
from tests.support.processes import eventually
from tests.support.redis_server import RedisServer

READERS = 4
ROUNDS = 60


def delete(storage: MeshStorage, _: Any = None) -> None:
    with storage.begin() as uow:
        uow.runtime_config.delete("a")


@pytest.mark.timing
@pytest.mark.parametrize("flushed", [False, True], ids=["replaced", "flushed"])
@pytest.mark.parametrize("write", [put, delete])
def test_late_cache_fill_does_not_overwrite_newer_entry(
    mesh_storage_url: str, redis: RedisServer, monkeypatch: pytest.MonkeyPatch, write: Any, flushed: bool
) -> None:
    with MeshStorage.open(mesh_storage_url) as storage, MeshStorage.open(mesh_storage_url) as other:
        put(storage, "old")
        quick, slow = storage.cached(redis.url, poll=NEVER), other.cached(redis.url, poll=POLL)
        kept: list[tuple[Any, ...]] = []
        with monkeypatch.context() as late:
            late.setattr(entries_of(slow), "put", lambda *entry: kept.append(entry))
            assert (slow.runtime_config.value("a"), slow.runtime_config.all()) == ("old", {"a": "old"})
        write(storage, "new")
        expected = ("new", {"a": "new"}) if write is put else (None, {})
        assert (quick.runtime_config.value("a", None), quick.runtime_config.all()) == expected
        with redis.client as client:
            if flushed:
                client.flushall()
            before = {name: client.get(name) for name in client.scan_iter()}
            for entry in kept:
                entries_of(slow).put(*entry)
            assert len(kept) == 2
            assert flushed or {name: client.get(name) for name in client.scan_iter()} == before
        assert (quick.runtime_config.value("a", None), quick.runtime_config.all()) == expected
        time.sleep(LATEST)
        assert (slow.runtime_config.value("a", None), slow.runtime_config.all()) == expected


@pytest.mark.timing
def test_cache_sees_recreated_key_despite_out_of_order_version(
    storage: MeshStorage, redis_url: str, raw: Raw, mesh_storage_url: str
) -> None:
    """An INSERT allocates its version before it waits for a conflicting key, so the version can be out of order."""
    cached = storage.cached(redis_url, poll=POLL)
    insert = "INSERT INTO mesh_state (key, value) VALUES ('a', %s) RETURNING version"
    with psycopg.connect(mesh_storage_url, autocommit=True) as waiting, ThreadPoolExecutor(1) as thread:
        with raw.transaction():
            raw.execute(insert, [b"1"])
            later = thread.submit(lambda: waiting.execute(insert, [b"2"]).fetchone())
            while not raw.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone():
                time.sleep(0.01)
            raw.execute("UPDATE mesh_state SET value = '3'")
            raw.execute("DELETE FROM mesh_state")
        (version,) = later.result()
    time.sleep(LATEST)
    assert cached.state.get("a").version == version
    for value in (b"4", b"5"):
        with storage.begin() as uow:
            uow.state.put("a", value)
        assert cached.state.get("a").value == value


@pytest.mark.heavy
def test_concurrent_cached_reads_never_go_back_in_time(
    storage: MeshStorage, other: MeshStorage, redis: RedisServer
) -> None:
    caches = [storage.cached(redis.url, poll=POLL), other.cached(redis.url, poll=POLL)]
    put(storage, 0)
    ended = threading.Event()

    def write(number: int) -> None:
        mine, cached = (storage, other)[number % 2], caches[number % 2]
        for n in range(ROUNDS):
            put(mine, n, f"of/{number}")
            assert cached.runtime_config.value(f"of/{number}") == n
            assert cached.runtime_config.all(f"of/{number}") == {f"of/{number}": n}

    def read(number: int) -> int:
        cached, seen, reads = caches[number % 2], [-1] * READERS, 0
        while not ended.is_set():
            for key in range(READERS):
                value = cached.runtime_config.value(f"of/{key}", -1)
                assert value >= seen[key], "it went back in time"
                seen[key] = value
                reads += 1
        return reads

    def flush() -> None:
        with redis.client as client:
            while not ended.wait(0.01):
                client.flushall()

    with ThreadPoolExecutor(2 * READERS + 1) as threads:
        reading = [threads.submit(read, number) for number in range(READERS)]
        flushing = threads.submit(flush)
        writing = [threads.submit(write, number) for number in range(READERS)]
        try:
            for each in writing:
                each.result(120)
        finally:
            ended.set()
        assert all(each.result(10) for each in reading)
        flushing.result(10)


@pytest.mark.timing
def test_cache_works_independently_in_forked_child(mesh_storage_url: str, redis_url: str) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        cached: Cached = storage.cached(redis_url, poll=POLL)
        put(storage, 1)
        assert cached.runtime_config.value("a") == 1

        def work() -> None:
            assert cached.runtime_config.value("a") == 1
            put(storage, 2)
            assert cached.runtime_config.value("a") == 2

        child = multiprocessing.get_context("fork").Process(target=work)
        child.start()
        child.join(60)
        assert child.exitcode == 0
        time.sleep(LATEST)
        assert cached.runtime_config.value("a") == 2
        put(storage, 3)
        assert cached.runtime_config.value("a") == 3


@pytest.mark.timing
def test_cache_hides_expired_entry_that_redis_still_stores(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(redis.url, poll=NEVER)
    with storage.begin() as uow:
        uow.state.put("a", b"", ttl=timedelta(seconds=1))
    assert cached.state.find("a") is not None
    with redis.client as client:
        [name] = client.keys()
        client.persist(name)
        time.sleep(1)
        assert cached.state.find("a") is None
        assert client.exists(name)


def test_two_databases_can_share_one_redis(
    open_storage: Open, mesh_storage_databases: Databases, redis_url: str
) -> None:
    """The two change logs have the same epoch, because both databases are copies of one template."""
    with (
        mesh_storage_databases.fresh() as one_url,
        mesh_storage_databases.fresh() as two_url,
        open_storage(one_url) as one,
        open_storage(two_url) as two,
    ):
        caches: list[Cached] = [each.cached(redis_url, poll=NEVER) for each in (one, two)]
        put(one, "one")
        assert [cached.runtime_config.value("a", None) for cached in caches] == ["one", None]
        put(two, "two")
        for _ in range(2):
            assert [cached.runtime_config.value("a", None) for cached in caches] == ["one", "two"]


@pytest.mark.timing
def test_backup_restore_invalidates_caches(
    storage: MeshStorage, other: MeshStorage, redis_url: str, tmp_path: Path
) -> None:
    mine, theirs = storage.cached(redis_url, poll=NEVER), other.cached(redis_url, poll=POLL)
    put(storage, "old")
    storage.backup(tmp_path / "backup")
    assert mine.runtime_config.value("a") == "old"
    put(storage, "new")
    assert mine.runtime_config.value("a") == theirs.runtime_config.value("a") == "new"
    storage.restore(tmp_path / "backup", overwrite=True)
    assert mine.runtime_config.value("a") == "old"
    time.sleep(LATEST)
    assert theirs.runtime_config.value("a") == "old"
    put(storage, "newer")
    assert mine.runtime_config.value("a") == "newer"


def kill_the_server(home: Path, _: Raw) -> None:
    os.kill(int((home / "data" / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)


def kill_a_session(_: Path, connection: Raw) -> None:
    """Kill a backend, which forces crash recovery without restarting the postmaster."""
    os.kill(connection.info.backend_pid, signal.SIGKILL)


@pytest.mark.timing
@pytest.mark.parametrize("kill", [kill_the_server, kill_a_session])
def test_cache_stays_correct_when_crash_causes_transaction_id_reuse(
    tmp_path: Path, redis_url: str, kill: Callable[[Path, Raw], None]
) -> None:
    """The cache reads at a snapshot whose transaction ids the server forgets in a crash and then reuses."""
    home = tmp_path / "mesh"
    with MeshStorage.open(f"embedded:{home}") as storage:
        put(storage, 1)
        cached = storage.cached(redis_url, poll=NEVER)
        with psycopg.connect(**storage._server.connect, autocommit=True) as connection:
            connection.execute("CHECKPOINT")
            for _ in range(20):  # These rolled-back transactions do not need to be flushed to disk.
                with connection.transaction(force_rollback=True):
                    connection.execute("SELECT pg_current_xact_id()")
            assert cached.runtime_config.value("a") == 1
            begun = begin_time(connection)
            kill(home, connection)

        def is_back() -> bool:
            try:
                with psycopg.connect(**storage._server.connect) as connection:
                    return begin_time(connection) != begun
            except psycopg.OperationalError:
                return False

        assert eventually(is_back, 60)
        with psycopg.connect(**storage._server.connect, autocommit=True) as connection:
            connection.execute("UPDATE mesh_runtime_config SET value = '2'")

        def touch(uow: UnitOfWork) -> None:
            uow.state.put("so that it looks", b"")

        storage.run(touch, within=30)
        assert cached.runtime_config.value("a") == 2


def begin_time(connection: Raw) -> Any:
    """Return values that change when the server restarts or recovers from a crash."""
    query = "SELECT pg_postmaster_start_time(), pg_last_wal_replay_lsn()"
    return connection.execute(query).fetchone()


@pytest.mark.heavy
def test_cached_read_on_standby_raises_configuration_error(open_storage: Open, programs: Path, redis_url: str) -> None:
    with deployed(programs, standbys=1) as servers, open_storage(servers.url(*servers.standbys)) as storage:
        cached = storage.cached(redis_url)
        with pytest.raises(ConfigurationError, match="target_session_attrs=read-write"):
            cached.state.find("a")


@pytest.mark.parametrize("reason", ["too many", "too old"])
def test_forgotten_change_does_not_revive_stale_entry(storage, redis_url, monkeypatch, reason):
    put(storage, "old")
    cached = storage.cached(redis_url, poll=NEVER, max_age=3600)
    assert cached.runtime_config.value("a") == "old"
    put(storage, "new")
    now = change_tracker.now
    for days in (1, 2, 3):
        if reason == "too many":
            monkeypatch.setattr(change_tracker, "_MAX_KEYS", 0)
        else:
            monkeypatch.setattr(change_tracker, "now", lambda days=days: now() + days * 86_400)
        put(storage, days, "b")
        assert cached.runtime_config.value("b") == days
    monkeypatch.setattr(change_tracker, "now", now)
    assert cached.runtime_config.value("a") == "new"
