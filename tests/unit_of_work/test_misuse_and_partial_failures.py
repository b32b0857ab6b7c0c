"""Tests that a unit of work stays atomic when it is misused or when its session or savepoint fails midway."""

import logging
import sys
import time
from collections.abc import Callable
from operator import methodcaller

import psycopg
import pytest
from sqlalchemy import select, text
from sqlalchemy.exc import DBAPIError

from mesh_storage import (
    AlreadyExistsError,
    ClosedError,
    ConflictError,
    InvalidInputError,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Node,
    NodeState,
    SerializationError,
    StateEntry,
    UnavailableError,
    UnitOfWork,
)
from mesh_storage._postgres.transaction.options import Isolation
from tests.support.helpers import occupied, opened, put, stored
from tests.support.repository_calls import Work
from tests.support.roles import Service


def add_too_long(uow: UnitOfWork) -> None:
    uow.session.add(StateEntry(key="x" * 256, value=b""))


def flush_too_long(uow: UnitOfWork) -> None:
    add_too_long(uow)
    uow.session.flush()


def flush_duplicate(uow: UnitOfWork) -> None:
    uow.session.add(StateEntry(key="before", value=b""))
    uow.session.flush()


def divide_by_zero(uow: UnitOfWork) -> None:
    uow.session.execute(text("SELECT 1 / 0"))


def test_failed_flush_prevents_commit_until_rollback(storage: MeshStorage) -> None:
    with pytest.raises(MeshStorageError), storage.begin() as uow:
        uow.state.put("before", b"")
        with pytest.raises(DBAPIError):
            flush_duplicate(uow)
        uow.state.put("after", b"")
    assert stored(storage) == []
    with storage.begin() as uow:
        uow.state.put("before", b"")
        with pytest.raises(DBAPIError):
            flush_duplicate(uow)
        uow.rollback()
        uow.session.add(StateEntry(key="session", value=b""))
        uow.state.put("repository", b"")
    assert stored(storage) == ["repository", "session"]


@pytest.mark.parametrize("fail", [flush_duplicate, flush_too_long, add_too_long, divide_by_zero])
def test_session_error_in_savepoint_rolls_back_only_that_savepoint(storage: MeshStorage, fail: Work) -> None:
    with storage.begin() as uow:
        uow.state.put("before", b"")
        uow.session.add(StateEntry(key="session before", value=b""))
        with pytest.raises((DBAPIError, InvalidInputError)), uow.savepoint():
            uow.state.put("undone", b"")
            fail(uow)
        uow.state.put("after", b"")
        uow.session.add(StateEntry(key="session after", value=b""))
    assert stored(storage) == ["after", "before", "session after", "session before"]


@pytest.mark.parametrize("end", [methodcaller("commit"), methodcaller("rollback"), lambda uow: uow.session.rollback()])
def test_commit_and_rollback_are_rejected_inside_savepoint(storage: MeshStorage, end: Work) -> None:
    with storage.begin() as uow, uow.savepoint():
        uow.state.put("goes on", b"")
        with pytest.raises(MeshStorageError, match="savepoint"):
            end(uow)
        with uow.savepoint():
            uow.state.put("inside of that", b"")
    with pytest.raises(MeshStorageError, match="savepoint"), storage.begin() as uow:
        uow.state.put("before", b"")
        with uow.savepoint():
            end(uow)
    assert stored(storage) == ["goes on", "inside of that"]


