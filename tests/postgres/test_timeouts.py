"""Tests for pool, idle and unit-of-work timeouts, and for the logging of slow units of work."""

import asyncio
import linecache
import signal
import threading
import time
from contextlib import ExitStack
from typing import Any

import pytest
from pydantic import SecretStr
from sqlalchemy import text

from mesh_storage import MeshStorage, Settings, StorageTimeoutError, UnavailableError, UnitOfWork
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.sync._postgres.transaction import Transaction
from tests.postgres.conftest import setting
from tests.support.helpers import occupied
from tests.support.processes import eventually
from tests.support.timing import warm_up


def opened(url: str, **settings: Any) -> MeshStorage:
    return MeshStorage.open(settings=Settings(url=SecretStr(url), **settings))


@pytest.mark.timing
@pytest.mark.parametrize("timeout", [None, 60])
def test_exhausted_pool_raises_after_pool_timeout(mesh_storage_url: str, timeout: int | None) -> None:
    with opened(mesh_storage_url, pool_size=1, pool_timeout=0.2) as storage, occupied(storage):
        begun = time.monotonic()
        with pytest.raises(UnavailableError, match="pool_size"), storage.begin(timeout=timeout) as uow:
            uow.state.count()
        assert 0.2 <= time.monotonic() - begun < 10


def test_pool_serves_waiting_threads_in_fifo_order(mesh_storage_url: str) -> None:
    """The order holds even if the thread that releases the connection requests one again immediately."""
    order: list[str] = []
    with opened(mesh_storage_url, pool_size=1) as storage:

        def take(name: str) -> None:
            with storage.begin() as uow:
                uow.state.put(name, b"")
                order.append(name)

        threads = [threading.Thread(target=take, args=[name]) for name in ("second", "third")]
        with occupied(storage):
            for waiting, thread in enumerate(threads, 1):
                thread.start()
                assert eventually(lambda waiting=waiting: len(storage._pool._semaphore._waiting) == waiting)
        take("first again")
        for thread in threads:
            thread.join()
    assert order == ["second", "third", "first again"]


def test_interrupt_while_waiting_for_pool_does_not_leak_connection(mesh_storage_url: str) -> None:
    with opened(mesh_storage_url, pool_size=1) as storage:
        with occupied(storage):
            timer = threading.Timer(0.1, signal.pthread_kill, [threading.get_ident(), signal.SIGINT])
            timer.start()
            with pytest.raises(KeyboardInterrupt), storage.begin() as uow:
                uow.state.count()
            timer.join()
        with storage.begin(timeout=30) as uow:
            uow.state.put("k", b"v")


def test_interrupt_during_connection_release_does_not_leak_connection(
    mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(mesh_storage_url, pool_size=1, pool_timeout=0.2) as storage:
        with monkeypatch.context() as interrupted:
            interrupted.setattr(Transaction, "is_reusable", lambda _: signal.raise_signal(signal.SIGINT))
            with pytest.raises(KeyboardInterrupt), occupied(storage):
                pass
        with storage.begin() as uow:
            uow.state.put("k", b"v")


def limits_in(uow: UnitOfWork) -> list[str]:
    uow.state.count()
    return [setting(uow, name) for name in ("statement_timeout", "idle_in_transaction_session_timeout")]


@pytest.mark.timing
@pytest.mark.parametrize("timeout", [10, 0.9])
def test_unit_of_work_timeout_does_not_relax_timeouts_from_settings(mesh_storage_url: str, timeout: float) -> None:
    with opened(mesh_storage_url, statement_timeout=0.2, idle_in_transaction_timeout=0.6) as storage:
        warm_up(storage)
        with pytest.raises(StorageTimeoutError) as error, storage.begin(timeout=timeout) as uow:
            uow.state.put("k", b"v")
            uow.session.execute(text("SELECT pg_sleep(30)"))
        assert error.value.sqlstate == "57014"
        with storage.begin(timeout=timeout) as uow:
            assert limits_in(uow) == ["200ms", "600ms"]
            uow.commit()
            assert limits_in(uow) == ["200ms", "600ms"]
        with storage.begin() as uow:
            assert limits_in(uow) == ["200ms", "600ms"]


@pytest.mark.parametrize("limit", ["5500ms", "7s", "3min", "2h", "1d", "2147483647ms", "0"])
def test_unit_of_work_timeout_does_not_relax_timeouts_from_url(mesh_storage_url: str, limit: str) -> None:
    week = 86_400 * 7
    options = f"-c%20idle_in_transaction_session_timeout%3D{limit}%20-c%20statement_timeout%3D0"
    with opened(f"{mesh_storage_url}&options={options}") as storage, storage.begin(timeout=week) as uow:
        asked = text("SELECT extract(epoch FROM CAST(:limit AS interval))")
        given, seconds = (
            float(uow.session.execute(asked, {"limit": each}).scalar_one()) for each in (limit, limits_in(uow)[1])
        )
        assert seconds == given or (not 0 < given < week and week - 60 < seconds <= week + 2)


@pytest.mark.timing
def test_unit_of_work_timeout_includes_idle_time_between_calls(storage: MeshStorage) -> None:
    with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.3) as uow:
        uow.state.put("k", b"v")
        time.sleep(0.4)
    with storage.begin() as uow:
        assert uow.state.find("k") is None


