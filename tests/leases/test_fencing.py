"""A unit of work that is fenced by a lease commits only while the lease is held, in the sync and async APIs."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import psycopg
import pytest
from sqlalchemy import literal, text

from mesh_storage import ConflictError, InvalidInputError, MeshStorage, MeshStorageError, Node, UnitOfWork
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open
from tests.support.helpers import HOUR, Raw, at_commit, refused
from tests.support.processes import eventually

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

TTL = timedelta(seconds=1.2)


def work(uow: UnitOfWork) -> None:
    uow.routing_table.put("a", {"by": "leader"})


def there(raw: Raw) -> int:
    return raw.execute("SELECT FROM mesh_routing_table").rowcount


def put(raw: Raw, key: str, value: bytes) -> None:
    raw.execute(
        "INSERT INTO mesh_state (key, value) VALUES (%s, %s)"
        " ON CONFLICT (key) DO UPDATE SET value = excluded.value, expires_at = NULL",
        [key, value],
    )


def by_begin(storage: MeshStorage, lease: Any, meanwhile: Callable[[], object]) -> None:
    with storage.begin(lease=lease) as uow:
        work(uow)
        meanwhile()


def by_commit(storage: MeshStorage, lease: Any, meanwhile: Callable[[], object]) -> None:
    with storage.unit_of_work(lease=lease) as uow:
        work(uow)
        meanwhile()
        uow.commit()


def by_run(storage: MeshStorage, lease: Any, meanwhile: Callable[[], object]) -> None:
    attempts = []

    def once(uow: UnitOfWork) -> None:
        attempts.append(1)
        work(uow)
        meanwhile()

    try:
        storage.run(once, lease=lease)
    finally:
        assert len(attempts) == 1, "run must not retry after the lease is lost"


def by_session(storage: MeshStorage, lease: Any, meanwhile: Callable[[], object]) -> None:
    with storage.begin(lease=lease) as uow:
        uow.session.execute(text("INSERT INTO mesh_routing_table (destination, route) VALUES ('a', '{}')"))
        meanwhile()


WAYS = [by_begin, by_commit, by_run, by_session]


@pytest.mark.parametrize("way", WAYS)
def test_fenced_transaction_commits_while_lease_is_held(
    storage: MeshStorage, raw: Raw, way: Callable[..., None]
) -> None:
    with storage.lease("it's \\ ours; COMMIT --", b"a", ttl=HOUR) as lease:
        way(storage, lease, lambda: None)
        assert there(raw) == 1
        assert lease.held


@pytest.mark.parametrize("way", WAYS)
def test_fenced_commit_fails_and_reports_new_holder_after_lease_takeover(
    storage: MeshStorage, raw: Raw, way: Callable[..., None]
) -> None:
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        with pytest.raises(ConflictError, match="the lease 'leader' now has another holder") as error:
            way(storage, lease, lambda: put(raw, "leader", b"usurper"))
        assert (error.value.holder, error.value.retryable, error.value.committed) == (b"usurper", False, "no")
        assert (error.value.actual or 0) > lease.token
        assert there(raw) == 0
        with storage.begin() as uow:  # The storage is still usable.
            work(uow)


@pytest.mark.parametrize("end", ["DELETE FROM mesh_state", "UPDATE mesh_state SET expires_at = now()"])
def test_fenced_commit_reports_no_holder_when_lease_is_deleted_or_expired(
    storage: MeshStorage, raw: Raw, end: str
) -> None:
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        with pytest.raises(ConflictError, match="has no holder") as error, storage.begin(lease=lease) as uow:
            work(uow)
            raw.execute(end.encode())
        assert (error.value.holder, error.value.actual) == (None, 0)
    assert there(raw) == 0


def test_fenced_commit_fails_after_lease_release_even_without_writes(storage: MeshStorage, raw: Raw) -> None:
    with storage.lease("leader", b"a", ttl=HOUR) as lease, storage.begin(lease=lease):
        pass
    with pytest.raises(ConflictError), storage.begin(lease=lease):
        pass
    with storage.lease("leader", b"b", ttl=HOUR), pytest.raises(ConflictError) as error:
        by_begin(storage, lease, lambda: None)
    assert error.value.holder == b"b"
    assert there(raw) == 0


def test_lease_is_checked_on_every_commit_of_unit_of_work(storage: MeshStorage, raw: Raw) -> None:
    with storage.lease("leader", b"a", ttl=HOUR) as lease, storage.unit_of_work(lease=lease) as uow:
        uow.routing_table.put("first", {})
        uow.commit()
        uow.routing_table.put("second", {})
        put(raw, "leader", b"b")
        with pytest.raises(ConflictError):
            uow.commit()
        assert [entry.destination for entry in uow.routing_table.stream()] == ["first"]


@pytest.mark.timing
def test_fenced_transaction_can_outlast_ttl_while_lease_is_renewed(storage: MeshStorage, raw: Raw) -> None:
    with storage.lease("leader", b"a", ttl=TTL) as lease:
        by_begin(storage, lease, lambda: time.sleep(TTL.total_seconds() + 0.1))
        assert lease.held
    assert there(raw) == 1


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
def test_lease_renewal_does_not_fail_fenced_snapshot_transaction(
    storage: MeshStorage, raw: Raw, isolation: Any
) -> None:
    with storage.lease("leader", b"a", ttl=HOUR) as lease, storage.begin(lease=lease, isolation=isolation) as uow:
        work(uow)
        raw.execute("UPDATE mesh_state SET expires_at = expires_at + interval '1 s'")
    assert there(raw) == 1


@pytest.mark.parametrize("isolation", [None, "repeatable read"])
def test_lease_takeover_waits_for_fenced_commit_in_progress(
    storage: MeshStorage, mesh_storage_url: str, raw: Raw, isolation: Any
) -> None:
    at_commit(raw, "mesh_routing_table", "PERFORM pg_advisory_xact_lock(7)")  # This trigger runs after the lease check.
    waiting = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    with (
        storage.lease("leader", b"a", ttl=HOUR) as lease,
        ThreadPoolExecutor(2) as threads,
        psycopg.connect(mesh_storage_url) as gate,
    ):
        gate.execute("SELECT pg_advisory_xact_lock(7)")
        committing = threads.submit(storage.run, work, lease=lease, isolation=isolation, attempts=1)
        assert eventually(lambda: raw.execute(waiting).rowcount >= 1)
        raw.execute("UPDATE mesh_state SET expires_at = now()")
        successor = storage.lease("leader", b"b", ttl=HOUR)
        taking = threads.submit(successor.__enter__)
        assert eventually(lambda: raw.execute(waiting).rowcount >= 2)
        assert not taking.done()
        gate.commit()
        committing.result(30)
        taking.result(30)
        successor.__exit__(None, None, None)
    assert there(raw) == 1


@pytest.mark.one_server
@pytest.mark.parametrize("call", ["put", "update"])
def test_eviction_waits_for_fenced_commit_in_progress(storage, mesh_storage_url, raw, call):
    def evict():
        entry = storage.state.get("leader")
        entry.value = b"b"
        storage.state.update(entry) if call == "update" else storage.state.put("leader", b"b", if_version=entry.version)

    with storage.lease("leader", b"a", ttl=HOUR), ThreadPoolExecutor(1) as threads:
        with psycopg.connect(mesh_storage_url) as committing:
            committing.execute("SELECT FROM mesh_state FOR KEY SHARE")
            evicting = threads.submit(evict)
            assert eventually(lambda: raw.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)
        evicting.result(30)


@pytest.mark.one_server
def test_deferred_trigger_error_is_not_reported_as_lost_lease(storage: MeshStorage, raw: Raw) -> None:
    at_commit(raw, "mesh_routing_table", "PERFORM 1 / 0")
    with storage.lease("leader", b"a", ttl=HOUR) as lease, pytest.raises(InvalidInputError) as error:
        by_begin(storage, lease, lambda: None)
    assert error.value.sqlstate == "22012"


def test_lease_argument_rejects_wrong_type_foreign_storage_and_read_only(
    storage: MeshStorage, open_storage: Open, mesh_storage_url: str
) -> None:
    wrong: Any = "leader"
    with refused("lease", match="must be a lease, not str"):
        storage.begin(lease=wrong)
    with open_storage(mesh_storage_url) as other, other.lease("leader", b"a", ttl=HOUR) as lease:
        for begin in (storage.begin, storage.unit_of_work, lambda lease: storage.run(work, lease=lease)):
            with refused("lease", match="belongs to another storage"):
                begin(lease=lease)
        with pytest.raises(InvalidInputError, match="read_only"), other.begin(read_only=True, lease=lease):
            pass


def test_failed_session_flush_aborts_fenced_unit_of_work(storage: MeshStorage, raw: Raw) -> None:
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        with pytest.raises(MeshStorageError, match="an earlier call"), storage.begin(lease=lease) as uow:
            uow.session.add(Node(name="x", ip_address="10.0.0.1", port=literal(0)))
            with pytest.raises(InvalidInputError):
                uow.commit()
            work(uow)
        assert there(raw) == 0
