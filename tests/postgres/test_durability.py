"""Tests that a commit never reports plain success when the synchronous standby is unavailable."""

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
from tests.support import batches
from tests.support.both_apis import Open, opener
from tests.support.pgbouncer import pgbouncer
from tests.support.postgres_servers import reconfigure
from tests.support.processes import eventually
from tests.support.timing import warm_up

always_batched = batches.always_batched

WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


def set_standby(admin: Admin, name: str) -> None:
    reconfigure(admin.info.get_parameters(), f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Yield the URL of a server that waits for a synchronous standby that never connects."""
    with tempfile.TemporaryDirectory(prefix="mesh_storage-test-", ignore_cleanup_errors=True) as directory:
        where = f"embedded:{directory}/server"
        with MeshStorage.open(where) as storage:
            with psycopg.connect(**storage._server.connect, autocommit=True) as connection:
                set_standby(connection, "nobody")
            yield where


@pytest.fixture
def storage(url: str) -> Iterator[MeshStorage]:
    with MeshStorage.open(url) as opened:
        yield opened


@pytest.fixture
def admin(storage: MeshStorage) -> Iterator[Admin]:
    with psycopg.connect(**storage._server.connect, autocommit=True) as connection:
        connection.execute("SET synchronous_commit = off")  # The admin session's commits must not wait for the standby.
        yield connection


def put(uow: UnitOfWork) -> None:
    uow.state.put("k", b"v")


@contextmanager
def committed_locally(
    admin: Admin, function: str = "pg_cancel_backend", error: type[MeshStorageError] = StorageTimeoutError
) -> Generator[None]:
    """Cancel or terminate the backend that waits for the standby, and expect the block to report a local commit."""
    over = threading.Event()

    def work() -> None:
        while not over.wait(0.005) and not admin.execute(f"SELECT {function}(pid) {WAITING}").fetchall():
            pass

    thread = threading.Thread(target=work)
    thread.start()
    try:
        with pytest.raises(error) as raised:
            yield
    finally:
        over.set()
        thread.join()
    assert (raised.value.committed, raised.value.retryable) == ("locally", False)


@contextmanager
def preset(admin: Admin, *changes: str) -> Generator[None]:
    """Change server, database or role defaults for the duration of the block."""
    connect = admin.info.get_parameters()
    reconfigure(connect, *changes)
    try:
        yield
    finally:
        reconfigure(connect, *(change.partition(" = ")[0].replace(" SET ", " RESET ") for change in changes))


@pytest.mark.timing
def test_timeout_waiting_for_standby_reports_local_commit(opens: Open, url: str) -> None:
    with opens(url) as storage:
        warm_up(storage)
        with pytest.raises(StorageTimeoutError, match="standby") as error, storage.begin(timeout=0.5) as uow:
            uow.state.put("timeout", b"v")
        assert (error.value.committed, error.value.retryable) == ("locally", False)
        assert pickle.loads(pickle.dumps(error.value)).committed == "locally"  # noqa: S301 - trusted data
        with storage.begin(read_only=True) as uow:
            assert uow.state.get("timeout").value == b"v"


@pytest.mark.parametrize(
    ("function", "error"),
    [("pg_cancel_backend", StorageTimeoutError), ("pg_terminate_backend", UnavailableError)],
)
def test_interrupted_wait_for_standby_reports_local_commit(
    storage: MeshStorage, admin: Admin, function: str, error: type[MeshStorageError]
) -> None:
    with committed_locally(admin, function, error), storage.begin() as uow:
        put(uow)
    for read_only in (True, False):
        with storage.begin(read_only=read_only) as uow:
            assert uow.state.get("k").value == b"v"


@pytest.mark.timing
def test_run_does_not_retry_locally_committed_transaction(opens: Open, url: str) -> None:
    calls = []

    def work(uow: UnitOfWork) -> None:
        calls.append(1)
        put(uow)

    with opens(url) as storage:
        for limit in ({"timeout": 0.3}, {"within": 0.5}):
            warm_up(storage)
            with pytest.raises(StorageTimeoutError):
                storage.run(work, **limit)
    assert len(calls) == 2


def test_unconfirmed_commit_is_detected_when_session_disables_warnings(storage: MeshStorage, admin: Admin) -> None:
    with storage.unit_of_work() as uow:
        uow.session.execute(text("SET client_min_messages = error"))
        for key in ("one", "two"):  # The second transaction uses only repositories, not the session.
            uow.state.put(key, b"v")
            with committed_locally(admin):
                uow.commit()


def test_failed_commit_is_not_reported_as_rolled_back(storage: MeshStorage, admin: Admin) -> None:
    with committed_locally(admin, "pg_terminate_backend", MeshStorageError), storage.begin() as uow:
        uow.state.put("twice", b"v")
        with pytest.raises(UnavailableError):
            uow.commit()


@pytest.mark.timing
def test_lease_is_lost_when_standby_does_not_confirm_renewal(storage: MeshStorage, admin: Admin) -> None:
    """After a failover, another process can acquire the lease as soon as the last replicated renewal expires."""
    set_standby(admin, "")
    try:
        with storage.lease("leader", b"a", ttl=1) as lease:
            set_standby(admin, "nobody")
            assert eventually(lambda: not lease.held, 10)
    finally:
        set_standby(admin, "nobody")


@contextmanager
def terminating(admin: Admin, *, times: float = math.inf) -> Generator[None]:
    """Terminate backends that wait for the standby, for the duration of the block."""
    over = threading.Event()

    def work() -> None:
        done = 0
        while done < times and not over.wait(0.01):
            done += len(admin.execute(f"SELECT pg_terminate_backend(pid) {WAITING}").fetchall())
        if done >= times:
            set_standby(admin, "")

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        set_standby(admin, "nobody")


@pytest.mark.timing
def test_consumer_continues_when_requeue_is_committed_only_locally(opens: Open, url: str, admin: Admin) -> None:
    stop, attempts = threading.Event(), []
    receiver = f"b-{time.time_ns()}"  # The other variant of this test leaves its delivery in the shared database.

    def handle(_uow: UnitOfWork, delivery: Delivery) -> None:
        attempts.append(delivery.attempts)
        if len(attempts) == 2:
            stop.set()
        raise ValueError

    with opens(url) as storage:
        with storage.begin(durability="relaxed") as uow:
            uow.messages.send(Message(id=f"m-{time.time_ns()}", from_node="a", to_node=receiver, content=b""))
        with terminating(admin):
            storage.consume(receiver, handle, stop=stop)
    assert attempts == [1, 2]


def test_lease_acquisition_recovers_from_commit_unconfirmed_by_standby(opens: Open, url: str, admin: Admin) -> None:
    with opens(url) as storage, terminating(admin, times=1), storage.lease(f"{time.time_ns()}", b"a", ttl=5) as lease:
        assert lease.held


def test_ordinary_errors_report_that_nothing_was_committed(storage: MeshStorage, admin: Admin) -> None:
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
def test_strict_commit_requires_standby_regardless_of_server_defaults(url: str, admin: Admin, change: str) -> None:
    with preset(admin, change), MeshStorage.open(url) as storage:
        with committed_locally(admin), storage.begin() as uow:
            put(uow)
        with storage.begin(durability="relaxed") as uow:
            put(uow)


def test_strict_commit_requires_standby_behind_pgbouncer_despite_role_defaults(
    storage: MeshStorage, admin: Admin
) -> None:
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


def test_commit_skips_standby_when_role_sets_synchronous_commit_local(url: str, admin: Admin) -> None:
    with (
        preset(admin, "ALTER ROLE postgres SET synchronous_commit = local"),
        MeshStorage.open(url) as storage,
        storage.begin(timeout=30) as uow,
    ):
        put(uow)


def test_direct_write_terminated_while_waiting_for_standby_reports_local_commit(storage, admin):
    with committed_locally(admin, "pg_terminate_backend", UnavailableError):
        storage.state.put("direct", b"v")
    assert eventually(lambda: storage.state.find("direct"))


@pytest.mark.timing
@pytest.mark.usefixtures("always_batched")
def test_batch_terminated_while_waiting_for_standby_reports_unknown_outcome(storage, admin):
    with batches.batched(storage, [lambda key=key: storage.state.put(f"batch/{key}", b"") for key in "ab"]) as futures:
        assert eventually(lambda: admin.execute(f"SELECT pg_terminate_backend(pid) {WAITING}").fetchall())
    for future in futures:
        with pytest.raises(UnavailableError, match="waited for the standby") as raised:
            future.result()
        assert (raised.value.committed, raised.value.retryable) == ("unknown", False)
    assert eventually(lambda: storage.state.count("batch/") == 2)
