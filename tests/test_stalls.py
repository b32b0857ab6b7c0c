"""Units of work whose connection is lost, whose time is over, or that are interrupted while the server stands still."""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, StateEntry, StorageTimeoutError, UnavailableError, UnitOfWork
from tests.conftest import FROZEN_S, frozen
from tests.given import backend, end_session, opened, stored
from tests.processes import eventually, has_ended
from tests.repositories.calls import Work
from tests.test_unit_of_work import wait_for_lock


@pytest.mark.parametrize("leave", ["execute", "flush", "commit", "rollback", "end"])
def test_a_lost_connection_is_one_error_and_one_record_or_nothing_at_all(
    storage: MeshStorage, leave: str, caplog: pytest.LogCaptureFixture
) -> None:
    lost = leave in ("execute", "flush", "commit")
    with pytest.raises(UnavailableError) if lost else nullcontext(), storage.unit_of_work() as uow:
        uow.session.add(StateEntry(key="lost", value=b""))
        uow.session.flush()
        end_session(storage, uow)
        uow.session.add(StateEntry(key="lost too", value=b""))
        if leave == "execute":
            uow.session.execute(text("SELECT 1"))
        elif leave != "end":
            getattr(uow.session if leave == "flush" else uow, leave)()
    events = [getattr(record, "event", "") for record in caplog.records if record.levelno >= logging.WARNING]
    assert events == (["connection_lost"] if lost else [])
    assert stored(storage) == []
    assert storage.health().pool_in_use == 0


def test_a_connection_in_doubt_is_never_lent_again(mesh_storage_url: str) -> None:
    """A request to cancel may come late, and hit the statement of another."""
    with opened(mesh_storage_url, pool_size=1) as storage:
        with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.2) as uow:
            pid = backend(uow)
            uow.session.execute(text("SELECT pg_sleep(30)"))
        with storage.begin() as uow:
            assert backend(uow) != pid
        assert eventually(lambda: has_ended(mesh_storage_url, pid)), "it is kept for nobody"


def test_a_time_that_was_not_over_ends_nothing_later(storage: MeshStorage) -> None:
    for timeout in (*[0.5] * 20, 100 * 86_400):
        with storage.begin(timeout=timeout) as uow:
            uow.state.put("k", b"")
    with storage.begin() as uow:
        uow.session.execute(text("SELECT pg_sleep(0.7)"))
    assert [thread.name for thread in threading.enumerate() if thread.name.startswith("mesh_storage")] == []


@pytest.fixture(scope="module")
def own() -> Iterator[MeshStorage]:
    """Yield a storage whose server runs on this machine, whatever the other tests run on."""
    with MeshStorage.open("memory:") as storage:
        yield storage


@contextmanager
def standing_still() -> Iterator[Callable[[int], None]]:
    """Yield what lets a process of the server stand still; the block must end long before it goes on."""
    with ExitStack() as thaw:
        begun = time.monotonic()
        yield lambda pid: thaw.enter_context(frozen(pid))
        assert time.monotonic() - begun < FROZEN_S / 2


def nothing(_: UnitOfWork) -> None:
    pass


def put(uow: UnitOfWork) -> None:
    uow.state.put("k", b"")


def put_in_a_savepoint(uow: UnitOfWork) -> None:
    with uow.savepoint():
        put(uow)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "is_late"),
    [
        (nothing, put, True),
        (nothing, backend, True),
        (nothing, put_in_a_savepoint, True),
        (put, UnitOfWork.commit, True),
        (put, nothing, False),  # it is rolled back
        (UnitOfWork.commit, nothing, False),  # the session is reset
    ],
)
def test_a_server_that_stands_still_keeps_nobody_longer_than_the_timeout(
    own: MeshStorage, before: Work, after: Work, *, is_late: bool
) -> None:
    late = pytest.raises(StorageTimeoutError) if is_late else nullcontext()
    with standing_still() as freeze, late, own.unit_of_work(timeout=0.3) as uow:
        pid = backend(uow)
        before(uow)
        freeze(pid)
        after(uow)
    assert own.health().ok
    assert own.health().pool_in_use == 0


def test_who_is_interrupted_between_two_calls_does_not_wait_for_a_server_that_stands_still(own: MeshStorage) -> None:
    with standing_still() as freeze, pytest.raises(KeyboardInterrupt), own.begin() as uow:
        uow.state.put("interrupted", b"")
        freeze(backend(uow))
        raise KeyboardInterrupt
    with own.begin(read_only=True) as uow:
        assert uow.state.find("interrupted") is None


def test_an_interrupt_in_the_middle_of_a_statement_leaves_the_pool_clean(mesh_storage_url: str) -> None:
    with opened(mesh_storage_url, pool_size=1, pool_timeout=5) as storage, opened(mesh_storage_url) as other:
        with other.begin() as holder, ThreadPoolExecutor(1) as threads:
            holder.session.execute(text("LOCK TABLE mesh_state"))

            def interrupt() -> None:
                wait_for_lock(holder)
                os.kill(os.getpid(), signal.SIGINT)

            interrupting = threads.submit(interrupt)
            scope: AbstractContextManager[UnitOfWork] = storage.begin()
            with pytest.raises(KeyboardInterrupt), scope as uow:
                uow.state.put("k", b"")
            interrupting.result()
        assert stored(storage) == []
        with storage.begin() as uow:
            uow.state.put("k", b"")
        assert storage.health().pool_in_use == 0
