"""Lost connections, outages and unresponsive servers raise the right error promptly and leave nothing open."""

import itertools
import logging
import math
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import (
    Delivery,
    MeshStorage,
    MeshStorageError,
    NotFoundError,
    SchemaMismatchError,
    StateEntry,
    StorageTimeoutError,
    UnavailableError,
    UnitOfWork,
)
from mesh_storage._features.changes import spool
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open, opener, unwrapped, without_pooler
from tests.support.helpers import (
    EMPTY,
    END_OTHER_SESSIONS,
    HOUR,
    POLL,
    Raw,
    at_commit,
    backend,
    backlog,
    end_session,
    keys,
    listening,
    logged,
    put,
    send,
    stored,
)
from tests.support.processes import eventually, frozen, has_ended
from tests.support.repository_calls import Work
from tests.support.tcp_proxy import Relay, relayed
from tests.support.timing import TooSlowError, repeat_if_slow, warm_up, within

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

# Lost connections


def changed(uow: UnitOfWork) -> UnitOfWork:
    uow.session.add(StateEntry(key="not flushed", value=b""))
    return uow


@pytest.mark.parametrize(
    ("leave", "is_error"),
    [
        (lambda uow: uow.state.put("lost as well", b""), True),
        (lambda uow: changed(uow).session.execute(text("SELECT 1")), True),
        (lambda uow: changed(uow).session.flush(), True),
        (lambda uow: changed(uow).commit(), True),
        (lambda uow: changed(uow).rollback(), False),
        (changed, False),
    ],
    ids=["call", "execute", "flush", "commit", "rollback", "end"],
)
def test_lost_connection_is_reported_at_most_once_and_replaced(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture, leave: Work, is_error: bool
) -> None:
    with pytest.raises(UnavailableError) if is_error else nullcontext() as error, storage.unit_of_work() as uow:
        uow.session.add(StateEntry(key="lost", value=b""))
        uow.session.flush()
        end_session(storage, uow)
        leave(uow)
    assert error is None or error.value.retryable
    events = [getattr(record, "event", "") for record in caplog.records if record.levelno >= logging.WARNING]
    assert [event for event in events if event != "uncommitted"] == (["connection_lost"] if is_error else [])
    put(storage, "after")
    assert (stored(storage), storage.health().pool_in_use) == (["after"], 0)


@pytest.mark.timing
@without_pooler
def test_connection_is_discarded_after_transaction_timeout(open_storage: Open, mesh_storage_url: str) -> None:
    """A late cancel request could otherwise cancel another transaction's statement."""
    with open_storage(mesh_storage_url, pool_size=1) as storage:
        storage.run(backend)  # Connect before the timeout starts.
        with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.2) as uow:
            pid = backend(uow)
            uow.session.execute(text("SELECT pg_sleep(30)"))
        with storage.begin() as uow:
            assert backend(uow) != pid
        assert eventually(lambda: has_ended(mesh_storage_url, pid)), "it is kept for nobody"


@pytest.mark.timing
@without_pooler
def test_lease_survives_terminated_connections(storage: MeshStorage, raw: Raw) -> None:
    ttl = timedelta(seconds=2)
    with storage.lease("leader", b"a", ttl=ttl) as lease:
        end = time.monotonic() + 2 * ttl.total_seconds()
        while time.monotonic() < end:
            assert lease.held
            raw.execute(END_OTHER_SESSIONS)
            time.sleep(0.5)


def terminate_within_commit(raw: Raw) -> threading.Thread:
    """Block the next commit that writes to `mesh_state`, and start a thread that terminates its session."""
    at_commit(raw, "mesh_state", "PERFORM pg_advisory_xact_lock(1)")
    raw.execute("SELECT pg_advisory_lock(1)")

    def terminate() -> None:
        while not raw.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted "
            "AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
        ).fetchall():
            pass

    thread = threading.Thread(target=terminate)
    thread.start()
    return thread


