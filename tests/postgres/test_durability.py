"""What a commit says of a synchronous standby that is not there: never a plain success."""

from __future__ import annotations

import math
import pickle
import tempfile
import threading
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from urllib.parse import urlencode

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import (
    Delivery,
    MeshStorage,
    MeshStorageError,
    Message,
    StorageTimeoutError,
    UnavailableError,
    UnitOfWork,
)
from tests.postgres.conftest import Admin, backend
from tests.support.both_apis import Open, opener
from tests.support.pgbouncer import pgbouncer
from tests.support.processes import eventually

pytestmark = pytest.mark.slow

WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Yield the URL of a server that waits for a standby which never comes."""
    with tempfile.TemporaryDirectory(prefix="mesh_storage-test-", ignore_cleanup_errors=True) as directory:
        where = f"embedded:{directory}/server"
        with MeshStorage.open(where) as storage:
            with psycopg.connect(**storage._server.connect, autocommit=True) as connection:
                connection.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
                connection.execute("SELECT pg_reload_conf()")
            yield where


@pytest.fixture
def storage(url: str) -> Iterator[MeshStorage]:
    with MeshStorage.open(url) as opened:
        yield opened


@pytest.fixture
def admin(storage: MeshStorage) -> Iterator[Admin]:
    with psycopg.connect(**storage._server.connect, autocommit=True) as connection:
        connection.execute("SET synchronous_commit = off")  # what it changes itself waits for nobody
        yield connection


def put(uow: UnitOfWork) -> None:
    uow.state.put("k", b"v")


@contextmanager
def committed_locally(
    admin: Admin, function: str = "pg_cancel_backend", error: type[MeshStorageError] = StorageTimeoutError
) -> Generator[None]:
    """Cancel or terminate the backend that waits for the standby: the block must say that it is committed here."""

    def work() -> None:
        while not admin.execute(f"SELECT {function}(pid) {WAITING}").fetchall():
            pass

    thread = threading.Thread(target=work)
    thread.start()
    with pytest.raises(error) as raised:
        yield
    thread.join()
    assert (raised.value.committed, raised.value.retryable) == ("locally", False)


@contextmanager
def preset(admin: Admin, *changes: str) -> Generator[None]:
    """Preset parameters of the server for a block."""
    for change in (*changes, "SELECT pg_reload_conf()"):
        admin.execute(change.encode())
    try:
        yield
    finally:
        for change in changes:
            admin.execute(change.partition(" = ")[0].replace(" SET ", " RESET ").encode())
        admin.execute("SELECT pg_reload_conf()")


def test_a_timeout_of_the_commit_says_that_it_is_committed_here(opens: Open, url: str) -> None:
    with opens(url) as storage:
        with pytest.raises(StorageTimeoutError, match="standby") as error, storage.begin(timeout=0.5) as uow:
            uow.state.put("timeout", b"v")
        assert (error.value.committed, error.value.retryable) == ("locally", False)
        assert pickle.loads(pickle.dumps(error.value)).committed == "locally"  # noqa: S301 - ours
        with storage.begin(read_only=True) as uow:
            assert uow.state.get("timeout").value == b"v"


@pytest.mark.parametrize(
    ("function", "error"),
    [("pg_cancel_backend", StorageTimeoutError), ("pg_terminate_backend", UnavailableError)],
)
def test_interrupted_commit(storage: MeshStorage, admin: Admin, function: str, error: type[MeshStorageError]) -> None:
    with committed_locally(admin, function, error), storage.begin() as uow:
        put(uow)
    for read_only in (True, False):
        with storage.begin(read_only=read_only) as uow:
            assert uow.state.get("k").value == b"v"


def test_run_does_not_do_it_again(opens: Open, url: str) -> None:
    calls = []

    def work(uow: UnitOfWork) -> None:
        calls.append(1)
        put(uow)

    with opens(url) as storage:
        for limit in ({"timeout": 0.3}, {"within": 0.5}):
            with pytest.raises(StorageTimeoutError):
                storage.run(work, **limit)
    assert len(calls) == 2


def test_a_session_that_turned_warnings_off_is_told_all_the_same(storage: MeshStorage, admin: Admin) -> None:
    with storage.unit_of_work() as uow:
        uow.session.execute(text("SET client_min_messages = error"))
        for key in ("one", "two"):  # the second transaction is the repositories' alone
            uow.state.put(key, b"v")
            with committed_locally(admin):
                uow.commit()


def test_a_commit_that_failed_is_not_said_to_be_rolled_back(storage: MeshStorage, admin: Admin) -> None:
    with committed_locally(admin, "pg_terminate_backend", MeshStorageError), storage.begin() as uow:
        uow.state.put("twice", b"v")
        with pytest.raises(UnavailableError):
            uow.commit()


def test_a_lease_is_not_held_for_longer_than_the_standby_knows(storage: MeshStorage, admin: Admin) -> None:
    """After a failover to the standby, another may have it as soon as the last renewal that arrived there is over."""
    admin.execute("ALTER SYSTEM SET synchronous_standby_names = ''")
    admin.execute("SELECT pg_reload_conf()")
    try:
        with storage.lease("leader", b"a", ttl=1) as lease:
            admin.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
            admin.execute("SELECT pg_reload_conf()")
            assert eventually(lambda: not lease.held, 10)
    finally:
        admin.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
        admin.execute("SELECT pg_reload_conf()")


@contextmanager
def terminating(admin: Admin, *, times: float = math.inf) -> Generator[None]:
    """Terminate whoever waits for the standby, during a block."""
    over = threading.Event()

    def work() -> None:
        done = 0
        while done < times and not over.wait(0.01):
            done += len(admin.execute(f"SELECT pg_terminate_backend(pid) {WAITING}").fetchall())
        if done >= times:
            admin.execute("ALTER SYSTEM SET synchronous_standby_names = ''")
            admin.execute("SELECT pg_reload_conf()")

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        admin.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
        admin.execute("SELECT pg_reload_conf()")


def test_a_worker_goes_on_that_has_given_a_message_back_here_alone(opens: Open, url: str, admin: Admin) -> None:
    stop, attempts = threading.Event(), []

    def handle(_uow: UnitOfWork, delivery: Delivery) -> None:
        attempts.append(delivery.attempts)
        if len(attempts) == 2:
            stop.set()
        raise ValueError

    with opens(url) as storage:
        with storage.begin(durability="relaxed") as uow:
            uow.messages.send(Message(id=f"m-{time.time_ns()}", from_node="a", to_node="b", content=b""))
        with terminating(admin):
            storage.consume("b", handle, stop=stop)
    assert attempts == [1, 2]


def test_a_lease_that_was_acquired_here_alone_is_waited_for(opens: Open, url: str, admin: Admin) -> None:
    with opens(url) as storage, terminating(admin, times=1), storage.lease(f"{time.time_ns()}", b"a", ttl=5) as lease:
        assert lease.held


def test_other_errors_say_that_nothing_is_committed(storage: MeshStorage, admin: Admin) -> None:
    with pytest.raises(MeshStorageError) as error, storage.begin() as uow:
        uow.nodes.get("node_01J9ZQ4E8G3Q1M1V7W2T5K6X8Y")
    assert error.value.committed == "no"
    with pytest.raises(UnavailableError) as lost, storage.begin(durability="relaxed") as uow:
        put(uow)
        admin.execute("SELECT pg_terminate_backend(%s, 10000)", [backend(uow)])
        put(uow)
    assert lost.value.committed == "no"


@pytest.mark.parametrize(
    "change",
    [
        "ALTER ROLE postgres SET client_min_messages = error",
        "ALTER DATABASE mesh SET client_min_messages = error",
        "ALTER SYSTEM SET client_min_messages = error",
        "ALTER ROLE postgres SET synchronous_commit = off",
        "ALTER SYSTEM SET synchronous_commit = off",
    ],
)
def test_no_preset_lets_a_strict_commit_succeed_without_the_standby(url: str, admin: Admin, change: str) -> None:
    with preset(admin, change), MeshStorage.open(url) as storage:
        with committed_locally(admin), storage.begin() as uow:
            put(uow)
        with storage.begin(durability="relaxed") as uow:
            put(uow)


def test_no_preset_does_so_behind_a_pooler(storage: MeshStorage, admin: Admin) -> None:
    place = urlencode({name: storage._server.connect[name] for name in ("host", "port")})
    changes = [
        f"ALTER ROLE postgres SET {each}" for each in ("client_min_messages = error", "synchronous_commit = off")
    ]
    with (
        preset(admin, *changes),
        pgbouncer(f"postgresql://postgres@/mesh?{place}", sessions=1) as pooled,
        opener("sync") as opens,
        opens(pooled, transaction_pooling=True) as behind,
        committed_locally(admin),
        behind.begin() as uow,
    ):
        put(uow)


def test_a_commit_need_not_wait_for_the_standby_if_the_operator_says_so(url: str, admin: Admin) -> None:
    with (
        preset(admin, "ALTER ROLE postgres SET synchronous_commit = local"),
        MeshStorage.open(url) as storage,
        storage.begin(timeout=5) as uow,
    ):
        put(uow)