def test_session_rollback_also_undoes_repository_writes(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("before", b"")
        uow.session.rollback()
        uow.state.put("after", b"")
    assert stored(storage) == ["after"]


@pytest.mark.parametrize("used", [True, False])
def test_commit_fails_after_session_begin_block_rolled_back(storage: MeshStorage, *, used: bool) -> None:
    with pytest.raises(MeshStorageError, match="rolled back") as error, storage.begin() as uow:
        uow.state.put("before", b"")
        with pytest.raises(KeyError), uow.session.begin():
            if used:
                uow.session.execute(text("SELECT 1"))
            uow.state.put("lost", b"")
            raise KeyError
    assert "savepoint()" in str(error.value.__cause__)
    with storage.begin() as uow:
        uow.state.put("before", b"")
        with uow.session.begin():
            uow.session.add(StateEntry(key="within", value=b""))
    with storage.begin() as uow, pytest.raises(KeyError), uow.session.begin_nested():
        uow.state.put("lost", b"")
        raise KeyError
    assert stored(storage) == ["before", "within"]


def test_update_can_be_repeated_after_begin_nested_rollback(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        node = uow.nodes.add(Node(name="a", ip_address="10.0.0.1"))
    new = Node(name="b", ip_address="10.0.0.2")
    node.port = 7
    with storage.begin() as uow:
        for _ in range(2):
            with pytest.raises(KeyError), uow.session.begin_nested():
                uow.nodes.update(node)
                uow.nodes.add(new)
                raise KeyError
        with uow.session.begin_nested():
            uow.nodes.update(node)
            uow.nodes.add(new)
    with storage.begin(read_only=True) as uow:
        assert {each.name: each.port for each in uow.nodes.stream()} == {"a": 7, "b": 8443}


def test_errors_in_aborted_transaction_inherit_retryable_flag_of_cause(storage: MeshStorage) -> None:
    with storage.unit_of_work(isolation="repeatable read") as uow:
        uow.state.count()
        put(storage, "k")
        with pytest.raises(SerializationError):
            uow.state.put("k", b"")
        for call, said in ((uow.nodes.count, "earlier call"), (uow.commit, "not committed")):
            with pytest.raises(MeshStorageError, match=said) as error:
                call()
            assert error.value.retryable
        uow.rollback()
        with pytest.raises(AlreadyExistsError):
            uow.meshes.add_many([Mesh(name="m"), Mesh(name="m")])
        with pytest.raises(MeshStorageError, match="earlier call") as error:
            uow.nodes.count()
        assert not error.value.retryable


every_snapshot = pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])


@every_snapshot
def test_log_append_from_stale_snapshot_cannot_create_gap(storage: MeshStorage, isolation: Isolation) -> None:
    with pytest.raises(SerializationError), storage.begin(isolation=isolation) as old:
        assert old.consensus_log.last_index() == 0
        with storage.begin() as uow:
            uow.consensus_log.append_many([(1, index, None) for index in (1, 2, 3)])
        old.consensus_log.append(1, 100, None)
    with pytest.raises(SerializationError), storage.begin(isolation=isolation) as old:
        assert old.consensus_log.last_index() == 3
        with storage.begin() as uow:
            uow.consensus_log.delete_range(2, 3)
        old.consensus_log.append(1, 4, None)
    with storage.begin(isolation=isolation) as uow:
        uow.consensus_log.append(1, 2, None)
    with storage.begin(read_only=True) as uow:
        assert [entry.index for entry in uow.consensus_log.range(1, 100)] == [1, 2]


@every_snapshot
def test_replace_all_is_rejected_after_transaction_has_taken_snapshot(
    storage: MeshStorage, isolation: Isolation
) -> None:
    with storage.begin() as uow:
        uow.routing_table.replace_all({"a": 1})
    with pytest.raises(InvalidInputError), storage.begin(isolation=isolation) as old:
        old.routing_table.all()
        old.routing_table.replace_all({"b": 1})
    with storage.begin(isolation=isolation) as uow:
        uow.routing_table.replace_all({"c": 1})
    with storage.begin(read_only=True) as uow:
        assert uow.routing_table.all() == {"c": 1}