def test_session_terminated_during_commit_reports_unknown_outcome(storage: MeshStorage, raw: Raw) -> None:
    thread = terminate_within_commit(raw)
    with pytest.raises(UnavailableError) as error, storage.begin() as uow:
        uow.state.put("k", b"v")
    thread.join()
    assert (error.value.committed, error.value.retryable) == ("unknown", True)


def test_run_reports_no_if_an_earlier_commit_without_a_reply_was_not_stored(storage: MeshStorage, raw: Raw) -> None:
    thread = terminate_within_commit(raw)
    attempts = itertools.count(1)

    def work(uow: UnitOfWork) -> None:
        if next(attempts) == 2:
            uow.state.get("not there")
        uow.state.put("k", b"v")

    with pytest.raises(NotFoundError) as error:
        storage.run(work)
    thread.join()
    assert (next(attempts), error.value.committed) == (3, "no")


# Unresponsive server


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def local(request: pytest.FixtureRequest) -> Iterator[MeshStorage]:
    """Yield a storage with a local server, regardless of which server the other tests use."""
    with opener(request.param) as opens, opens("memory:") as storage:
        yield storage


@contextmanager
def standing_still() -> Iterator[Callable[[int], None]]:
    """Yield a function that freezes a server process until the block ends, which must take less than 3 s."""
    with within(3), ExitStack() as thaw:
        yield lambda pid: thaw.enter_context(frozen(pid))


def nothing(_: UnitOfWork) -> None:
    pass


def write(uow: UnitOfWork) -> None:
    uow.state.put("k", b"")


def write_much(uow: UnitOfWork) -> None:
    uow.state.put("k", bytes(60_000_000))  # This value is larger than the socket buffer.


def write_in_a_savepoint(uow: UnitOfWork) -> None:
    with uow.savepoint():
        write(uow)


def commit(uow: UnitOfWork) -> None:
    uow.commit()


@pytest.mark.timing
@pytest.mark.parametrize(
    ("block", "before", "after", "is_late"),
    [
        ("unit_of_work", nothing, write, True),
        ("unit_of_work", nothing, write_much, True),
        ("unit_of_work", nothing, backend, True),
        ("unit_of_work", nothing, write_in_a_savepoint, True),
        ("unit_of_work", write, commit, True),
        ("begin", write, nothing, True),  # The server freezes before the commit.
        ("unit_of_work", write, nothing, False),  # The server freezes before the rollback.
        ("unit_of_work", commit, nothing, False),  # The server freezes before the session reset.
    ],
)
@repeat_if_slow
def test_transaction_timeout_is_enforced_when_server_is_frozen(
    local: MeshStorage, block: str, before: Work, after: Work, *, is_late: bool
) -> None:
    late = pytest.raises(StorageTimeoutError) if is_late else nullcontext()
    warm_up(local)
    with standing_still() as freeze, late, getattr(local, block)(timeout=0.5) as uow:
        pid = backend(uow)
        before(uow)
        freeze(pid)
        after(uow)
    health = local.health()
    assert (health.ok, health.pool_in_use) == (True, 0)


@pytest.mark.timing
@pytest.mark.parametrize("api", ["sync", "asyncio"])
@repeat_if_slow
def test_transaction_timeout_is_enforced_when_new_connection_is_frozen(api: str) -> None:
    with opener(api) as opens, opens("memory:") as local:
        with local.begin() as other:
            backend(other)  # This takes the only open connection, so that the next unit of work must open one.
            with (
                standing_still() as freeze,
                listening("connect", lambda connection, _: freeze(connection.info.backend_pid)),
                pytest.raises(StorageTimeoutError) as raised,
                local.begin(timeout=0.5) as uow,
            ):
                write(uow)
        assert (raised.value.committed, raised.value.retryable) == ("no", True)
        health = local.health()
        assert (health.ok, health.pool_in_use) == (True, 0)


