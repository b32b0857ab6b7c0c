"""Tests of read routing: a sufficiently current replica serves the read, with the primary as fallback."""

import os
import sys
import threading
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr
from sqlalchemy import insert, text

from mesh_storage import ConfigurationError, InvalidInputError, MeshStorage, Settings, StateEntry, StorageTimeoutError
from mesh_storage._util import clock
from mesh_storage.health import Health
from tests.postgres.replicas.conftest import (
    Open,
    deployed,
    pause,
    port_of,
    ports,
    put,
    read,
    read_from,
    reasons,
    resume,
)
from tests.support.helpers import executed
from tests.support.postgres_servers import PASSWORD, Replication, execute
from tests.support.processes import eventually
from tests.support.timing import assert_best_time
from tests.telemetry.recorder import Recorder

POOL = "db.client.connection.pool.name"
READING: dict[str, Any] = {"read_only": True, "replica": True}


def without_login(servers: Replication) -> str:
    """Return a URL that has only the standbys' addresses, without credentials or a database name."""
    return "postgresql://" + ",".join(f"127.0.0.1:{standby.port}" for standby in servers.standbys)


def test_reads_are_balanced_across_replicas(replicated: MeshStorage, servers: Replication) -> None:
    position = put(replicated, b"spread")
    answers = {read(replicated, after=position) for _ in range(40)}
    assert answers == {(b"spread", port) for port in ports(*servers.standbys)}


def test_replicas_are_tried_in_url_order_when_load_balancing_is_disabled(servers: Replication, opens: Open) -> None:
    with opens(servers, replica_url=servers.url(*servers.standbys, load_balance_hosts="disable")) as storage:
        position = put(storage, b"in order")
        servers.await_replay()
        assert {read(storage, after=position) for _ in range(20)} == {(b"in order", servers.standbys[0].port)}


@pytest.mark.parametrize("options", ["", "-cdefault_transaction_isolation=serializable"])
def test_replica_reads_work_when_default_isolation_is_serializable(
    servers: Replication, opens: Open, options: str
) -> None:
    """A standby rejects the serializable isolation level."""
    urls = (servers.url(servers.primary, options=options), servers.url(*servers.standbys))
    url, replica_url = (each.replace("//postgres:", "//strict:") for each in urls)
    execute(servers.primary, f"CREATE ROLE strict SUPERUSER LOGIN PASSWORD $${PASSWORD}$$")
    try:
        execute(servers.primary, "ALTER ROLE strict SET default_transaction_isolation = serializable")
        with opens(servers, url=url, replica_url=replica_url) as storage:
            for isolation in (None, "repeatable read"):
                position = put(storage, b"preset")
                assert read_from(servers.standbys, storage, after=position, isolation=isolation) == b"preset"
    finally:
        execute(servers.primary, "DROP ROLE strict")


def test_read_after_position_waits_for_replica_to_replay_it(replicated: MeshStorage, servers: Replication) -> None:
    put(replicated, b"before")
    servers.await_replay()
    pause(*servers.standbys)
    position = put(replicated, b"after")
    assert read_from(servers.standbys, replicated) == b"before"
    seen: list[bytes | None] = []
    reading = threading.Thread(target=lambda: seen.append(read_from(servers.standbys, replicated, after=position)))
    reading.start()
    reading.join(0.3)
    assert reading.is_alive()
    resume(*servers.standbys)
    reading.join()
    assert seen == [b"after"]


def test_read_after_a_notification_does_not_wait_for_the_wal_writer(programs: Path, opens: Open) -> None:
    with deployed(programs, "-c", "wal_writer_delay=10s", standbys=1) as servers, opens(servers) as storage:
        for value in (b"first", b"second", b"third"):
            storage.state.put("k", value)
            position = storage.position()
            with storage.begin(read_only=True, replica=True, after=position, timeout=10) as uow:
                assert (uow.state.get("k").value, port_of(uow)) == (value, servers.standbys[0].port)


def test_read_after_position_picks_replica_that_has_replayed_it(replicated: MeshStorage, servers: Replication) -> None:
    pause(servers.standbys[0])
    position = put(replicated, b"on the other")
    for _ in range(10):
        assert read(replicated, after=position) == (b"on the other", servers.standbys[1].port)