def test_appending_entry_with_negative_zero_twice_is_idempotent(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.consensus_log.append(1, 1, {"x": -0.0})
        uow.consensus_log.append(1, 1, {"x": -0.0})
        with pytest.raises(ConflictError), uow.savepoint():
            uow.consensus_log.append(1, 1, {"x": -1.0})
        assert [(entry.index, entry.entry) for entry in uow.consensus_log.range(1, 10)] == [(1, {"x": 0.0})]


def test_open_unit_of_work_cannot_be_entered_again(mesh_storage_url: str) -> None:
    with opened(mesh_storage_url, pool_size=2, pool_timeout=0.2) as storage:
        scope = storage.begin()
        with pytest.raises(MeshStorageError, match="already open"), scope as one:
            one.state.put("a", b"")
            with scope as two:
                two.state.put("b", b"")
        assert storage.health().pool_in_use == 0
        with occupied(storage), occupied(storage), pytest.raises(UnavailableError), scope as uow:
            uow.state.count()
        with scope as again:  # The context manager can be reused after it has exited.
            again.state.put("c", b"")
        assert stored(storage) == ["c"]


def test_closed_unit_of_work_rejects_calls_but_results_stay_readable(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        entry = uow.state.put("k", b"v")
        stream, session = uow.state.stream(), uow.session
        added = StateEntry(key="s", value=b"s")
        session.add(added)
    calls: list[Callable[[], object]] = [
        lambda: uow.state.get("k"),
        lambda: next(stream),
        lambda: session.execute(text("SELECT 1")),
        lambda: uow.session.scalars(text("SELECT 1")),
        uow.commit,
        uow.savepoint().__enter__,
    ]
    for call in calls:
        with pytest.raises(ClosedError):
            call()
    uow.rollback()
    assert (entry.value, added.value) == (b"v", b"s")
    assert entry.created_at is not None


def test_failure_to_read_commit_position_does_not_affect_transactions(mesh_storage_url: str, service: Service) -> None:
    url = service.url(mesh_storage_url)
    with psycopg.connect(mesh_storage_url) as admin:
        admin.execute("REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC")
    with MeshStorage.open(url) as storage:
        with storage.unit_of_work(position=True) as uow:
            uow.state.put("committed", b"")
            uow.commit()
            with pytest.raises(MeshStorageError, match=r"storage\.position"):
                _ = uow.position
            uow.state.put("not committed", b"")
        assert stored(storage) == ["committed"]


def test_run_backoff_doubles_from_20_ms_to_2_s_with_jitter(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fails(_: UnitOfWork) -> None:
        raise UnavailableError

    caplog.set_level(logging.INFO, "mesh_storage")
    pauses: list[float] = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    with pytest.raises(UnavailableError):
        storage.run(fails, attempts=1100)  # With this many attempts, an uncapped power of two would overflow a float.
    assert len(pauses) == 1099
    for number, pause in enumerate(pauses):
        longest = min(2, 0.02 * 2 ** min(number, 10))
        assert longest / 2 <= pause <= longest
    assert len(set(pauses)) > 1000, "often the same"
    logged = [vars(record)["pause_s"] for record in caplog.records if vars(record).get("event") == "retry"]
    assert logged == pytest.approx(pauses, abs=0.001)


def test_session_supports_more_savepoints_than_python_recursion_limit(storage: MeshStorage) -> None:
    number = sys.getrecursionlimit()
    with storage.begin() as uow:
        for _ in range(number):
            with uow.session.begin_nested():
                pass
        uow.nodes.add(Node(name="last", ip_address="10.0.0.1"))
    assert storage.run(lambda uow: uow.nodes.count()) == 1


def test_savepoint_does_not_create_orm_session(storage: MeshStorage) -> None:
    with storage.begin() as uow, uow.savepoint():
        uow.state.put("k", b"v")
        assert uow._transaction.session is None


def test_exiting_closed_unit_of_work_again_does_not_affect_later_transaction(storage: MeshStorage) -> None:
    with (earlier := storage.unit_of_work()) as uow:
        uow.state.count()
    with storage.begin() as uow:
        uow.state.put("k", b"v")
        earlier.__exit__(None, None, None)
    assert storage.run(lambda uow: uow.state.get("k")).value == b"v"


def test_session_identity_map_stays_bounded_when_streaming_json_rows(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.node_states.put_many({str(each): {} for each in range(5000)})
        passing = uow.session.scalars(select(NodeState).execution_options(yield_per=100))
        assert max(len(uow.session.identity_map) for _ in passing) < 1500
