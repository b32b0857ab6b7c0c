"""Tests for the pool with signal handlers, finalizers, multiple event loops, server failures and session state."""

import asyncio
import gc
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, MeshStorageError, Settings, StorageTimeoutError, UnavailableError, UnitOfWork
from mesh_storage._postgres.connect.client_timeouts import response_timeout
from mesh_storage._postgres.connect.target import Server
from mesh_storage._util import clock
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models import StateEntry
from tests.postgres.conftest import Admin, backend, sessions
from tests.support.both_apis import Open, opener
from tests.support.processes import eventually, frozen
from tests.support.timing import assert_best_time


@pytest.mark.heavy
def test_signal_handler_can_open_unit_of_work(storage: MeshStorage) -> None:
    handled = nested = 0

    def handler(*_: object) -> None:
        nonlocal handled, nested
        if nested:
            return
        nested += 1
        with storage.begin(read_only=True, timeout=30) as uow:
            uow.state.find("k")
        handled += 1
        nested -= 1

    before = signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002)
    try:
        end = time.monotonic() + 3
        while time.monotonic() < end or handled <= 100:
            assert time.monotonic() < end + 60, f"only {handled} signals were handled"
            with storage.begin() as uow:
                uow.state.put("k", b"v")
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert storage.health().pool_in_use == 0


@pytest.mark.heavy
def test_finalizer_can_open_and_close_unit_of_work(storage: MeshStorage) -> None:
    class Cyclic:
        def __init__(self) -> None:
            self.me = self
            self.scope = storage.begin(read_only=True)
            self.scope.__enter__().state.find("k")

        def __del__(self) -> None:
            self.scope.__exit__(None, None, None)
            with storage.begin(read_only=True) as uow:
                uow.state.find("k")
            ended.append(1)

    ended: list[int] = []
    thresholds = gc.get_threshold()
    gc.collect()
    gc.freeze()  # Exclude existing objects, so that each collection is fast.
    gc.set_threshold(20)  # Make the collector run inside pool code too.
    try:
        for number in range(300):
            Cyclic()
            with storage.begin() as uow:
                uow.state.put("k", b"v")
            if number % 5 == 0:
                gc.collect()  # Each uncollected object holds a connection.
    finally:
        gc.set_threshold(*thresholds)
    gc.collect()
    assert len(ended) == 300
    assert storage.health().pool_in_use == 0


def test_async_storage_rejects_use_from_different_event_loop(mesh_storage_url: str) -> None:
    async def use(storage: AsyncMeshStorage) -> None:
        async with storage.begin() as uow:
            await uow.state.put("k", b"v")

    async def open_and_use() -> AsyncMeshStorage:
        storage = await AsyncMeshStorage.open(mesh_storage_url)
        await use(storage)
        return storage

    with asyncio.Runner() as first, asyncio.Runner() as second:
        storage = first.run(open_and_use())
        with pytest.raises(MeshStorageError, match="event loop"):
            second.run(use(storage))
        first.run(use(storage))
        first.run(storage.close())


@pytest.mark.parametrize(
    ("left", "gone"),
    [
        ("SET ROLE pg_monitor", "SELECT current_user = session_user"),
        ("SET statement_timeout = 20000", "SELECT current_setting('statement_timeout') = '30s'"),
        ("SET TIME ZONE 'Asia/Tokyo'", "SELECT current_setting('timezone') IN ('UTC', 'Etc/UTC')"),
        ("LISTEN something", "SELECT count(*) = 0 FROM pg_listening_channels()"),
        (
            "SELECT pg_advisory_lock(7)",
            "SELECT count(*) = 0 FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
        ),
        ("CREATE TEMPORARY TABLE mesh_state (LIKE mesh_state)", "SELECT to_regclass('pg_temp.mesh_state') IS NULL"),
        ("DECLARE held CURSOR WITH HOLD FOR SELECT 1", "SELECT count(*) = 0 FROM pg_cursors WHERE name = 'held'"),
    ],
)
def test_session_state_is_reset_between_units_of_work(opens: Open, mesh_storage_url: str, left: str, gone: str) -> None:
    with opens(mesh_storage_url, pool_size=1) as storage:
        with storage.begin() as uow:
            first = backend(uow)
            uow.session.execute(text(left))
        with storage.begin() as uow:
            uow.state.put("k", b"v")
        with storage.begin() as uow:
            assert backend(uow) == first
            assert uow.session.execute(text(gone)).scalar_one()
            assert uow.state.get("k").value == b"v"


def test_prepared_statements_survive_session_reset(mesh_storage_url: str) -> None:
    with opener("sync") as opens, opens(mesh_storage_url, pool_size=1) as storage:
        for _ in range(20):
            with storage.begin() as uow:
                uow.state.put("k", b"v")
                uow.session.execute(text("SELECT 1"))
        with storage.begin() as uow:
            assert uow.session.execute(text("SELECT count(*) FROM pg_prepared_statements")).scalar_one() >= 1


def test_session_execution_options_do_not_leak_to_next_transaction(mesh_storage_url: str, admin: Admin) -> None:
    admin.execute("CREATE SCHEMA other")
    admin.execute("CREATE TABLE other.mesh_state (LIKE public.mesh_state INCLUDING ALL)")
    with opener("sync") as opens, opens(mesh_storage_url, pool_size=1) as storage:
        with storage.begin() as uow:
            uow.session.connection(execution_options={"schema_translate_map": {None: "other"}})
        with storage.begin() as uow:
            uow.session.add(StateEntry(key="k", value=b"v"))
    assert admin.execute("SELECT count(*) FROM public.mesh_state").fetchone() == (1,)