def test_idle_transaction_timeout_releases_locks_and_raises_clear_error(mesh_storage_url: str) -> None:
    with opened(mesh_storage_url, idle_in_transaction_timeout=0.2) as storage:
        with pytest.raises(StorageTimeoutError, match="idle_in_transaction_timeout") as error, storage.begin() as late:
            late.state.put("k", b"late")
            with storage.begin() as other:  # This waits until the server terminates the idle transaction.
                other.state.put("k", b"other")
            late.state.put("k", b"late")
        assert error.value.sqlstate == "25P03"
        with storage.begin(read_only=True) as uow:
            assert uow.state.get("k").value == b"other"


def slow_records(caplog: pytest.LogCaptureFixture) -> list[tuple[str, list[str]]]:
    """Return the line at which each slow unit of work was opened, and the repositories that it used."""
    found: list[tuple[str, list[str]]] = []
    for record in caplog.records:
        if getattr(record, "event", "") == "slow_unit_of_work":
            assert getattr(record, "duration_s", 0) >= 0.05
            file, _, number = getattr(record, "opened_at", "").rpartition(":")
            assert f"{file}:{number}" in record.getMessage()
            found.append((linecache.getline(file, int(number)).strip(), getattr(record, "repositories", [])))
    return found


@pytest.mark.timing
def test_slow_unit_of_work_is_logged(mesh_storage_url: str, caplog: pytest.LogCaptureFixture) -> None:
    def work(uow: UnitOfWork) -> None:
        uow.messages.count()
        time.sleep(0.06)

    with opened(mesh_storage_url, slow_unit_of_work=0.05) as storage:
        with storage.begin() as uow:  # this one
            uow.state.put("k", b"v")
            uow.nodes.count()
            time.sleep(0.06)
        with storage.begin():
            pass
        storage.run(work)
        with ExitStack() as stack:  # the stack
            uow = stack.enter_context(storage.unit_of_work())
            uow.session.execute(text("SELECT 1"))
            time.sleep(0.06)
    assert slow_records(caplog) == [
        ("with storage.begin() as uow:  # this one", ["state", "nodes"]),
        ("storage.run(work)", ["messages"]),
        ("with ExitStack() as stack:  # the stack", ["session"]),
    ]


@pytest.mark.timing
def test_slow_asyncio_unit_of_work_is_logged(mesh_storage_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async def work(uow: AsyncUnitOfWork) -> None:
        await uow.messages.count()
        await asyncio.sleep(0.06)

    async def main() -> None:
        settings = Settings(url=SecretStr(mesh_storage_url), slow_unit_of_work=0.05)
        async with AsyncMeshStorage.open(settings=settings) as storage:
            async with storage.begin() as uow:  # this one
                await uow.state.put("k", b"v")
                await asyncio.sleep(0.06)
            await storage.run(work)

    asyncio.run(main())
    assert slow_records(caplog) == [
        ("async with storage.begin() as uow:  # this one", ["state"]),
        ("await storage.run(work)", ["messages"]),
    ]