@pytest.mark.timing
@pytest.mark.parametrize("api", ["sync", "asyncio"])
@repeat_if_slow
def test_connection_that_opens_just_after_the_timeout_is_kept(api: str) -> None:
    connected: list[int] = []

    def connect_slowly(connection: Any, _: object) -> None:
        connected.append(connection.info.backend_pid)
        time.sleep(0.5)
        pause = ExitStack()  # The next response takes as long as that of a distant server.
        pause.enter_context(frozen(connected[-1]))
        threading.Timer(0.03, pause.close).start()

    with opener(api) as opens, opens("memory:") as local, local.begin() as other:
        backend(other)  # This takes the only open connection, so that the next unit of work must open one.
        with (
            listening("connect", connect_slowly),
            within(0.85),
            pytest.raises(StorageTimeoutError),
            local.begin(timeout=0.5) as uow,
        ):
            write(uow)
        if not connected:
            raise TooSlowError("the timeout expired before the server accepted the connection")
        assert connected == [local.run(backend)]


@pytest.mark.timing
@repeat_if_slow
def test_health_reports_timeout_promptly_when_server_is_frozen(local: MeshStorage) -> None:
    with standing_still() as freeze:
        freeze(local.run(backend))
        health = local.health()
    assert (health.ok, health.connected, type(health.error)) == (False, False, StorageTimeoutError)


# In the async API, a task is canceled instead of interrupted.
@pytest.mark.timing
@pytest.mark.parametrize("local", ["sync"], indirect=True)
@repeat_if_slow
def test_keyboard_interrupt_does_not_wait_for_frozen_server(local: MeshStorage) -> None:
    with standing_still() as freeze, pytest.raises(KeyboardInterrupt), local.begin() as uow:
        uow.state.put("interrupted", b"")
        freeze(backend(uow))
        raise KeyboardInterrupt
    with local.begin(read_only=True) as uow:
        assert uow.state.find("interrupted") is None


# Outages during long-running operations


def fail_to_connect(monkeypatch: pytest.MonkeyPatch, storage: MeshStorage, error: Exception, times: float) -> None:
    """Make the next `times` attempts to acquire a pool connection fail."""
    pool = unwrapped(storage)._pool
    acquire, attempts = pool.acquire, itertools.count(1)

    def fail(*arguments: Any, **options: Any) -> Any:
        if next(attempts) <= times:
            raise error
        return acquire(*arguments, **options)

    monkeypatch.setattr(pool, "acquire", fail)


AWAY = UnavailableError("away", sqlstate="57P03")