def lose_the_connection(uow: UnitOfWork, admin: Admin) -> None:
    admin.execute("SELECT pg_terminate_backend(%s, 10000)", [backend(uow)])


def demote_the_server(uow: UnitOfWork, _: Admin) -> None:
    uow.session.execute(text("SET TRANSACTION READ ONLY"))  # All transactions are read-only after a demotion.


@pytest.mark.parametrize(("fail", "words"), [(lose_the_connection, None), (demote_the_server, "read-only")])
def test_pool_discards_older_connections_after_disconnect_or_demotion(
    storage: MeshStorage, admin: Admin, fail: Callable[[UnitOfWork, Admin], None], words: str | None
) -> None:
    with ExitStack() as stack:
        old = {backend(stack.enter_context(storage.begin())) for _ in range(5)}
    with pytest.raises(UnavailableError, match=words) as error, storage.begin() as uow:
        fail(uow, admin)
        uow.state.put("k", b"v")
    assert error.value.retryable
    assert eventually(lambda: not sessions(admin) & old, 10)
    with storage.begin() as uow:
        uow.state.put("k", b"v")


def test_pool_replaces_connections_older_than_30_minutes(opens: Open, mesh_storage_url: str) -> None:
    backends = []
    with opens(mesh_storage_url, pool_size=1) as storage:
        for age in (0, 1790, 1801, 0):
            with storage.begin() as uow:
                backends.append(backend(uow))
                connection = uow._transaction.connection
                # Set the age that the next checkout sees.
                getattr(connection, "_wrapped", connection).opened_at = clock.now() - age
    assert backends[0] == backends[1] == backends[2] != backends[3]


@pytest.mark.timing
def test_unresponsive_server_raises_unavailable_error_without_explicit_timeout(
    mesh_storage_url: str, admin: Admin
) -> None:
    """The server enforces statement_timeout, so that timeout cannot fire while the backend is frozen."""
    with opener("sync") as opens, opens(mesh_storage_url, statement_timeout=0.1, pool_size=1) as storage:
        with storage.begin() as uow:
            pid = backend(uow)
            assert uow._transaction.connection.response_timeout == 0.1 + 5
        with frozen(pid):
            with pytest.raises(UnavailableError) as error, storage.begin() as uow:
                uow.state.put("k", b"v")
            assert error.value.retryable
            storage.run(lambda uow: uow.state.put("k", b"v"))  # This uses a new connection.
    assert admin.execute("SELECT count(*) FROM mesh_state").fetchone() == (1,)


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ("-c statement_timeout=1000", 6.0),
        ("-cstatement_timeout=2s", 7.0),
        ("--statement-timeout=1min", 65.0),
        ("-c statement_timeout=60\\ min", 3605.0),
        ("-c statement_timeout=1000000 -c my.statement_timeout=7", 1005.0),
        ("-c statement_timeout=30000 -c STATEMENT_TIMEOUT=10min", 605.0),
        ("-c statement_timeout=1e6", None),
        ("-c statement_timeout=0", None),
    ],
)
def test_response_timeout_is_derived_from_statement_timeout_option(options: str, seconds: float | None) -> None:
    assert response_timeout(Settings(), Server({"options": options})) == seconds


@pytest.mark.timing
def test_run_retries_until_within_deadline_expires(storage: MeshStorage) -> None:
    failures = 7  # This is more than the default of five attempts without `within`.

    def fails_often(uow: UnitOfWork) -> str:
        nonlocal failures
        uow.state.put("k", b"v")
        failures -= 1
        if failures >= 0:
            raise UnavailableError
        return "done"

    assert storage.run(fails_often, within=365 * 86_400) == "done"
    failures = 1000

    def give_up() -> float:
        begun = time.monotonic()
        with pytest.raises(UnavailableError):
            storage.run(fails_often, within=0.5)
        return time.monotonic() - begun

    assert_best_time(1.5, give_up)


@pytest.mark.timing
def test_run_cancels_attempt_that_exceeds_within_deadline(storage: MeshStorage) -> None:
    def give_up() -> float:
        begun = time.monotonic()
        with pytest.raises(StorageTimeoutError):
            storage.run(lambda uow: uow.session.execute(text("SELECT pg_sleep(30)")), within=0.5)
        return time.monotonic() - begun

    assert_best_time(3, give_up)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("within", value) for value in (0, -1, "3", True, float("nan"), float("inf"), 365 * 86_400 + 1)),
        *(("attempts", value) for value in (0, "3", 2.5, True)),
    ],
)
def test_run_rejects_invalid_within_and_attempts_values(storage: MeshStorage, name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=name):
        storage.run(lambda _: None, **{name: value})


def test_sqlalchemy_session_errors_are_wrapped_in_library_error(storage: MeshStorage) -> None:
    with pytest.raises(MeshStorageError), storage.begin() as uow:
        uow.session.execute(text("SELECT :missing"))


@pytest.mark.heavy
def test_child_forked_without_python_hooks_opens_new_connections(mesh_storage_url: str) -> None:
    program = f"""
import ctypes, os
from mesh_storage import MeshStorage
from sqlalchemy import text

def backends():
    with storage.begin() as uow:
        return uow.session.scalar(text("SELECT pg_backend_pid()"))

with MeshStorage.open({mesh_storage_url!r}) as storage:
    before = backends()
    if not ctypes.PyDLL(None).fork():  # as uWSGI does
        os._exit(backends() == before)
    status = os.waitstatus_to_exitcode(os.wait()[1])
    raise SystemExit(status or backends() != before)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
