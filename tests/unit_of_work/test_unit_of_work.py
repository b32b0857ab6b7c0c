"""Tests of units of work: atomicity, isolation levels, timeouts, and retries by `run`."""

import itertools
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import (
    AlreadyExistsError,
    ClosedError,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Message,
    SerializationError,
    StorageTimeoutError,
    UnavailableError,
    UnitOfWork,
)
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open
from tests.support.helpers import Raw, Undo, occupied, put, refused, stored, undone

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage


def setting(uow: UnitOfWork, name: str) -> str:
    return str(uow.session.execute(text(f"SHOW {name}")).scalar_one())


def test_unit_of_work_is_atomic_across_all_repositories(storage: MeshStorage) -> None:
    with storage.unit_of_work() as uow:
        uow.state.put("a", b"")
        uow.consensus_log.append(1, 1, {})
        uow.meshes.add(Mesh(name="one"))
        uow.messages.store(Message(id="m", from_node="a", to_node="b", content=b""))
    with storage.unit_of_work() as uow:
        counts = (uow.state.count(), uow.consensus_log.count(), uow.meshes.count(), uow.messages.count())
        assert counts == (0, 0, 0, 0)
        uow.state.put("a", b"")
        uow.consensus_log.append(1, 1, {})
        uow.commit()
        uow.state.put("b", b"")
        uow.rollback()
        uow.state.put("c", b"")
        uow.commit()
        uow.state.put("d", b"")
    with storage.unit_of_work() as uow:
        assert uow.consensus_log.last_index() == 1
    assert stored(storage) == ["a", "c"]


def test_savepoint_rolls_back_only_its_own_block(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.meshes.add(Mesh(name="taken"))
        with uow.savepoint():
            uow.state.put("kept", b"")
            with pytest.raises(AlreadyExistsError), uow.savepoint():
                uow.state.put("undone", b"")
                uow.meshes.add(Mesh(name="taken"))
        with undone(uow):
            uow.state.put("undone too", b"")
        uow.state.put("last", b"")
    assert stored(storage) == ["kept", "last"]


def test_caught_database_error_still_aborts_transaction(storage: MeshStorage) -> None:
    with pytest.raises(MeshStorageError, match="rolled back") as error, storage.begin() as uow:
        uow.meshes.add(Mesh(name="taken"))
        with pytest.raises(AlreadyExistsError) as caught:
            uow.meshes.add(Mesh(name="taken"))
        with pytest.raises(MeshStorageError, match="earlier call"):
            uow.meshes.count()
    assert error.value.__cause__ is caught.value
    assert (error.value.sqlstate, error.value.constraint) == ("23505", "mesh_mesh_name_key")
    with storage.begin() as uow:
        assert uow.meshes.count() == 0
        uow.meshes.add(Mesh(name="taken"))
        with pytest.raises(AlreadyExistsError):
            uow.meshes.add(Mesh(name="taken"))
        uow.rollback()  # The rollback makes the unit of work usable again.
        uow.state.put("a", b"")
    assert stored(storage) == ["a"]


@pytest.mark.parametrize("isolation", [None, "repeatable read", "serializable"])
def test_read_only_unit_of_work_allows_reads_and_rejects_writes(storage: MeshStorage, isolation: Any) -> None:
    put(storage, "a")
    with storage.begin(read_only=True, isolation=isolation) as uow:
        assert uow.state.count() == 1
        writes = (
            lambda: uow.state.put("b", b""),
            lambda: uow.state.delete("a"),
            lambda: uow.meshes.add(Mesh(name="one")),
            lambda: uow.consensus_log.append(1, 1, {}),
            lambda: uow.routing_table.replace_all({}),
        )
        for write in writes:
            with refused("read_only"):
                write()
        assert setting(uow, "transaction_read_only") == "on"
    assert stored(storage) == ["a"]


def test_isolation_and_durability_options_apply_to_one_transaction_only(
    open_storage: Open, mesh_storage_url: str, raw: Raw
) -> None:
    raw.execute(f"ALTER DATABASE {raw.info.dbname} SET synchronous_commit = on")
    with open_storage(mesh_storage_url, pool_size=1) as storage:
        with storage.begin(durability="relaxed") as uow:
            assert uow.state.count() == 0
        for isolation in ("serializable", "repeatable read"):
            with storage.unit_of_work(isolation=isolation) as uow:
                before = uow.state.count()
                raw.execute("INSERT INTO mesh_state (key, value) VALUES (%s, '')", [isolation])
                assert uow.state.count() == before
                assert setting(uow, "transaction_isolation") == isolation
        with storage.unit_of_work() as uow:
            assert uow.state.count() == 2
            raw.execute("INSERT INTO mesh_state (key, value) VALUES ('new', '')")
            assert uow.state.count() == 3
            assert setting(uow, "transaction_isolation") == "read committed"
            assert setting(uow, "transaction_read_only") == "off"
            assert setting(uow, "synchronous_commit") == "on"


@pytest.mark.parametrize(("name", "sqlstate"), [("lock_timeout", "55P03"), ("statement_timeout", "57014")])
def test_lock_timeout_and_statement_timeout_settings_are_enforced(
    open_storage: Open, mesh_storage_url: str, raw: Raw, name: str, sqlstate: str
) -> None:
    with open_storage(mesh_storage_url, **{name: 0.1}) as storage, raw.transaction():
        raw.execute("LOCK TABLE mesh_state")
        with pytest.raises(StorageTimeoutError) as error, storage.begin() as uow:
            uow.state.count()
        assert error.value.sqlstate == sqlstate


def test_timeout_option_limits_lock_waits_and_total_transaction_time(storage: MeshStorage, raw: Raw) -> None:
    put(storage, "a")
    with raw.transaction():
        raw.execute("UPDATE mesh_state SET value = 'locked'")
        with pytest.raises(StorageTimeoutError) as error, storage.begin(timeout=0.2) as uow:
            uow.state.put("a", b"lost")
        assert not error.value.retryable
    with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.2) as uow:
        for number in itertools.count():
            uow.state.put(str(number), b"lost")
    assert stored(storage) == ["a"]
    with storage.begin(timeout=30) as uow:
        uow.state.put("b", b"")
    with storage.begin() as uow:
        assert setting(uow, "statement_timeout") == "30s"
    assert stored(storage) == ["a", "b"]