@pytest.mark.timing
@without_pooler
def test_consumer_retries_during_outage_and_logs_outage_once(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    send(storage, 1)
    stop = threading.Event()
    fail_to_connect(monkeypatch, storage, AWAY, times=5)
    storage.consume("b", lambda _uow, _delivery: stop.set(), stop=stop)
    lost, back = logged(caplog, "consume")
    assert (lost["error"], lost["sqlstate"], lost["receiver"]) == ("UnavailableError", "57P03", "b")
    assert back["attempts"] == 5
    assert backlog(storage) == EMPTY


@without_pooler
def test_consumer_stops_during_outage_without_waiting_to_requeue(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        stop.set()
        fail_to_connect(monkeypatch, storage, AWAY, times=math.inf)
        raise ValueError

    send(storage, 1)
    stop = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        threads.submit(storage.consume, "b", handle, lease=HOUR, stop=stop).result(30)


@pytest.mark.timing
@without_pooler
@pytest.mark.parametrize("error", [AWAY, StorageTimeoutError("locked", sqlstate="55P03")], ids=["server", "lock"])
def test_watch_retries_transient_errors_and_logs_outage_once(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, error: MeshStorageError
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    watching = storage.watch("state", poll=POLL)
    next(watching)
    put(storage, "meanwhile")
    fail_to_connect(monkeypatch, storage, error, times=6)
    assert keys(next(watching)) == [("state", "meanwhile")]
    lost, back = logged(caplog, "watch")
    assert (lost["error"], lost["sqlstate"]) == (type(error).__name__, error.sqlstate)
    assert back["attempts"] in (5, 6)  # A commit poll may meet the first failure, and does not count as an attempt.
    assert back["duration_s"] > 0


@without_pooler
def test_watch_reconnects_after_lost_connection_and_logs_outage_once(
    storage: MeshStorage, raw: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    watching = storage.watch("state", poll=POLL)
    next(watching)
    for n in range(3):
        raw.execute(END_OTHER_SESSIONS)
        raw.execute("INSERT INTO mesh_state (key, value) VALUES (%s, '')", [f"{n}"])
        assert keys(next(watching)) == [("state", f"{n}")]
    lost, back = logged(caplog, "watch")[::2], logged(caplog, "watch")[1::2]
    assert len(lost) == len(back) <= 3
    assert {record["levelname"] for record in lost} <= {"WARNING"}
    assert {record["levelname"] for record in back} <= {"INFO"}


@pytest.mark.timing
@without_pooler
@pytest.mark.parametrize(
    ("begin", "end", "error"),
    [(Relay.stop, Relay.start, UnavailableError), (Relay.cut, Relay.mend, StorageTimeoutError)],
)
@repeat_if_slow
def test_lease_acquisition_retries_during_outage_until_wait_expires(
    open_storage: Open,
    mesh_storage_url: str,
    tmp_path: Path,
    *,
    begin: Callable[[Relay], None],
    end: Callable[[Relay], None],
    error: type[MeshStorageError],
) -> None:
    with relayed(mesh_storage_url, Path(tempfile.mkdtemp(dir=tmp_path))) as relay, open_storage(relay.url) as storage:
        begin(relay)
        with within(3), pytest.raises(error), storage.lease("leader", b"a", ttl=HOUR, wait=0.5):
            pass
        threading.Timer(0.5, end, [relay]).start()
        with storage.lease("leader", b"a", ttl=HOUR, wait=30) as lease:
            assert lease.held


@pytest.mark.timing
@without_pooler
def test_mirror_survives_outages_and_reports_growing_age(
    storage: MeshStorage, open_storage: Open, mesh_storage_url: str, tmp_path: Path
) -> None:
    with relayed(mesh_storage_url, tmp_path) as relay, open_storage(relay.url) as reader:
        relay.stop()
        back = threading.Timer(0.3, relay.start)
        begun = time.monotonic()
        back.start()
        with reader.mirror("state", poll=POLL) as mirror:
            back.join()
            assert mirror.age < time.monotonic() - begun
            relay.stop()
            put(storage, "a")
            assert eventually(lambda: mirror.age > 0.5)
            assert len(mirror) == 0
            relay.start()
            assert mirror.wait(30)
            assert list(mirror) == ["a"]
            assert eventually(lambda: mirror.age < 0.5)


@without_pooler
def test_mirror_resumes_once_temporary_directory_is_usable_again(
    storage: MeshStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(spool, "_IN_MEMORY_BYTES", 1)
    with storage.mirror("state", poll=POLL) as mirror:
        with monkeypatch.context() as without_room:
            without_room.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
            storage.state.put_many({str(number): b"" for number in range(1001)})  # A smaller batch needs no file.
            assert eventually(lambda: "watch interrupted; it will resume automatically" in caplog.messages, 10)
        assert mirror.wait(30)
        assert len(mirror) == 1001


@pytest.mark.parametrize(
    ("table", "go_on"),
    [
        ("mesh_deliveries", lambda storage, _: storage.consume("b", lambda *_: None)),
        ("mesh_changes", lambda _, watching: next(watching)),
        ("mesh_changes_epoch", lambda storage, _: storage.mirror("state").__enter__()),
    ],
    ids=["worker", "watch", "mirror"],
)
def test_consume_watch_and_mirror_raise_permanent_errors_without_retrying(
    storage: MeshStorage, raw: Raw, table: str, go_on: Any
) -> None:
    with closing(storage.watch("state", poll=POLL)) as watching:
        next(watching)
        raw.execute(f"ALTER TABLE {table} RENAME TO elsewhere")
        with pytest.raises(SchemaMismatchError, match="mesh-storage upgrade"):
            go_on(storage, watching)
