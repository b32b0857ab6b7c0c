"""Tests of lease exclusivity, renewal, release and fencing with the sync API, the async API and a pooler."""

import logging
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from mesh_storage import ClosedError, ConflictError, MeshStorage, StorageTimeoutError
from mesh_storage._features.kv import timing
from mesh_storage._features.kv.timing import LeaseTerm
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open
from tests.support.helpers import HOUR, Raw, executed, logged
from tests.support.processes import eventually
from tests.support.timing import assert_best_time

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

TTL = timedelta(seconds=0.6)
RENEWED_TTL = timedelta(seconds=1.5)
"""The TTL of a lease that must outlive it. A renewal may be a second late."""


def stored(storage: MeshStorage, name: str = "leader") -> Any:
    with storage.begin(read_only=True) as uow:
        return uow.state.find(name)


def events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record["message"] for record in logged(caplog, "lease")]


def taken(storage: MeshStorage, holder: bytes = b"other", **given: Any) -> Any:
    """Try to acquire the lease while it is held, and return the `ConflictError`."""
    with pytest.raises(ConflictError) as error, storage.lease("leader", holder, **{"ttl": HOUR, "wait": 0} | given):
        raise AssertionError("it is held")
    return error.value


def test_lease_is_stored_as_state_entry_and_deleted_on_release(storage: MeshStorage) -> None:
    with storage.lease("leader", b"node-a", ttl=HOUR) as lease:
        entry = stored(storage)
        assert (entry.value, entry.version) == (b"node-a", lease.token)
        assert abs(entry.expires_at - entry.updated_at - HOUR) < timedelta(seconds=1)
        assert lease.held
    assert not lease.held
    assert stored(storage) is None
    assert lease.token == entry.version
    with storage.lease("leader", b"node-a", ttl=HOUR, wait=0) as again:
        assert again.token > lease.token


@pytest.mark.timing
def test_lease_is_renewed_until_with_block_ends(storage: MeshStorage) -> None:
    with storage.lease("leader", b"node-a", ttl=RENEWED_TTL) as lease:
        first = stored(storage)
        while stored(storage).expires_at <= first.expires_at + RENEWED_TTL:
            assert lease.held
            assert stored(storage).version == lease.token == first.version
            time.sleep(0.02)