def test_timeout_option_works_with_empty_or_already_committed_transaction(storage: MeshStorage) -> None:
    with storage.begin(timeout=30):
        pass
    with storage.begin(timeout=30) as uow:
        uow.state.put("k", b"")
        uow.commit()
    assert stored(storage) == ["k"]


def test_exhausted_pool_raises_unavailable_error_and_recovers(open_storage: Open, mesh_storage_url: str) -> None:
    with open_storage(mesh_storage_url, pool_size=2, pool_timeout=0.1) as storage:
        with occupied(storage) as one, occupied(storage) as two:
            with pytest.raises(UnavailableError, match="pool_size") as error, storage.begin() as uow:
                uow.state.count()
            assert error.value.retryable
            with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.05) as uow:
                uow.state.count()
            health = storage.health()
            # The health check uses a separate connection.
            assert (health.ok, health.pool_in_use, health.pool_size) == (True, 2, 2)
            one.state.put("a", b"")
            two.state.put("b", b"")
        assert stored(storage) == ["a", "b"]
        assert storage.health().pool_in_use == 0


def test_run_retries_retryable_error_in_new_unit_of_work(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    tried: list[UnitOfWork] = []

    def work(uow: UnitOfWork) -> int:
        tried.append(uow)
        uow.state.put(f"attempt {len(tried)}", b"")
        if len(tried) < 3:
            raise SerializationError
        return len(tried)

    with caplog.at_level(logging.INFO, "mesh_storage"):
        assert storage.run(work) == 3
    assert len(set(map(id, tried))) == 3
    assert stored(storage) == ["attempt 3"]
    events = [(record.event, record.attempt) for record in caplog.records if record.msg == "retrying"]  # type: ignore[attr-defined]
    assert events == [("retry", 1), ("retry", 2)]


def test_run_stops_at_attempt_limit_or_on_non_retryable_error(storage: MeshStorage) -> None:
    tried: list[type[Exception]] = []

    def fail(error: type[Exception]) -> Any:
        def work(_: UnitOfWork) -> None:
            tried.append(error)
            raise error

        return work

    with pytest.raises(SerializationError):
        storage.run(fail(SerializationError), attempts=2)
    for error in (StorageTimeoutError, Undo):
        with pytest.raises(error):
            storage.run(fail(error))
    assert tried == [SerializationError, SerializationError, StorageTimeoutError, Undo]


def test_write_skew_raises_serialization_error_at_commit(storage: MeshStorage) -> None:
    with pytest.raises(SerializationError) as error:  # noqa: SIM117 - must enclose both blocks
        with storage.begin(isolation="serializable") as one, storage.begin(isolation="serializable") as two:
            for uow, key in ((one, "a"), (two, "b")):
                assert uow.state.count() == 0
                uow.state.put(key, b"")
    assert (error.value.sqlstate, error.value.retryable) == ("40001", True)
    assert len(stored(storage)) == 1


@pytest.mark.timing
def test_deadlock_raises_serialization_error_in_one_of_two_transactions(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        for key in ("a", "b"):
            uow.state.put(key, b"")
    together = threading.Barrier(2)

    def worker(order: str) -> bool:
        try:
            with storage.begin() as uow:
                uow.state.put(order[0], b"new")
                together.wait(30)
                uow.state.put(order[1], b"new")
        except SerializationError as error:
            assert (error.sqlstate, error.retryable) == ("40P01", True)  # noqa: PT017 - either may fail
            return False
        return True

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(worker, ("ab", "ba"))) == [False, True]


def test_closed_storage_rejects_new_calls_but_lets_open_transaction_finish(
    open_storage: Open, mesh_storage_url: str
) -> None:
    with open_storage(mesh_storage_url) as storage:
        with storage.unit_of_work() as ended:
            ended.state.put("a", b"")
        with storage.begin() as open_:
            open_.state.put("b", b"")
            storage.close()
            storage.close()
            open_.state.put("c", b"")
        for call in (
            lambda: ended.state.get("a"),
            ended.commit,
            storage.health,
            lambda: storage.run(lambda uow: uow.state.count()),
        ):
            with pytest.raises(ClosedError):
                call()
        for opening in (storage.begin, storage.unit_of_work):
            with pytest.raises(ClosedError), opening():
                pass
    with open_storage(mesh_storage_url) as storage:
        assert stored(storage) == ["b", "c"]


def test_interrupted_block_commits_nothing(storage: MeshStorage) -> None:
    with pytest.raises(KeyboardInterrupt), storage.begin() as uow:
        uow.state.put("key", b"")
        raise KeyboardInterrupt
    assert storage.state.find("key") is None
