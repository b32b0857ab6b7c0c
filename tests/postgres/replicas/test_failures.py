"""Tests of replica reads when a replica or the primary crashes or freezes, or when a recovery conflict occurs."""

import asyncio
import signal
import time
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from mesh_storage import (
    ConfigurationError,
    MeshStorage,
    MeshStorageError,
    StorageTimeoutError,
    UnavailableError,
    UnitOfWork,
)
from mesh_storage.aio import AsyncMeshStorage
from tests.postgres.replicas.conftest import (
    Open,
    deployed,
    disturbed,
    pause,
    port_of,
    ports,
    put,
    read,
    read_from,
    reasons,
    resume,
    settings_of,
)
from tests.support.helpers import listening, occupied, occupied_async
from tests.support.postgres_servers import PostgresServer, Replication, execute, reconfigure
from tests.support.processes import eventually, holds_in_a_child
from tests.support.timing import assert_best_time

READING: dict[str, Any] = {"read_only": True, "replica": True}


@contextmanager
def frozen(*servers: PostgresServer) -> Generator[float]:
    """Freeze the servers during the `with` block, and yield the start time."""
    for server in servers:
        server.freeze()
    try:
        yield time.monotonic()
    finally:
        for server in servers:
            server.thaw()


@pytest.mark.heavy
def test_reads_fall_back_to_primary_when_replicas_crash(
    own_servers: Replication, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    primary, standbys = own_servers.primary, own_servers.standbys
    with opens(own_servers, replica_timeout=2.0) as storage:
        assert read_from(standbys, storage, after=put(storage, b"alive")) == b"alive"
        with storage.begin(**READING) as uow:
            assert uow.state.get("k").value == b"alive"
            for standby in standbys:
                standby.stop(signal.SIGKILL)
            put(storage, b"dead")
            assert [entry.key for entry in uow.state.stream()] == ["k"]
            assert uow.state.get("k").value == b"dead", "the primary goes on"
            assert port_of(uow) == primary.port
        assert reasons(caplog) == ["failed"]
        for _ in range(5):
            assert read(storage) == (b"dead", primary.port)
        assert reasons(caplog) == ["failed", "unreachable"]
        assert [type(each.error) for each in storage.health().replicas] == [UnavailableError] * 2
        for standby in standbys:
            standby.start()
        assert eventually(lambda: read(storage)[1] != primary.port, 30)


@pytest.mark.heavy
def test_reads_use_primary_when_replicas_are_down_at_startup(own_servers: Replication, opens: Open) -> None:
    for standby in own_servers.standbys:
        standby.stop()
    with opens(own_servers, replica_timeout=2.0) as storage:
        position = put(storage, b"alone")
        for asked in ({}, {"after": position}, {"max_lag": timedelta(seconds=1)}):
            assert read(storage, **asked) == (b"alone", own_servers.primary.port)


@pytest.mark.heavy
def test_replicas_serve_reads_while_primary_is_down(own_servers: Replication, opens: Open) -> None:
    with opens(own_servers, replica_timeout=1.0) as storage:
        position = put(storage, b"kept")
        assert read(storage, after=position)[0] == b"kept"
        own_servers.await_replay()
        own_servers.primary.stop(signal.SIGKILL)
        for asked in ({}, {"after": position}):
            assert read_from(own_servers.standbys, storage, **asked) == b"kept"
        time.sleep(0.2)
        with pytest.raises(UnavailableError):  # Without the primary, the replica's lag cannot be determined.
            read(storage, max_lag=timedelta(seconds=0.1))


@pytest.mark.heavy
def test_frozen_primary_does_not_stall_replica_reads(
    own_servers: Replication, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    max_lag = timedelta(seconds=20)

    def begin_reading() -> float:
        with opens(own_servers, replica_timeout=2.0) as storage:
            position = put(storage, b"kept")
            for _ in range(6):
                read(storage, after=position, max_lag=max_lag)
            time.sleep(10.1)  # The primary's position is queried again after half of `max_lag`.
            with frozen(own_servers.primary) as begun:
                with occupied(storage, max_lag=max_lag, **READING) as uow:
                    waited = time.monotonic() - begun
                    assert uow.state.get("k").value == b"kept"
                    session = uow._transaction.connection
                    assert not session.cancelled, "a late request would cancel a statement"
                for asked in ({}, {"after": position}):
                    read_from(own_servers.standbys, storage, **asked)
                assert reasons(caplog) == []
        return waited

    assert_best_time(2.0, begin_reading)


@pytest.mark.heavy
@pytest.mark.parametrize(("replica_timeout", "timeout", "limit"), [(1.0, None, 6.0), (10.0, 3.0, 9.0)])
def test_frozen_replicas_cause_one_timeout_before_reads_use_primary(
    own_servers: Replication, opens: Open, replica_timeout: float, timeout: float | None, limit: float
) -> None:
    def read_six_times() -> float:
        with opens(own_servers, replica_timeout=replica_timeout) as storage:
            position = put(storage, b"warm")
            for _ in range(10):
                read(storage, after=position)
            time.sleep(1.1)  # A verified replica connection is trusted for one second.
            with frozen(*own_servers.standbys) as begun:
                for _ in range(6):
                    assert read(storage, timeout=timeout) == (b"warm", own_servers.primary.port)
                return time.monotonic() - begun

    assert_best_time(limit, read_six_times)


def conflict(servers: Replication) -> None:
    """Cause a recovery conflict by taking exclusive table locks, which cancels standby readers of those tables."""
    execute(servers.primary, "ALTER TABLE mesh_state SET (fillfactor = 90)")
    execute(servers.primary, "ALTER TABLE mesh_state RESET (fillfactor)")
    execute(servers.primary, "TRUNCATE mesh_runtime_config")
    servers.await_replay()


@pytest.fixture
def impatient(servers: Replication) -> Iterator[Replication]:
    """Yield servers whose standbys replay conflicting WAL immediately instead of waiting for readers."""
    for change in ("SET max_standby_streaming_delay = 0", "RESET max_standby_streaming_delay"):
        for standby in servers.standbys:
            reconfigure(standby.connect, f"ALTER SYSTEM {change}")
        if change.startswith("SET"):
            yield servers


def test_run_retries_on_primary_after_recovery_conflict(
    impatient: Replication, replicated: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[int] = []

    def work(uow: UnitOfWork) -> list[int]:
        uow.runtime_config.count()
        seen.append(port_of(uow))
        if len(seen) == 1:
            conflict(impatient)
        return [uow.state.count(), uow.runtime_config.count()]

    put(replicated, b"conflict")
    impatient.await_replay()
    with replicated.begin(read_only=True) as uow:
        there = [uow.state.count(), uow.runtime_config.count()]
    assert replicated.run(work, isolation="repeatable read", **READING) == there
    assert seen[0] in ports(*impatient.standbys)
    assert seen[1:] == [impatient.primary.port]
    assert reasons(caplog) == ["failed"]


def test_recovery_conflict_in_repeatable_read_transaction_is_retryable(
    impatient: Replication, replicated: MeshStorage
) -> None:
    with pytest.raises(MeshStorageError) as error, replicated.begin(isolation="repeatable read", **READING) as uow:
        uow.runtime_config.count()
        conflict(impatient)
        uow.runtime_config.count()
    assert error.value.retryable


@pytest.mark.parametrize("isolation", ["read committed", "repeatable read"])
def test_replica_read_survives_terminated_session(servers: Replication, opens: Open, isolation: str) -> None:
    with opens(servers, application_name="doomed") as storage:
        put(storage, b"go on")
        servers.await_replay()
        with occupied(storage, isolation=isolation, timeout=30.0, **READING) as uow:
            for standby in servers.standbys:
                execute(
                    standby, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'doomed'"
                )
            assert uow.state.get("k").value == b"go on"
            assert uow.state.count() >= 1


def test_read_falls_back_to_primary_when_replica_is_missing_table(
    servers: Replication, replicated: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    put(replicated, b"here")
    execute(servers.primary, "ALTER TABLE mesh_state RENAME TO elsewhere")
    servers.await_replay()
    pause(*servers.standbys)
    execute(servers.primary, "ALTER TABLE elsewhere RENAME TO mesh_state")
    assert read(replicated) == (b"here", servers.primary.port)
    assert reasons(caplog) == ["failed"]


@pytest.mark.heavy
def test_reads_stay_consistent_while_replicas_pause_and_restart(own_servers: Replication) -> None:
    with MeshStorage.open(settings=settings_of(own_servers, replica_timeout=0.5)) as storage:
        written = [put(storage, b"0")]
        own_servers.await_replay()
        end = time.monotonic() + 8

        def write() -> None:
            while time.monotonic() < end:
                written.append(put(storage, b"%d" % len(written)))

        def look(**asked: Any) -> int:
            with storage.begin(**READING, **asked) as uow:
                return int(uow.state.get("k").value)

        def look_on(**asked: Any) -> None:
            while time.monotonic() < end:
                look(**asked)

        def follow() -> None:
            while time.monotonic() < end:
                number = len(written) - 1
                assert look(after=written[number]) >= number

        works = (write, look_on, follow, follow, partial(look_on, max_lag=timedelta(seconds=0.2)))
        with disturbed(own_servers.standbys, kill=True), ThreadPoolExecutor() as threads:
            for ended in [threads.submit(work) for work in works]:
                ended.result()
    assert len(written) > 20


def test_forked_child_opens_separate_replica_connections(servers: Replication) -> None:
    with MeshStorage.open(settings=settings_of(servers)) as storage:
        position = put(storage, b"forked")
        assert read_from(servers.standbys, storage, after=position) == b"forked"
        assert holds_in_a_child(lambda: read(storage, after=position)[0] == b"forked")
        assert read_from(servers.standbys, storage, after=position) == b"forked"


@pytest.mark.timing
def test_canceling_task_waiting_for_replica_leaks_no_connection(servers: Replication) -> None:
    async def main() -> None:
        pause(*servers.standbys)
        async with AsyncMeshStorage.open(settings=settings_of(servers, replica_pool_size=1)) as storage:
            after = await storage.position()

            async def wait() -> None:
                async with storage.begin(after=after, **READING) as uow:
                    await uow.state.find("k")

            for delay in (0.0, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3):
                task = asyncio.create_task(wait())
                await asyncio.sleep(delay)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
            resume(*servers.standbys)
            servers.await_replay()
            async with (
                occupied_async(storage, after=after, **READING) as one,
                occupied_async(storage, after=after, **READING) as two,
            ):
                places = {uow._transaction.connection.info.port for uow in (one, two)}
                assert places == ports(*servers.standbys)

    with MeshStorage.open(settings=settings_of(servers)) as storage:
        pause(*servers.standbys)
        put(storage, b"not yet replayed")
    asyncio.run(main())


def test_primary_fallback_that_outlives_its_unit_of_work_leaks_no_connection(servers: Replication) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open(settings=settings_of(servers, pool_size=1)) as storage:
            async with occupied_async(storage):  # noqa: SIM117 - holds the primary's only connection
                async with storage.unit_of_work(**READING) as uow:
                    await uow.state.find("k")
                    await uow._transaction.connection.close()
                    reading = asyncio.create_task(uow.state.find("k"))
                    while not storage._pool._semaphore._waiting:  # noqa: ASYNC110 - no event to wait on
                        await asyncio.sleep(0)
            with pytest.raises(UnavailableError):
                await reading
            assert [pool.in_use for pool in (storage._pool, *(each.pool for each in storage._replicas.all))] == [
                0,
                0,
                0,
            ]

    asyncio.run(main())


@pytest.mark.heavy
def test_health_reports_replica_of_another_server(servers, programs, monkeypatch):
    monkeypatch.setattr("mesh_storage.health.TIMEOUT_S", 60)
    with (
        deployed(programs, standbys=0) as other,
        MeshStorage.open(settings=settings_of(servers, url=other.url())) as storage,
    ):
        replicas = storage.health().replicas
    assert "different database" in str(replicas[0].error)
    assert [(type(replica.error), replica.lag_bytes) for replica in replicas] == [(ConfigurationError, None)] * 2


def test_lock_timeout_moves_read_to_primary_but_cancellation_does_not(servers, replicated):
    conditions = []

    def fail_once(_connection, _cursor, statement, parameters, *_):
        if conditions and "mesh_state" in statement:
            return f"DO $$ BEGIN RAISE {conditions.pop()}; END $$", {}
        return statement, parameters

    position = put(replicated, b"v")
    with listening("before_cursor_execute", fail_once, retval=True):
        conditions.append("query_canceled")
        with pytest.raises(StorageTimeoutError):
            read(replicated, after=position)
        conditions.append("lock_not_available")
        assert read_from([servers.primary], replicated, after=position) == b"v"
