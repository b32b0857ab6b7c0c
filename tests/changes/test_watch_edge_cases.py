"""Tests of `watch` with outages, standbys and very large batches; see test_watch.py for the guarantees."""

import errno
import itertools
import os
import signal
import tracemalloc
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import ConfigurationError, MeshStorage, MeshStorageError, schema
from mesh_storage._features.changes.spool import Spool
from mesh_storage.sync._features.changes import watch
from tests.support.helpers import END_OTHER_SESSIONS, POLL, Raw, keys, put
from tests.support.postgres_servers import new_cluster
from tests.support.processes import eventually

LARGE = int(os.environ.get("MESH_STORAGE_TEST_WATCH_ROWS", "20000"))


def fill(raw: Raw, count: int) -> None:
    """Insert `count` state entries in one statement."""
    raw.execute(
        "INSERT INTO mesh_state (key, value) SELECT n, repeat('x', 200)::bytea FROM generate_series(1, %s) n", [count]
    )


# Outages


@pytest.mark.heavy
def test_watch_recovers_when_session_is_terminated_during_large_batch(
    storage: MeshStorage, raw: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(raw, 30_000)
    append, parts = Spool.append, itertools.count(1)

    def terminate(spool: Spool, rows: Any) -> None:
        if next(parts) == 2:
            raw.execute(END_OTHER_SESSIONS)
        append(spool, rows)

    monkeypatch.setattr(Spool, "append", terminate)
    seen: list[object] = []
    for batch in storage.watch("state", poll=POLL):
        seen += keys(batch)
        if not batch.more:
            break
    assert len(seen) == len(set(seen)) == 30_000
    assert next(parts) > 30_000 / 250


@pytest.mark.heavy
def test_full_disk_during_watch_raises_error_and_keeps_connection_usable(
    storage: MeshStorage, raw: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    fill(raw, 30_000)
    monkeypatch.setattr(Spool, "append", refuse)
    with pytest.raises(MeshStorageError, match="OSError") as error:
        next(storage.watch("state", poll=POLL))
    assert isinstance(error.value.__cause__, OSError)
    with storage.begin(read_only=True) as uow:
        assert uow.state.get("1").value == b"x" * 200
    assert raw.execute(
        "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND datname = current_database()"
        " AND backend_type = 'client backend'"  # Autovacuum may be processing the new rows.
    ).fetchone() == (1,)


@pytest.mark.heavy
def test_watch_rejects_standby_until_it_is_promoted(programs: Path) -> None:
    with new_cluster(programs) as cluster:
        schema.upgrade(cluster.url)
        assert cluster.standby is not None
        with MeshStorage.open(cluster.standby.url) as storage:
            with storage.begin(read_only=True) as uow, pytest.raises(ConfigurationError, match="target_session_attrs"):
                uow.changes.cursor()
            with pytest.raises(ConfigurationError, match="target_session_attrs"):
                next(storage.watch("state", poll=POLL))
            cluster.promote()
            assert eventually(lambda: storage.health().writable)
            put(storage, "a")
            assert keys(next(storage.watch("state", poll=POLL))) == [("state", "a")]


@pytest.mark.heavy
@pytest.mark.guarantee(name="watches")
def test_watch_misses_no_change_when_crash_causes_transaction_id_reuse(tmp_path: Path) -> None:
    """The server is killed during a watch, and the watch loses no changes."""
    home = tmp_path / "mesh"
    reused = 0
    with MeshStorage.open(f"embedded:{home}") as storage:

        def server() -> int:
            return int((home / "data" / "postmaster.pid").read_text().split()[0])

        def is_back() -> bool:
            with suppress(psycopg.OperationalError):
                connect().close()
                return server() != killed
            return False

        def connect() -> Raw:
            return psycopg.connect(**storage._server.connect, autocommit=True)

        watching = storage.watch("state", poll=0.02)
        cursor = next(watching).cursor
        for key in map(str, range(4)):
            with connect() as connection:
                connection.execute("CHECKPOINT")
                # A rolled-back transaction does not need to be flushed to disk.
                with connection.transaction(force_rollback=True):
                    connection.execute("INSERT INTO mesh_state (key, value) VALUES ('rolled back', '')")
                    forgotten = connection.execute("SELECT pg_current_xact_id()::text::bigint").fetchone()
                with storage.begin(read_only=True) as uow:
                    cursor = uow.changes.since(cursor, ["state"]).cursor
                killed = server()
                os.kill(killed, signal.SIGKILL)
            assert eventually(is_back, 60)
            storage.run(lambda uow, key=key: uow.state.put(key, b""), within=30)
            with storage.begin(read_only=True) as uow:
                batches = [uow.changes.since(cursor, ["state"]), next(watching)]
            assert [[change.key for change in batch.changes] for batch in batches] == [[key]] * 2
            with connect() as connection:
                reused += (
                    connection.execute("SELECT xid FROM mesh_changes WHERE key = %s", [key]).fetchone() == forgotten
                )
    assert reused, "no id was used anew, so nothing was tried"


def test_idle_watch_periodically_yields_empty_batch_with_newer_cursor(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "_BOOKMARK_S", 0.1)
    watching = storage.watch("state", prefix="mine/", poll=POLL)
    first = next(watching)
    put(storage, "other")
    second = next(watching)
    while second.cursor == first.cursor:  # With asynchronous commit, the other write may not be on disk yet.
        second = next(watching)
    assert second.changes == []
    put(storage, "mine/a")
    assert keys(next(storage.watch("state", after=second.cursor, poll=POLL))) == [("state", "mine/a")]
    assert keys(next(watching)) == [("state", "mine/a")]


# Memory use and cost of large changes


@pytest.mark.heavy
def test_watch_memory_use_stays_bounded_for_large_changes(storage: MeshStorage, raw: Raw) -> None:
    cursor = next(storage.watch("state", poll=POLL)).cursor
    fill(raw, LARGE)
    for after in (cursor, None):
        watching = storage.watch("state", after=after, poll=POLL)
        tracemalloc.start()
        try:
            seen = 0
            for batch in watching:
                seen += len(batch.changes)
                assert len(batch.changes) <= 1000
                if not batch.more:
                    break
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert seen == LARGE
        assert peak < 8 * 2**20


@pytest.mark.heavy
def test_changes_since_does_not_scan_uncommitted_changes(storage: MeshStorage, mesh_storage_url: str) -> None:
    with psycopg.connect(mesh_storage_url) as writer:
        fill(writer, 20_000)
        put(storage, "other")
        with storage.begin(read_only=True) as uow:
            cursor = uow.changes.since(None, ["state"]).cursor
        read = "SELECT idx_tup_fetch + seq_tup_read FROM pg_stat_xact_user_tables WHERE relname = 'mesh_changes'"
        with storage.begin(read_only=True, isolation="repeatable read") as uow:
            assert uow.changes.since(cursor, ["state"]).changes == []
            assert uow.session.connection().exec_driver_sql(read).scalar_one() < 100
        writer.commit()
    with storage.begin(read_only=True) as uow:
        assert len(uow.changes.since(cursor, ["state"]).changes) == 20_000