@pytest.mark.timing
@pytest.mark.usefixtures("unhurried_last_poll")
def test_read_falls_back_to_primary_when_replicas_lag(
    servers: Replication, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    def read_twice() -> float:
        caplog.clear()
        with opens(servers, replica_timeout=1.5) as storage:
            put(storage, b"before")
            servers.await_replay()
            pause(*servers.standbys)
            position = put(storage, b"after")
            begun = time.monotonic()
            assert read(storage, after=position) == (b"after", servers.primary.port)
            assert time.monotonic() - begun > 1
            begun = time.monotonic()
            assert read(storage, after=position) == (b"after", servers.primary.port)
            second_read = time.monotonic() - begun
            assert reasons(caplog) == ["behind"]
            resume(*servers.standbys)
            servers.await_replay()
            assert read_from(servers.standbys, storage, after=position) == b"after"
        return second_read

    assert_best_time(1, read_twice)  # The second read does not wait for the replicas again.


def test_short_timeout_leaves_time_for_fallback_to_primary(replicated: MeshStorage, servers: Replication) -> None:
    read(replicated)
    pause(*servers.standbys)
    position = put(replicated, b"soon")
    assert read(replicated, after=position, timeout=0.5) == (b"soon", servers.primary.port)
    resumed = threading.Timer(0.3, resume, servers.standbys)
    resumed.start()
    assert read_from(servers.standbys, replicated, after=position) == b"soon"
    resumed.join()


def test_short_caller_timeout_does_not_mark_replica_as_failed(replicated: MeshStorage, servers: Replication) -> None:
    put(replicated, b"in time")
    servers.await_replay()
    with suppress(StorageTimeoutError):  # This read may time out, because it must open a connection first.
        read(replicated, timeout=0.006)
    assert read_from(servers.standbys, replicated) == b"in time"


@pytest.mark.timing
@pytest.mark.usefixtures("unhurried_last_poll")
def test_max_lag_excludes_replicas_that_are_too_far_behind(
    servers: Replication, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    max_lag = timedelta(seconds=0.4)
    with opens(servers, replica_timeout=1.5) as storage:
        put(storage, b"before")
        servers.await_replay()
        assert read_from(servers.standbys, storage, max_lag=max_lag) == b"before"
        pause(*servers.standbys)
        put(storage, b"after")
        time.sleep(0.5)
        assert read(storage, max_lag=max_lag) == (b"after", servers.primary.port)
        assert reasons(caplog) == ["lagging"]
        assert read(storage, max_lag=timedelta(minutes=5))[0] == b"before"
        resume(servers.standbys[1])
        servers.await_replay(servers.standbys[1])
        assert read(storage, max_lag=max_lag) == (b"after", servers.standbys[1].port)


@pytest.mark.skipif(sys.platform != "linux", reason="other platforms have no such clock")
def test_max_lag_is_enforced_after_machine_suspend(
    servers: Replication, opens: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opens(servers, replica_timeout=0.5) as storage:
        read(storage, after=put(storage, b"before"), max_lag=timedelta(minutes=1))
        pause(*servers.standbys)
        put(storage, b"meanwhile")
        awake = clock.now
        for module in [each for name, each in sys.modules.items() if name.startswith("mesh_storage.")]:
            if vars(module).get("now") is awake:
                monkeypatch.setattr(module, "now", lambda: awake() + 3600)
        assert read(storage, max_lag=timedelta(minutes=1)) == (b"meanwhile", servers.primary.port)


@pytest.mark.timing
def test_replicas_of_idle_primary_are_not_considered_lagging(
    replicated: MeshStorage, servers: Replication, caplog: pytest.LogCaptureFixture
) -> None:
    servers.await_replay()
    for _ in range(3):
        time.sleep(0.4)
        read_from(servers.standbys, replicated, max_lag=timedelta(seconds=0.3))
    assert reasons(caplog) == []


def caught_up(storage: MeshStorage, *numbers: int) -> Health:
    """Poll health until the given replicas report zero lag, because even an idle primary writes some WAL."""
    seen: list[Health] = []

    def has_caught_up() -> bool:
        seen.append(storage.health())
        return all(seen[-1].replicas[number].lag_bytes == 0 for number in numbers)

    assert eventually(has_caught_up, 10), seen[-1]
    return seen[-1]


@pytest.mark.timing
def test_health_reports_lag_of_each_replica(replicated: MeshStorage, servers: Replication) -> None:
    put(replicated, b"healthy")
    health = caught_up(replicated, 0, 1)
    assert health.ok
    assert [(each.address, each.connected, each.lag_bytes, each.lag, each.error) for each in health.replicas] == [
        (f"127.0.0.1:{standby.port}/postgres", True, 0, timedelta(0), None) for standby in servers.standbys
    ]
    pause(servers.standbys[0])
    put(replicated, os.urandom(10_000))
    time.sleep(0.1)
    lagging, _ = caught_up(replicated, 1).replicas
    assert lagging.lag_bytes > 10_000
    assert lagging.lag >= timedelta(seconds=0.1)


@pytest.mark.timing
@pytest.mark.usefixtures("unhurried_last_poll")
def test_metrics_cover_replica_pools_and_fallbacks_to_primary(servers: Replication, opens: Open) -> None:
    recorder = Recorder()
    with opens(servers, recorder.telemetry(), replica_timeout=2.0, replica_pool_size=3) as storage:
        put(storage, b"measured")
        servers.await_replay()
        for _ in range(20):
            read(storage)
        names = [f"127.0.0.1:{each.port}/postgres" for each in (servers.primary, *servers.standbys)]
        assert recorder.by("db.client.connection.max", POOL) == dict(zip(names, [10, 3, 3], strict=True))
        used = recorder.by("db.client.connection.use_time", POOL)
        assert used[names[1]] + used[names[2]] == 20
        assert recorder.by("mesh_storage.replica.fallbacks", POOL) == {}
        pause(*servers.standbys)
        read(storage, after=put(storage, b"elsewhere"))
        assert recorder.by("mesh_storage.replica.fallbacks", POOL, "mesh_storage.replica.reason") == {
            (names[0], "behind"): 1
        }
    assert recorder.by("db.client.connection.max", POOL) == {}


def test_replica_transaction_rejects_writes_before_sending_them(replicated: MeshStorage) -> None:
    read(replicated)
    with executed() as sent:
        for write in (
            lambda uow: uow.state.put("k", b"v"),
            lambda uow: uow.state.delete("k"),
            lambda uow: uow.messages.claim("b", lease=timedelta(seconds=1)),
            lambda uow: uow.session.execute(insert(StateEntry).values(key="k", value=b"")),
            # This write is rejected when the block exits.
            lambda uow: uow.session.add(StateEntry(key="k", value=b"v")),
        ):
            with pytest.raises(InvalidInputError, match="read-only"), replicated.begin(**READING) as uow:
                write(uow)
    assert [each for each in sent if "mesh_state" in each] == []
    with pytest.raises(InvalidInputError, match="read-only"), replicated.begin(**READING) as uow:
        uow.session.execute(text("DELETE FROM mesh_state"))  # Only the server can recognize raw SQL as a write.


def test_replica_read_uses_primary_when_no_replica_is_configured(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    position = put(storage, b"v")
    for asked in ({}, {"after": position}, {"max_lag": timedelta(seconds=1)}):
        assert read(storage, **asked)[0] == b"v"
    assert reasons(caplog) == []
    assert storage.health().replicas == ()


@pytest.mark.timing
def test_embedded_server_rejects_replica_url(tmp_path: Path) -> None:
    settings = Settings(url=SecretStr(f"embedded:{tmp_path / 'mesh'}"), replica_url=SecretStr("postgresql://db2"))
    with pytest.raises(ConfigurationError, match="replica_url"):
        MeshStorage.open(settings=settings)


def test_select_only_role_can_read_from_replicas(servers: Replication, opens: Open) -> None:
    for statement in (
        f"CREATE ROLE reader LOGIN PASSWORD $${PASSWORD}$$",
        "GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader",
        "INSERT INTO mesh_state (key, value) VALUES ('k', 'for all') ON CONFLICT (key) DO UPDATE SET value = 'for all'",
    ):
        execute(servers.primary, statement)
    servers.await_replay()
    try:
        url = servers.url().replace("//postgres:", "//reader:")
        with opens(servers, url=url, replica_url=without_login(servers)) as storage:
            for asked in ({"after": storage.position()}, {"max_lag": timedelta(seconds=5)}):
                assert read_from(servers.standbys, storage, **asked) == b"for all"
            assert caught_up(storage, 0, 1).ok
    finally:
        execute(servers.primary, "DROP OWNED BY reader")
        execute(servers.primary, "DROP ROLE reader")


@pytest.mark.timing
def test_read_falls_back_to_primary_when_replica_pools_are_exhausted(
    servers: Replication, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    with opens(servers, replica_pool_size=1, replica_timeout=2) as storage:  # The limit includes connecting.
        put(storage, b"busy")
        servers.await_replay()
        with storage.begin(**READING) as one, storage.begin(**READING) as two:
            assert {port_of(one), port_of(two)} == ports(*servers.standbys)
            assert read(storage) == (b"busy", servers.primary.port)
        assert reasons(caplog) == ["busy"]


def test_replica_of_another_cluster_or_database_is_not_read(
    servers: Replication, mesh_storage_url: str, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    execute(servers.primary, "DROP DATABASE IF EXISTS other")
    execute(servers.primary, "CREATE DATABASE other TEMPLATE template0")
    servers.await_replay()
    for url in (mesh_storage_url, servers.url(*servers.standbys).replace("/postgres", "/other")):
        with opens(servers, replica_url=url) as storage:
            position = put(storage, b"the right one")
            for asked in ({}, {}, {}, {"after": position}):
                assert read(storage, **asked) == (b"the right one", servers.primary.port)
            assert all(each.error is not None for each in storage.health().replicas)
    assert set(reasons(caplog)) <= {"promoted", "foreign", "unreachable"}


def test_closing_storage_closes_replica_connections(servers: Replication, opens: Open) -> None:
    sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'closing'"
    with opens(servers, application_name="closing") as storage:
        for _ in range(20):
            read(storage)
        assert [execute(each, sessions) for each in servers.standbys] == [[(1,)], [(1,)]]
        with pytest.raises(InvalidInputError):
            read(storage, after="")
    for standby in servers.standbys:
        assert eventually(lambda standby=standby: execute(standby, sessions) == [(0,)])
