"""Watches that meet outages and standbys, and batches of any size; what they promise is tested in tests/contract."""

from __future__ import annotations

import errno
import itertools
import logging
import os
import tracemalloc
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import (
    ConfigurationError,
    MeshStorage,
    MeshStorageError,
    StorageTimeoutError,
    UnavailableError,
    schema,
)
from mesh_storage.postgres.spool import Spool
from mesh_storage.sync import watch
from tests.given import END_OTHER_SESSIONS, POLL, Raw, keys, logged, put
from tests.processes import eventually
from tests.servers import new_cluster

LARGE = int(os.environ.get("MESH_STORAGE_TEST_WATCH_ROWS", "20000"))


def fill(raw: Raw, count: int) -> None:
    """Store so many entries at once."""
    raw.execute(
        "INSERT INTO mesh_state (key, value) SELECT n, repeat('x', 200)::bytea FROM generate_series(1, %s) n", [count]
    )


# Outages


def test_lost_connections_are_replaced_and_the_outage_is_logged_once(
    storage: MeshStorage, raw: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    watching = storage.watch("state", poll=POLL)
    next(watching)
    for n in range(3):
        raw.execute(END_OTHER_SESSIONS)
        raw.execute("INSERT INTO mesh_state (key, value) VALUES (%s, '')", [f"{n}"])
        assert keys(next(watching)) == [("state", f"{n}")]
    lost, back = logged(caplog, "watch")[::2], logged(caplog, "watch")[1::2]
    assert len(lost) == len(back) <= 3
    assert {record["levelname"] for record in lost} <= {"WARNING"}
    assert {record["levelname"] for record in back} <= {"INFO"}


@pytest.mark.parametrize(
    "error",
    [UnavailableError("away", sqlstate="57P03"), StorageTimeoutError("locked", sqlstate="55P03")],
    ids=["server", "lock"],
)
def test_while_it_cannot_read_it_waits_and_says_so_once(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, error: MeshStorageError
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    watching = storage.watch("state", poll=POLL)
    next(watching)
    acquire, attempts = storage._pool.acquire, itertools.count(1)

    def refused(*args: Any, **kwargs: Any) -> Any:
        if next(attempts) <= 6:  # the first one is the question whether to look
            raise error
        return acquire(*args, **kwargs)

    put(storage, "meanwhile")
    monkeypatch.setattr(storage._pool, "acquire", refused)
    assert keys(next(watching)) == [("state", "meanwhile")]
    lost, back = logged(caplog, "watch")
    assert (lost["error"], lost["sqlstate"]) == (type(error).__name__, error.sqlstate)
    assert back["attempts"] == 5
    assert back["duration_s"] > 0


def test_a_session_that_ends_in_the_middle_of_a_large_batch_is_replaced(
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


def test_a_full_disk_is_an_error_that_leaves_the_connection_usable(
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
    ).fetchone() == (1,)


def test_an_error_that_will_not_pass_is_raised(storage: MeshStorage, raw: Raw) -> None:
    watching = storage.watch("state", poll=POLL)
    next(watching)
    raw.execute("ALTER TABLE mesh_changes RENAME TO elsewhere")
    with pytest.raises(Exception, match="mesh-storage upgrade"):
        next(watching)


@pytest.mark.slow
def test_a_standby_is_refused_until_it_is_promoted(programs: Path) -> None:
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


def test_a_new_cursor_comes_from_time_to_time_without_a_change(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "_BOOKMARK_S", 0.1)
    watching = storage.watch("state", prefix="mine/", poll=POLL)
    first = next(watching)
    put(storage, "other")
    second = next(watching)
    while second.cursor == first.cursor:  # the other's commit is not on disk yet, on a server that does not wait for it
        second = next(watching)
    assert second.changes == []
    put(storage, "mine/a")
    assert keys(next(storage.watch("state", after=second.cursor, poll=POLL))) == [("state", "mine/a")]
    assert keys(next(watching)) == [("state", "mine/a")]


# Size


@pytest.mark.slow
def test_the_memory_does_not_grow_with_the_batch(storage: MeshStorage, raw: Raw) -> None:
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


@pytest.mark.slow
def test_changes_that_are_not_committed_cost_a_watcher_nothing(storage: MeshStorage, mesh_storage_url: str) -> None:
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
