"""Tests for the metrics of the pool, leases, watchers, the cache and consumers."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import psycopg
import pytest

from mesh_storage import Delivery, MeshStorage, StorageTimeoutError, UnavailableError, UnitOfWork
from mesh_storage.models.base import new_id
from mesh_storage.sync._postgres.connection import ServerConnection
from mesh_storage.testing import Databases, MessageFactory
from tests.support.helpers import occupied, opened
from tests.support.processes import eventually
from tests.telemetry.recorder import Recorder

POOL = "db.client.connection."
NAME = "db.client.connection.pool.name"


def use(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.count()


def test_pool_metric_counts_idle_and_used_connections(mesh_storage_url: str, recorder: Recorder) -> None:
    def counts() -> dict[str, int]:
        return recorder.by(f"{POOL}count", f"{POOL}state")

    with opened(mesh_storage_url, recorder.telemetry(), pool_size=3) as storage:
        assert counts() == {"idle": 0, "used": 0}
        with occupied(storage):
            assert counts() == {"idle": 0, "used": 1}
            with occupied(storage):
                assert counts() == {"idle": 0, "used": 2}
            assert counts() == {"idle": 1, "used": 1}
        assert counts() == {"idle": 2, "used": 0}
        assert recorder.by(f"{POOL}max", NAME).popitem()[1] == 3


def test_pending_requests_metric_counts_threads_waiting_for_connection(
    mesh_storage_url: str, recorder: Recorder
) -> None:
    def pending() -> int:
        return int(recorder.by(f"{POOL}pending_requests")[()])

    with opened(mesh_storage_url, recorder.telemetry(), pool_size=1) as storage, ThreadPoolExecutor(2) as threads:
        with occupied(storage):
            assert pending() == 0
            waiting = [threads.submit(use, storage) for _ in range(2)]
            assert eventually(lambda: pending() == 2)
        for each in waiting:
            each.result()
        assert pending() == 0


def test_timeouts_metric_counts_both_pool_and_unit_of_work_timeouts(mesh_storage_url: str, recorder: Recorder) -> None:
    with opened(mesh_storage_url, recorder.telemetry(), pool_size=1, pool_timeout=0.05) as storage:
        assert recorder.by(f"{POOL}timeouts") == {}
        with occupied(storage):
            for timeout, error in ((None, UnavailableError), (0.01, StorageTimeoutError)):
                with pytest.raises(error), storage.begin(timeout=timeout) as uow:
                    uow.state.count()
        assert recorder.by(f"{POOL}timeouts") == {(): 2}
        assert recorder.by(f"{POOL}wait_time") == {(): 1}  # Only successful waits are recorded.


@pytest.mark.timing
def test_pool_metrics_record_connection_create_wait_and_use_times(mesh_storage_url: str, recorder: Recorder) -> None:
    def sums() -> dict[str, tuple[int, float]]:
        metrics = recorder.metrics()
        points = {name: metrics[f"{POOL}{name}"].data.data_points for name in ("create_time", "wait_time", "use_time")}
        return {name: (point.count, point.sum) for name, (point,) in points.items()}

    def hold(storage: MeshStorage) -> None:
        with occupied(storage):
            held.set()
            time.sleep(0.3)

    held = threading.Event()
    with opened(mesh_storage_url, recorder.telemetry(), pool_size=1) as storage:
        use(storage)
        first = sums()
        assert [count for count, _ in first.values()] == [1, 1, 1]
        assert first["create_time"][1] <= first["wait_time"][1]  # The wait included opening a new connection.
        holder = threading.Thread(target=hold, args=[storage])
        holder.start()
        assert held.wait(20)
        use(storage)
        holder.join()
        second = sums()
    assert second["create_time"] == first["create_time"]
    for name in ("wait_time", "use_time"):
        assert second[name][0] == 3
        assert second[name][1] - first[name][1] > 0.2


@pytest.mark.timing
def test_connection_use_time_metric_includes_rollback(
    measured: MeshStorage, recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    rollback = ServerConnection.rollback

    def slowly(connection: ServerConnection) -> None:
        time.sleep(0.3)
        rollback(connection)

    with measured.unit_of_work() as uow:
        uow.state.put("k", b"v")
        monkeypatch.setattr(ServerConnection, "rollback", slowly)
    (point,) = recorder.metrics()[f"{POOL}use_time"].data.data_points
    assert (point.count, point.sum >= 0.3) == (1, True)


def test_each_open_storage_reports_its_own_pool_metrics(mesh_storage_databases: Databases, recorder: Recorder) -> None:
    telemetry = recorder.telemetry()
    with mesh_storage_databases.fresh() as one, mesh_storage_databases.fresh() as two:
        with MeshStorage.open(one, telemetry=telemetry):
            with MeshStorage.open(two, telemetry=telemetry):
                assert len(recorder.by(f"{POOL}max", NAME)) == 2
            assert len(recorder.by(f"{POOL}max", NAME)) == 1
        assert recorder.points(f"{POOL}max") == []


@pytest.mark.timing
def test_metrics_combine_storages_with_same_pool_name(mesh_storage_url: str, recorder: Recorder) -> None:
    with (
        opened(mesh_storage_url, recorder.telemetry(), pool_size=3) as one,
        opened(mesh_storage_url, recorder.telemetry(), pool_size=4) as two,
        one.lease("leader", b"a", ttl=timedelta(minutes=1)),
        two.lease("leader of two", b"a", ttl=timedelta(minutes=1)),
    ):
        watches = [storage.watch("state", poll=0.01) for storage in (one, two)]
        for watch in watches:
            next(watch)
        begun = time.monotonic()
        while time.monotonic() < begun + 0.5:
            with two.begin() as uow:
                uow.state.put("k", b"%d" % time.monotonic_ns())
            next(watches[1])
        (lag,) = recorder.by("mesh_storage.watch.lag").values()
        assert lag >= 0.5
        assert list(recorder.by(f"{POOL}max", NAME).values()) == [7]
        held = recorder.by("mesh_storage.lease.held", "mesh_storage.lease.name")
        assert held == {"leader": 1, "leader of two": 1}


def test_lease_held_metric_tracks_each_lease_by_name(measured: MeshStorage, recorder: Recorder) -> None:
    def held() -> dict[str, int]:
        return recorder.by("mesh_storage.lease.held", "mesh_storage.lease.name")

    assert held() == {}
    with measured.lease("leader", b"a", ttl=timedelta(minutes=1)) as leader:
        assert held() == {"leader": 1}
        with measured.lease("other", b"a", ttl=timedelta(minutes=1)) as other:
            assert held() == {"leader": 1, "other": 1}
        assert held() == {"leader": 1, "other": 0}
    assert held() == {"leader": 0, "other": 0}
    del leader, other
    assert held() == {}
    assert recorder.points("mesh_storage.lease.lost") == []


@pytest.mark.usefixtures("frequent_renewals")
def test_lost_leases_are_counted_by_reason(measured: MeshStorage, recorder: Recorder, mesh_storage_url: str) -> None:
    with measured.lease("leader", b"a", ttl=600) as lease:
        with psycopg.connect(mesh_storage_url, autocommit=True) as raw:
            raw.execute("DELETE FROM mesh_state")
        assert eventually(lambda: not lease.held)
        assert eventually(lambda: recorder.points("mesh_storage.lease.lost") != [])
        assert recorder.by("mesh_storage.lease.held", "mesh_storage.lease.name") == {"leader": 0}
    with measured.lease("other", b"a", ttl=600):
        measured.close()
        assert eventually(lambda: sum(recorder.by("mesh_storage.lease.lost").values()) == 2)
    assert recorder.by("mesh_storage.lease.lost", "mesh_storage.lease.name", "mesh_storage.lease.reason") == {
        ("leader", "taken"): 1,
        ("other", "closed"): 1,
    }


@pytest.mark.timing
def test_watch_lag_metric_grows_until_next_batch_is_read(measured: MeshStorage, recorder: Recorder) -> None:
    def lags() -> dict[str, float]:
        return recorder.by("mesh_storage.watch.lag", "mesh_storage.watch.aggregates")

    batches = measured.watch("state", "runtime_config", "state", poll=0.01)
    assert lags() == {}  # The watch has not started yet.
    next(batches)
    first = lags()["runtime_config,state"]
    time.sleep(0.3)
    assert lags()["runtime_config,state"] > first + 0.3
    for value in (b"1", b"2"):
        with measured.begin() as uow:
            uow.state.put("a", value)
        next(batches)
    assert lags()["runtime_config,state"] < first + 0.3
    batches.close()
    del batches
    assert lags() == {}
    others = measured.watch("nodes")
    next(others)
    assert lags().keys() == {"nodes"}
    measured.close()
    assert lags() == {}


def test_cache_lookup_metric_counts_hits_and_misses(measured: MeshStorage, recorder: Recorder, redis_url: str) -> None:
    with measured.begin() as uow:
        uow.state.put("a", b"v")
    with measured.cached(redis_url) as cached:
        for _ in range(3):
            cached.state.get("a")
        assert cached.meshes.find(new_id("mesh")) is None
    assert recorder.by("mesh_storage.cache.lookups", "db.operation.name", "mesh_storage.cache.result") == {
        ("state.find", "miss"): 1,
        ("state.find", "hit"): 2,
        ("meshes.find", "miss"): 1,
    }


@pytest.mark.timing
def test_delivery_failure_metric_counts_retried_and_dead_lettered_outcomes(
    measured: MeshStorage, recorder: Recorder
) -> None:
    with measured.begin() as uow:
        uow.messages.send_many([MessageFactory.build(id=name, to_node="a") for name in ("good", "bad")])
    stop, failed = threading.Event(), 0

    def handle(_uow: UnitOfWork, delivery: Delivery) -> None:
        nonlocal failed
        if delivery.message.id == "bad":
            failed += 1
            if failed == 2:
                stop.set()
            raise KeyError if failed == 1 else ValueError("it is bad")

    measured.consume("a", handle, poll=0.01, max_attempts=2, stop=stop)
    attributes = ("error.type", "mesh_storage.delivery.outcome")
    assert recorder.by("mesh_storage.delivery.failures", *attributes) == {
        ("KeyError", "retried"): 1,
        ("ValueError", "dead"): 1,
    }
    assert recorder.by("db.client.operation.duration", "db.operation.name")["messages.ack"] == 1