@pytest.mark.skipif(sys.platform != "linux", reason="other platforms have no such clock")
def test_lease_clock_includes_time_while_machine_is_suspended(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert timing.now() == pytest.approx(time.clock_gettime(time.CLOCK_BOOTTIME), abs=1)
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        awake = timing.now
        monkeypatch.setattr(timing, "now", lambda: awake() + HOUR.total_seconds())
        assert not lease.held


@pytest.mark.timing
def test_lease_expires_on_time_when_renewal_is_blocked(
    storage: MeshStorage, raw: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    with storage.lease("leader", b"a", ttl=TTL) as lease:
        with raw.transaction():
            raw.execute("SELECT FROM mesh_state FOR UPDATE")
            time.sleep(TTL.total_seconds())
            assert not lease.held
            assert eventually(lambda: "lease lost" in caplog.text)
        time.sleep(TTL.total_seconds())
        assert not lease.held  # The lease stays lost even though a renewal is no longer blocked.
    assert [vars(each)["reason"] for each in caplog.records if each.getMessage() == "lease lost"] == ["expired"]


def test_failed_lease_acquisition_reports_current_holder(storage: MeshStorage) -> None:
    with storage.lease("leader", b"node-a", ttl=HOUR) as lease:
        # The holder name is only a label, so a second caller with the same name is also rejected.
        for holder in (b"node-b", b"node-a"):
            refused = taken(storage, holder)
            assert (refused.holder, refused.actual) == (b"node-a", lease.token)
        assert lease.held
        with storage.lease("another", b"node-b", ttl=HOUR, wait=0) as other:
            assert other.token > lease.token


@pytest.mark.timing
def test_lease_acquisition_waits_for_full_timeout_before_failing(storage: MeshStorage) -> None:
    with storage.lease("leader", b"node-a", ttl=HOUR):
        begun = time.monotonic()
        assert taken(storage, wait=0.5).holder == b"node-a"
        assert time.monotonic() - begun >= 0.5


@pytest.mark.timing
def test_slow_poll_does_not_end_lease_wait_early(storage: MeshStorage, mesh_storage_url: str) -> None:
    with storage.lease("lead", b"1", ttl=30), psycopg.connect(mesh_storage_url) as raw:
        raw.execute("LOCK mesh_state")
        unlocking, began = threading.Timer(0.5, raw.commit), time.monotonic()
        unlocking.start()
        with pytest.raises(ConflictError), storage.lease("lead", b"2", ttl=30, wait=1.2):
            pass
        unlocking.join()
        assert time.monotonic() - began >= 1.2


@pytest.mark.timing
@pytest.mark.parametrize("wait", [None, 30])
def test_waiting_caller_acquires_lease_soon_after_release(storage: MeshStorage, wait: float | None) -> None:
    def follow() -> tuple[float, int]:
        with storage.lease("leader", b"node-b", ttl=HOUR, wait=wait) as lease:
            assert lease.held
            return time.monotonic(), lease.token

    def hand_over() -> float:
        with ThreadPoolExecutor(1) as threads:
            with storage.lease("leader", b"node-a", ttl=HOUR) as lease:
                following = threads.submit(follow)
                time.sleep(0.3)  # Give the thread time to start waiting; if it starts later, the test only proves less.
                assert not following.done()
            left = time.monotonic()
            followed, token = following.result(30)
        assert token > lease.token
        return followed - left

    assert_best_time(1, hand_over)


@pytest.mark.parametrize("by", ["put", "delete", "SQL", "expiry"])
@pytest.mark.usefixtures("frequent_renewals")
def test_lease_is_reported_lost_when_overwritten_deleted_or_expired(
    storage: MeshStorage, raw: Raw, caplog: pytest.LogCaptureFixture, by: str
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    with storage.lease("leader", b"secret holder", ttl=HOUR) as lease:
        if by in ("put", "delete"):
            with storage.begin() as uow:
                uow.state.put("leader", b"usurper") if by == "put" else uow.state.delete("leader")
        else:
            change = "DELETE FROM mesh_state" if by == "SQL" else "UPDATE mesh_state SET expires_at = now()"
            raw.execute(change)
        assert eventually(lambda: not lease.held)
        with pytest.raises(ConflictError) as error, storage.begin() as uow:
            uow.state.check("leader", version=lease.token)
        assert error.value.holder == (b"usurper" if by == "put" else None)
        assert eventually(lambda: "lease lost" in events(caplog))
    assert events(caplog) == ["lease acquired", "lease lost"]
    _, lost = logged(caplog, "lease")
    assert (lost["levelno"], lost["reason"]) == (logging.WARNING, "taken")
    # Releasing a lost lease does not delete the value of another writer.
    assert (stored(storage) is not None) == (by == "put")
    assert "secret" not in caplog.text
    assert not any("secret" in str(vars(each)) for each in caplog.records)


@pytest.mark.timing
def test_lease_logs_acquire_and_release_but_not_single_statement_renewals(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    began = time.monotonic()
    with storage.lease("leader", b"secret holder", ttl=RENEWED_TTL) as lease, executed() as statements:
        assert eventually(lambda: len(statements) >= 3)
    assert len(statements) <= 3 * (time.monotonic() - began) / RENEWED_TTL.total_seconds()
    assert all("UPDATE mesh_state SET expires_at" in each for each in statements)
    assert events(caplog) == ["lease acquired", "lease released"]
    assert {(record["lease"], record["token"]) for record in logged(caplog, "lease")} == {("leader", lease.token)}
    assert not any("secret" in str(vars(each)) for each in caplog.records)


@pytest.mark.timing
def test_failed_lease_release_neither_raises_nor_hides_block_exception(
    open_storage: Open, mesh_storage_url: str, raw: Raw
) -> None:
    def lose(_: MeshStorage) -> None:
        raw.execute("DELETE FROM mesh_state")

    def lock(_: MeshStorage) -> None:
        connection = psycopg.connect(mesh_storage_url)
        connection.execute("LOCK TABLE mesh_state")
        threading.Timer(1, connection.close).start()

    faults: list[Callable[[MeshStorage], None]] = [lose, lock, lambda storage: storage.close()]
    for fault in faults:
        with (
            open_storage(mesh_storage_url) as storage,
            pytest.raises(ZeroDivisionError),
            storage.lease("leader", b"a", ttl=TTL),
        ):
            fault(storage)
            raise ZeroDivisionError
        with open_storage(mesh_storage_url) as storage, storage.lease("leader", b"a", ttl=TTL) as lease:
            fault(storage)
        assert not lease.held


def test_closing_storage_stops_lease_renewal(
    open_storage: Open, mesh_storage_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    with open_storage(mesh_storage_url) as storage, open_storage(mesh_storage_url) as other:
        with storage.lease("leader", b"a", ttl=TTL) as lease:
            storage.close()
            assert eventually(lambda: not lease.held, 2 * TTL.total_seconds())
            with other.lease("leader", b"b", ttl=TTL, wait=30) as following:
                assert following.token > lease.token
        assert [vars(each)["reason"] for each in caplog.records if each.getMessage() == "lease lost"] == ["closed"]
        with pytest.raises(ClosedError), storage.lease("leader", b"a", ttl=TTL):
            pass


@pytest.mark.timing
def test_lease_works_while_connection_pool_is_exhausted(open_storage: Open, mesh_storage_url: str) -> None:
    with open_storage(mesh_storage_url, pool_size=1) as storage, storage.begin() as uow:
        uow.state.put("k", b"the only connection is in use")
        with storage.lease("leader", b"a", ttl=RENEWED_TTL) as lease:
            end = time.monotonic() + RENEWED_TTL.total_seconds() + 0.1
            while time.monotonic() < end:
                assert lease.held
                time.sleep(0.02)
        with storage.lease("leader", b"a", ttl=HOUR, wait=0):
            assert storage.health().pool_in_use == 1


def test_lease_can_replace_expired_entry_but_not_permanent_entry(storage: MeshStorage, raw: Raw) -> None:
    with storage.begin() as uow:
        version = uow.state.put("leader", b"for ever").version
    refused = taken(storage, wait=0.3)
    assert (refused.holder, refused.actual) == (b"for ever", version)
    raw.execute("UPDATE mesh_state SET expires_at = now()")
    with storage.lease("leader", b"a", ttl=HOUR, wait=0) as lease:
        assert lease.token > version


def test_state_check_rejects_write_with_stale_fencing_token(storage: MeshStorage, raw: Raw) -> None:
    def write(token: int, value: bytes) -> None:
        with storage.begin() as uow:
            uow.state.check("leader", version=token)
            uow.state.put("written", value)

    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        write(lease.token, b"in time")
        raw.execute("UPDATE mesh_state SET expires_at = now() WHERE key = 'leader'")
        with storage.lease("leader", b"b", ttl=HOUR, wait=0) as following:
            assert lease.held  # The first holder has not noticed the takeover yet.
            with pytest.raises(ConflictError) as error:
                write(lease.token, b"late")
            assert error.value.actual == following.token
            assert stored(storage, "written").value == b"in time"
            write(following.token, b"by the next")
    with pytest.raises(ConflictError):
        write(following.token, b"after it was given back")
    assert stored(storage, "written").value == b"by the next"


@pytest.mark.timing
def test_stalled_transaction_of_lease_holder_is_terminated_to_allow_takeover(
    open_storage: Open, mesh_storage_url: str
) -> None:
    ttl = timedelta(seconds=1)

    def take_over() -> float:
        with open_storage(mesh_storage_url) as storage, open_storage(mesh_storage_url) as other:
            with storage.lease("leader", b"a", ttl=ttl) as lease, storage.unit_of_work() as frozen:
                frozen.state.check("leader", version=lease.token)
                frozen.state.put("written", b"never")
                begun = time.monotonic()
                with other.lease("leader", b"b", ttl=ttl) as following:
                    waited = time.monotonic() - begun
                    assert not lease.held
                    assert following.token > lease.token
                    with pytest.raises(Exception, match=r"lost|ended|terminat|timeout"):
                        frozen.commit()
            assert stored(other, "written") is None
        return waited

    assert_best_time(ttl.total_seconds() + 1, take_over)


def test_only_one_of_eight_concurrent_callers_acquires_lease(storage: MeshStorage) -> None:
    together = threading.Barrier(8)
    held: list[int] = []

    def elect(number: int) -> Any:
        together.wait(30)
        try:
            with storage.lease("leader", b"%d" % number, ttl=HOUR, wait=0) as lease:
                held.append(lease.token)
                together.wait(30)
        except ConflictError as error:
            together.wait(30)
            return error.holder
        return None

    with ThreadPoolExecutor(8) as threads:
        holders = list(threads.map(elect, range(8)))
    assert len(held) == 1
    winner = b"%d" % holders.index(None)
    assert [holder for holder in holders if holder is not None] == [winner] * 7


@pytest.mark.parametrize(("left", "pause"), [(3600, 1200), (3000, 600), (100, 0)])
def test_renewal_is_due_after_a_third_of_the_ttl(storage: MeshStorage, left: int, pause: int) -> None:
    with storage.lease("leader", b"a", ttl=HOUR) as lease:
        assert lease._pause(SimpleNamespace(left=left)) == pause


def test_lease_that_expires_before_the_response_is_released(storage, monkeypatch):
    monkeypatch.setattr(LeaseTerm, "left", 0.0)
    with pytest.raises(StorageTimeoutError, match="expired before"), storage.lease("late", b"a", ttl=3600, wait=0):
        pass
    assert stored(storage, "late") is None
