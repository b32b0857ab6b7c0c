"""The default isolation level applies to the application's work, and the library's own work stays right under it."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from urllib.parse import quote

import pytest
import sqlalchemy as sa

from mesh_storage import ConflictError, Delivery, MeshStorage, Message, SerializationError, UnitOfWork
from mesh_storage.aio._features.leases import tasks as async_tasks
from mesh_storage.sync._features.leases import tasks
from tests.postgres.conftest import Admin, setting
from tests.support.both_apis import Open, opener
from tests.support.pgbouncer import pgbouncer
from tests.support.processes import eventually

LEASE_S = 0.6
WAITING = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"


@pytest.fixture(params=["repeatable read", "serializable"])
def level(request: pytest.FixtureRequest, admin: Admin) -> str:
    admin.execute(f"ALTER DATABASE {admin.info.dbname} SET default_transaction_isolation = '{request.param}'".encode())
    return str(request.param)


@pytest.fixture(params=["sync", "asyncio", "pgbouncer"])
def storage(request: pytest.FixtureRequest, level: str, mesh_storage_url: str) -> Iterator[MeshStorage]:  # noqa: ARG001
    is_pooled = request.param == "pgbouncer"
    with ExitStack() as stack:
        url = stack.enter_context(pgbouncer(mesh_storage_url, sessions=8)) if is_pooled else mesh_storage_url
        opens = stack.enter_context(opener("sync" if is_pooled else request.param))
        yield stack.enter_context(opens(url, transaction_pooling=is_pooled))


def send(storage: MeshStorage, *ids: str, key: str | None = None) -> None:
    for message_id in ids:
        storage.messages.send(Message(id=message_id, from_node="api", to_node="worker", content=b""), key=key)


def wait_beyond_expiry(admin: Admin, column: str, table: str) -> None:
    """Wait until the latest of the current expiry times has passed."""
    ((expiry,),) = admin.execute(f"SELECT max({column}) FROM {table}".encode())
    assert eventually(lambda: admin.execute("SELECT clock_timestamp() > %s", [expiry]).fetchone() == (True,))


def consume_all(consume: Callable[..., None], admin: Admin, handle: Callable[..., None], **options: Any) -> None:
    stop = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        consuming = threads.submit(consume, "worker", handle, stop=stop, poll=0.02, **{"lease": LEASE_S, **options})
        try:
            assert eventually(lambda: not admin.execute("SELECT FROM mesh_deliveries WHERE state <> 'dead'").rowcount)
        finally:
            stop.set()
        consuming.result()


def test_units_of_work_use_the_default_level_unless_they_name_another(storage: MeshStorage, level: str) -> None:
    for read_only in (False, True):
        with storage.begin(read_only=read_only) as uow:
            assert setting(uow, "transaction_isolation") == level
    assert storage.run(lambda uow: setting(uow, "transaction_isolation"), timeout=30) == level
    with storage.begin(isolation="read committed") as uow:
        assert setting(uow, "transaction_isolation") == "read committed"


def test_read_only_unit_of_work_reads_one_snapshot(storage: MeshStorage) -> None:
    with storage.begin(read_only=True) as uow:
        assert uow.state.find("key") is None
        storage.state.put("key", b"")
        assert uow.state.find("key") is None


@pytest.mark.parametrize("level", ["serializable"], indirect=True)
def test_serializable_default_prevents_write_skew(storage: MeshStorage) -> None:
    with pytest.raises(SerializationError), storage.unit_of_work() as first, storage.unit_of_work() as second:
        assert (first.state.count(), second.state.count()) == (0, 0)
        first.state.put("first", b"")
        second.state.put("second", b"")
        first.commit()
        second.commit()
    assert storage.state.count() == 1


def test_first_unit_of_work_of_a_lazy_storage_uses_the_default_level(level: str, mesh_storage_url: str) -> None:
    with MeshStorage.open(mesh_storage_url, lazy=True) as storage, storage.begin() as uow:
        assert setting(uow, "transaction_isolation") == level


@pytest.mark.usefixtures("level")
def test_url_overrides_the_default_level(opens: Open, mesh_storage_url: str) -> None:
    options = quote(r"-c default_transaction_isolation=read\ committed")
    with opens(f"{mesh_storage_url}&options={options}") as storage, storage.begin() as uow:
        assert setting(uow, "transaction_isolation") == "read committed"


@pytest.mark.usefixtures("level")
def test_level_of_a_listener_overrides_the_default_level(mesh_storage_url: str) -> None:
    def choose(connection: sa.Connection) -> None:
        connection.execution_options(isolation_level="READ COMMITTED")

    with MeshStorage.open(mesh_storage_url) as storage:
        sa.event.listen(sa.Engine, "engine_connect", choose)
        try:
            with storage.begin() as uow:
                assert setting(uow, "transaction_isolation") == "read committed"
        finally:
            sa.event.remove(sa.Engine, "engine_connect", choose)


def check_direct_calls(storage: MeshStorage, admin: Admin) -> None:
    admin.execute("CREATE TABLE seen (level text)")
    note = "BEGIN INSERT INTO seen VALUES (current_setting('transaction_isolation')); RETURN NULL; END"
    admin.execute(f"CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ {note} $$".encode())
    for table in ("mesh_state", "mesh_node_state", "mesh_deliveries", "mesh_routing_table"):
        admin.execute(
            f"CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON {table} EXECUTE FUNCTION note()".encode()
        )
    with storage.begin() as uow:
        uow.session.execute(sa.text("SET work_mem = '5MB'"))  # The connection is reset afterward.
    storage.node_states.merge("node", {"load": 1})
    storage.routing_table.replace_all({"a": 1})
    send(storage, "1", key="ordered")
    storage.messages.ack(storage.messages.claim("worker"))
    with storage.lease("leader", b"a", ttl=60):
        storage.state.put("key", b"")
    assert admin.execute("SELECT DISTINCT level FROM seen").fetchall() == [("read committed",)]


def test_direct_calls_and_leases_run_at_read_committed(storage: MeshStorage, admin: Admin) -> None:
    check_direct_calls(storage, admin)


@pytest.mark.usefixtures("level")
def test_direct_calls_run_at_read_committed_if_a_session_pooler_drops_the_options(
    mesh_storage_url: str, admin: Admin
) -> None:
    more = "pool_mode = session\nignore_startup_parameters = options"
    with pgbouncer(mesh_storage_url, sessions=8, more=more) as url, MeshStorage.open(url) as storage:
        check_direct_calls(storage, admin)


def test_renewal_does_not_fail_the_commit_of_the_holder(storage: MeshStorage, admin: Admin) -> None:
    with storage.lease("leader", b"a", ttl=2 * LEASE_S) as lease, storage.begin(lease=lease) as uow:
        uow.routing_table.put("a", 1)
        wait_beyond_expiry(admin, "expires_at", "mesh_state")
    assert storage.routing_table.all() == {"a": 1}


@pytest.mark.parametrize(
    "loss",
    [
        "DELETE FROM mesh_state",
        "UPDATE mesh_state SET expires_at = now()",
        "UPDATE mesh_state SET value = 'b', updated_at = now()",
    ],
)
def test_loss_of_a_lease_after_the_snapshot_fails_the_commit(storage: MeshStorage, admin: Admin, loss: str) -> None:
    with (
        storage.lease("leader", b"a", ttl=60) as lease,
        pytest.raises(ConflictError),
        storage.begin(lease=lease) as uow,
    ):
        uow.routing_table.put("a", 1)
        admin.execute(loss.encode())
    assert storage.routing_table.all() == {}


def test_takeover_waits_for_a_fenced_commit_whose_second_connection_is_free_again(
    storage: MeshStorage, admin: Admin
) -> None:
    wait = "BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END"
    admin.execute(f"CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$ {wait} $$".encode())
    admin.execute(
        "CREATE CONSTRAINT TRIGGER wait AFTER INSERT ON mesh_routing_table INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION wait()"
    )
    admin.execute("SELECT pg_advisory_lock(7)")
    with storage.lease("leader", b"a", ttl=60) as lease, ThreadPoolExecutor(2) as threads:
        committing = threads.submit(storage.run, lambda uow: uow.routing_table.put("a", 1), lease=lease, attempts=1)
        assert eventually(lambda: admin.execute(WAITING).rowcount == 1)
        holding = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle in transaction'"
        assert admin.execute(holding).rowcount == 0
        admin.execute("UPDATE mesh_state SET expires_at = now()")
        taking = threads.submit(storage.state.put, "leader", b"b", if_version=0)
        assert eventually(lambda: admin.execute(WAITING).rowcount == 2)
        admin.execute("SELECT pg_advisory_unlock(7)")
        committing.result(30)
        taking.result(30)


def test_concurrent_tasks_use_the_default_level_and_outlast_their_leases(
    storage: MeshStorage, level: str, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (tasks, async_tasks):
        monkeypatch.setattr(module, "_LEASE_S", 2 * LEASE_S)
    stop = threading.Event()
    together = threading.Barrier(2, timeout=30)
    levels: list[str] = []

    def run(name: str) -> None:
        def work(uow: UnitOfWork) -> None:
            levels.append(setting(uow, "transaction_isolation"))
            uow.routing_table.put(name, 1)
            together.wait()
            wait_beyond_expiry(admin, "expires_at", "mesh_state")
            stop.set()

        storage.every(name, 60, work, stop=stop)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(run, "ab"))
    assert (levels, storage.routing_table.all()) == ([level, level], {"a": 1, "b": 1})


@pytest.mark.parametrize("kind", ["task", "handler"])
def test_replace_all_as_first_call_sees_the_writer_that_it_waited_for(
    storage: MeshStorage, admin: Admin, kind: str
) -> None:
    stop = threading.Event()

    def work(uow: UnitOfWork, *_: object) -> None:
        stop.set()
        uow.routing_table.replace_all({"new": 1})

    send(storage, "1")
    with ThreadPoolExecutor(1) as threads, storage.begin(isolation="read committed") as writer:
        writer.routing_table.put("old", 1)
        if kind == "task":
            threads.submit(storage.every, "routes", 60, work, stop=stop)
        else:
            threads.submit(storage.consume, "worker", work, stop=stop)
        assert eventually(lambda: admin.execute(WAITING).rowcount == 1)
    assert storage.routing_table.all() == {"new": 1}


def test_concurrent_handlers_use_the_default_level_and_outlast_their_leases(
    storage: MeshStorage, level: str, admin: Admin
) -> None:
    together = threading.Barrier(2, timeout=30)
    levels: list[str] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        levels.append(setting(uow, "transaction_isolation"))
        uow.routing_table.put(str(delivery.message.id), 1)
        together.wait()
        wait_beyond_expiry(admin, "available_at", "mesh_deliveries")
        assert storage.messages.claim("worker") == []
        together.wait()

    send(storage, "a", "b")
    consume_all(storage.consume, admin, handle, concurrency=2)
    assert (levels, storage.routing_table.all()) == ([level, level], {"a": 1, "b": 1})


@pytest.mark.parametrize("method", ["consume", "consume_batches"])
def test_claimed_deliveries_are_handled_once_although_their_leases_are_extended(
    storage: MeshStorage, admin: Admin, method: str
) -> None:
    handled: list[str | None] = []

    def handle(uow: UnitOfWork, claimed: Delivery | list[Delivery]) -> None:
        handled.extend(delivery.message.id for delivery in (claimed if isinstance(claimed, list) else [claimed]))
        uow.routing_table.put("handled", len(handled))
        wait_beyond_expiry(admin, "available_at", "mesh_deliveries")

    send(storage, "a", "b")
    consume_all(getattr(storage, method), admin, handle, batch=2)
    assert (handled, storage.routing_table.all()) == (["a", "b"], {"handled": 2})


def test_failure_of_a_handler_that_outlasts_its_lease_is_recorded(storage: MeshStorage, admin: Admin) -> None:
    def handle(uow: UnitOfWork, _delivery: Delivery) -> None:
        uow.routing_table.put("a", 1)
        wait_beyond_expiry(admin, "available_at", "mesh_deliveries")
        raise ZeroDivisionError

    send(storage, "a")
    consume_all(storage.consume, admin, handle, max_attempts=1)
    ((reason,),) = admin.execute("SELECT reason FROM mesh_deliveries")
    assert "ZeroDivisionError" in reason


def test_extension_in_progress_does_not_repeat_the_handler(storage: MeshStorage, admin: Admin) -> None:
    calls: list[Delivery] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        calls.append(delivery)
        with ThreadPoolExecutor(1) as threads, storage.begin(isolation="read committed") as extending:
            extending.messages.extend(delivery, 60)
            committing = threads.submit(
                lambda: eventually(lambda: admin.execute(WAITING).rowcount) and extending.commit()
            )
            assert setting(uow, "transaction_isolation") != "read committed"
            uow.routing_table.put("a", 1)
            committing.result()

    send(storage, "a")
    consume_all(storage.consume, admin, handle, lease=60)
    assert (len(calls), storage.routing_table.all()) == (1, {"a": 1})


@pytest.mark.parametrize("uses_database", [False, True])
def test_sends_with_the_same_ordering_key_do_not_starve_a_handler(
    storage: MeshStorage, admin: Admin, uses_database: bool
) -> None:
    calls: list[str | None] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        calls.append(delivery.message.id)
        if uses_database:
            uow.routing_table.put(str(delivery.message.id), 1)
        if delivery.message.id == "first":
            sending = threads.submit(send, storage, f"later {len(calls)}", key="k")
            assert eventually(lambda: sending.done() or admin.execute(WAITING).rowcount)

    send(storage, "first", key="k")
    with ThreadPoolExecutor(1) as threads:
        consume_all(storage.consume, admin, handle, lease=60)
    assert calls.count("first") == 1 + uses_database
    assert calls[1 + uses_database] == "later 1"


def test_handlers_of_other_ordering_keys_do_not_starve_a_slow_handler(storage: MeshStorage, admin: Admin) -> None:
    calls: list[str | None] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        uow.routing_table.put(str(delivery.message.id), 1)
        if delivery.message.id == "slow":
            calls.append(delivery.message.id)
            send(storage, f"{len(calls)}a", f"{len(calls)}b", key="other")
            assert eventually(lambda: not admin.execute("SELECT FROM mesh_deliveries WHERE key = 'other'").rowcount)

    send(storage, "slow", "next", key="k")
    consume_all(storage.consume, admin, handle, lease=60, concurrency=2)
    assert len(calls) <= 2
