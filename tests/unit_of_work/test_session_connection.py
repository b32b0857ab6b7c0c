"""Tests of how a session's use of its connection affects the repositories and later units of work."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from operator import methodcaller
from typing import Any

import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.exc import InvalidRequestError

from mesh_storage import Mesh, MeshStorage, MeshStorageError, SerializationError, StorageTimeoutError, UnitOfWork
from mesh_storage._postgres.adapters import prepared
from tests.support import reusable_database
from tests.support.both_apis import Open
from tests.support.helpers import Raw, stored

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url

INSERT = text("INSERT INTO mesh_state (key, value) VALUES ('of the connection', '')")


@pytest.fixture
def alone(open_storage: Open, mesh_storage_url: str) -> Iterator[MeshStorage]:
    """Yield a storage with a single connection."""
    with open_storage(mesh_storage_url, pool_size=1) as storage:
        yield storage


every_way = pytest.mark.parametrize("how", [{}, {"timeout": 60}, {"isolation": "serializable"}])


@every_way
# SQLAlchemy emits this warning when the session's connection ends the transaction.
@pytest.mark.filterwarnings("ignore:transaction already deassociated")
@pytest.mark.parametrize(
    "end",
    [
        methodcaller("commit"),
        methodcaller("rollback"),
        lambda uow: uow.session.connection().commit(),
        lambda uow: uow.session.connection().rollback(),
    ],
)
def test_retained_session_connection_does_not_autocommit_after_commit_or_rollback(
    alone: MeshStorage, end: Callable[[UnitOfWork], None], how: dict[str, Any]
) -> None:
    with alone.unit_of_work(**how) as uow:
        uow.state.put("before", b"")
        connection = uow.session.connection()
        end(uow)
        connection.execute(INSERT)
        given = [connection.scalar(text(f"SHOW {name}")) for name in ("transaction_isolation", "lock_timeout")]
    assert given == [how.get("isolation", "read committed"), "10s"]
    assert "of the connection" not in stored(alone)


@every_way
@pytest.mark.parametrize("end", [methodcaller("commit"), methodcaller("rollback")])
def test_retained_session_connection_writes_in_next_transaction_of_same_uow(
    alone: MeshStorage, end: Callable[[UnitOfWork], None], how: dict[str, Any]
) -> None:
    with alone.begin(**how) as uow:
        uow.state.put("before", b"")
        connection = uow.session.connection()
        end(uow)
        connection.execute(INSERT)
        uow.state.put("after", b"")
    assert {"after", "of the connection"} <= {*stored(alone)}


def test_isolation_level_does_not_leak_to_next_unit_of_work(alone: MeshStorage) -> None:
    with alone.begin(isolation="serializable") as uow:
        assert uow.session.is_active  # This creates the session without executing a statement.
        uow.state.put("a", b"")
    with alone.begin(timeout=30) as uow:
        uow.state.put("b", b"")
        assert uow.session.scalar(text("SHOW transaction_isolation")) == "read committed"


def test_pending_object_from_failed_transaction_can_be_added_again(alone: MeshStorage) -> None:
    mesh = Mesh(name="main")
    with pytest.raises(ZeroDivisionError), alone.begin() as uow:
        uow.session.add(mesh)
        _ = 1 / 0
    alone.run(lambda uow: uow.session.add(mesh))
    assert alone.run(lambda uow: uow.meshes.get_by_name("main")).id == mesh.id


def test_session_encoding_and_time_zone_settings_do_not_corrupt_values(alone: MeshStorage) -> None:
    with alone.begin() as uow:
        uow.session.execute(text("SET LOCAL client_encoding = 'LATIN1'"))
        uow.session.execute(text("SET LOCAL timezone = 'Asia/Tokyo'"))
        uow.runtime_config.put("\xe9", 1)
    made = alone.run(lambda uow: uow.runtime_config.put("\xc3\xa9", 1))
    assert made.updated_at is not None
    assert made.updated_at.utcoffset() == timedelta(0)
    assert {entry.key for entry in alone.run(lambda uow: uow.runtime_config.page()).items} == {"\xe9", "\xc3\xa9"}


def test_repository_reads_column_correctly_after_its_type_is_altered(
    alone: MeshStorage, raw: Raw, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prepared, "PLAN_LIFE_S", 0)  # The statement is now prepared again for every call.
    alone.run(lambda uow: uow.consensus_log.append(7, 1, {}))
    for kind in ("integer", "numeric", "bigint"):
        assert alone.run(lambda uow: uow.consensus_log.get(1)).term == 7
        raw.execute(f"ALTER TABLE mesh_consensus_log ALTER term TYPE {kind}")


def test_repositories_work_after_session_runs_deallocate_all(alone: MeshStorage) -> None:
    with alone.begin() as uow:
        uow.state.put("k", b"")
        uow.session.execute(text("DEALLOCATE ALL"))
        uow.state.put("k", b"v")
    assert alone.run(lambda uow: uow.state.get("k")).value == b"v"


def test_serialization_failure_stays_retryable_after_later_session_query_fails(alone: MeshStorage, raw: Raw) -> None:
    with pytest.raises(MeshStorageError) as error, alone.begin(isolation="repeatable read") as uow:
        connection = uow.session.connection()
        assert uow.state.count() == 0
        raw.execute("INSERT INTO mesh_state (key, value) VALUES ('k', '')")
        with pytest.raises(SerializationError):
            uow.state.put("k", b"")
        connection.execute(text("SELECT 1"))
    assert error.value.retryable


@pytest.mark.timing
def test_transaction_timeout_is_raised_even_if_no_statement_ran(alone: MeshStorage, raw: Raw) -> None:
    with pytest.raises(StorageTimeoutError), alone.begin(timeout=0.1, read_only=True):
        raw.execute("SELECT pg_sleep(0.2)")


def test_driver_commit_of_aborted_transaction_raises(storage: MeshStorage) -> None:
    with storage.unit_of_work() as uow:
        uow.state.put("k", b"")
        driver = uow.session.connection().connection
        with pytest.raises(psycopg.errors.DivisionByZero):
            driver.execute("SELECT 1 / 0")
        with pytest.raises(psycopg.errors.InFailedSqlTransaction):
            driver.commit()
    assert stored(storage) == []


def test_session_connection_cannot_be_detached(uow: UnitOfWork) -> None:
    connection = uow.session.connection()
    with pytest.raises(InvalidRequestError, match="cannot be detached"):
        connection.detach()
    assert not connection.connection.is_detached
