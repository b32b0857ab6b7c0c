"""`run` retries transient failures, and a rollback restores the state of the caller's objects."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
from sqlalchemy import select, text
from sqlalchemy.exc import DBAPIError

from mesh_storage import (
    ConflictError,
    InvalidInputError,
    Mesh,
    MeshStorage,
    Message,
    Node,
    Route,
    SerializationError,
    StorageTimeoutError,
    UnitOfWork,
)
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open
from tests.support.helpers import Raw, Undo, at_commit, undone
from tests.support.processes import eventually

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage


@pytest.fixture
def node(storage: MeshStorage) -> Node:
    with storage.begin() as uow:
        return uow.nodes.add(Node(name="a", ip_address="10.0.0.1"))


def by_the_repository(uow: UnitOfWork, node: Node) -> None:
    uow.nodes.update(node)


def by_the_session(uow: UnitOfWork, node: Node) -> None:
    uow.session.add(node)
    uow.session.flush()


def in_a_savepoint(uow: UnitOfWork, node: Node) -> None:
    with uow.savepoint():
        uow.nodes.update(node)


def several_times(uow: UnitOfWork, node: Node) -> None:
    uow.nodes.update(node)
    with uow.savepoint():
        uow.nodes.update(node)
        with undone(uow):
            uow.nodes.update(node)
    uow.nodes.update(node)


@pytest.mark.parametrize("lacking", ["connection", "lock"])
def test_run_with_within_option_retries_pool_and_lock_timeouts(
    open_storage: Open, mesh_storage_url: str, caplog: pytest.LogCaptureFixture, lacking: str
) -> None:
    def retried() -> bool:
        return any(vars(record).get("event") == "retry" for record in caplog.records)

    caplog.set_level("INFO", "mesh_storage")
    with (
        open_storage(mesh_storage_url, pool_size=1) as storage,
        open_storage(mesh_storage_url) as another,
        ThreadPoolExecutor(1) as threads,
    ):
        with (storage if lacking == "connection" else another).begin() as uow:
            uow.state.put("stock", b"1")
            working = threads.submit(
                storage.run, lambda uow: uow.state.put("stock", b"2").value, within=60, timeout=0.1
            )
            assert eventually(lambda: retried() or working.done())
        assert working.result(60) == b"2"


WAYS = [by_the_repository, by_the_session, in_a_savepoint, several_times]


@pytest.mark.parametrize("write", WAYS)
def test_run_restores_object_state_before_each_retry(
    storage: MeshStorage, node: Node, write: Callable[[UnitOfWork, Node], None]
) -> None:
    before, attempts = node.row_version, list[object]()

    def work(uow: UnitOfWork) -> None:
        attempts.append((node.port, node.row_version, node.updated))
        write(uow, node)
        if len(attempts) < 3:
            raise SerializationError

    updated = node.updated
    node.port = 7
    storage.run(work)
    assert attempts == [(7, before, updated)] * 3
    with storage.begin(read_only=True) as uow:
        stored = uow.nodes.get(node.id)
    assert (stored.port, stored.row_version, stored.updated) == (7, node.row_version, node.updated)


@pytest.mark.parametrize("write", [by_the_repository, in_a_savepoint, several_times])
def test_update_can_be_repeated_after_savepoint_rollback(
    storage: MeshStorage, node: Node, write: Callable[[UnitOfWork, Node], None]
) -> None:
    node.port = 7
    with storage.begin() as uow:
        with undone(uow):
            write(uow, node)
        assert uow.nodes.get(node.id).port == 8443
        uow.nodes.update(node)
        uow.rollback()
        uow.nodes.update(node)
    with storage.begin(read_only=True) as uow:
        assert uow.nodes.get(node.id).port == 7


@pytest.mark.parametrize("then", [lambda _: None, lambda uow: uow.state.find("k")], ids=["commit", "call"])
def test_run_retries_serialization_failure_even_if_session_error_was_caught(
    storage: MeshStorage, node: Node, then: Callable[[UnitOfWork], object]
) -> None:
    attempts: list[int] = []

    def work(uow: UnitOfWork) -> None:
        attempts.append(len(attempts))
        read = uow.session.scalars(select(Node)).one()
        if len(attempts) == 1:
            with storage.begin() as other:
                other.nodes.get(node.id).port = 1
        read.port = 7
        try:
            uow.session.flush()
        except DBAPIError:
            then(uow)

    storage.run(work, isolation="repeatable read")
    assert attempts == [0, 1]


def test_run_stores_update_on_retry_after_commit_fails(storage: MeshStorage, node: Node, raw: Raw) -> None:
    at_commit(raw, "mesh_state", "RAISE serialization_failure")
    attempts: list[object] = []

    def work(uow: UnitOfWork) -> None:
        attempts.append(node.row_version)
        uow.nodes.update(node)
        if len(attempts) == 1:
            uow.state.put("refused", b"")

    node.port = 7
    storage.run(work)
    assert attempts == [attempts[0]] * 2
    assert storage.run(lambda uow: uow.nodes.get(node.id)).port == 7


def test_rollback_keeps_generated_ids_but_clears_timestamps_and_versions(storage: MeshStorage, node: Node) -> None:
    new: list[Any] = [
        Mesh(name="m"),
        Route(source_node_id=node.id, target_node_id="node_01ARZ3NDEKTSV4RRFFQ69G5FAV"),
        Message(id="m", from_node="a", to_node="b", content=b""),
    ]
    other = Node(id="node_01ARZ3NDEKTSV4RRFFQ69G5FAV", name="b", ip_address="10.0.0.2")
    with pytest.raises(Undo), storage.begin() as uow:
        uow.nodes.add_many([other])
        uow.meshes.add(new[0])
        uow.routes.add(new[1])
        uow.messages.store(new[2])
        ids = [each.id for each in new]
        raise Undo
    assert [each.id for each in new] == ids  # The ids are kept so that a repeated add is recognized as a duplicate.
    assert [getattr(each, "created", None) or getattr(each, "created_at", None) for each in [*new, other]] == [None] * 4
    assert (other.row_version, new[0].version, new[1].version, new[2].timestamp) == (None, None, None, None)


def test_run_retries_create_only_put_after_repeated_conflicts(storage: MeshStorage) -> None:
    def others(work: Any) -> None:
        with storage.begin() as uow:
            work(uow.state)

    def work(uow: UnitOfWork) -> None:
        if found:
            others(lambda state: state.delete("k"))
        found.append(uow.state.find("k"))
        if len(found) < 4:
            others(lambda state: state.put("k", b"theirs"))
        uow.state.put("k", b"mine", if_version=0)

    found: list[object] = []
    storage.run(work, attempts=5)
    assert found == [None] * 4


def test_run_retry_rejects_generator_exhausted_by_earlier_attempt(storage: MeshStorage) -> None:
    def work(uow: UnitOfWork) -> None:
        attempts.append(uow.messages.store_many(messages))
        raise SerializationError

    attempts: list[int] = []
    messages = (Message(id=f"m-{number}", from_node="a", to_node="b", content=b"") for number in range(3))
    with pytest.raises(InvalidInputError, match="pass a list"):
        storage.run(work)
    assert attempts == [3]


@pytest.mark.parametrize("read", ["nodes", "session", "state", "serializable"])
def test_concurrent_read_modify_write_in_run_loses_no_updates(storage: MeshStorage, node: Node, read: str) -> None:
    def add_one(uow: UnitOfWork) -> None:
        if read == "state":
            entry = uow.state.find("sum")
            number = int(entry.value) + 1 if entry else 1
            uow.state.put("sum", b"%d" % number, if_version=entry.version if entry else 0)
            return
        if read == "serializable":
            uow.runtime_config.put("sum", uow.runtime_config.value("sum", 0) + 1)
            return
        found = uow.nodes.get(node.id)
        if read == "session":
            uow.session.add(found)
        found.description = f"{found.description}x"
        if read == "nodes":
            uow.nodes.update(found)

    def work(_: int) -> None:
        for _ in range(5):
            storage.run(add_one, within=60, isolation="serializable" if read == "serializable" else None)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
    with storage.begin(read_only=True) as uow:
        done = {
            "state": lambda: int(uow.state.get("sum").value),
            "serializable": lambda: uow.runtime_config.value("sum"),
        }.get(read, lambda: len(str(uow.nodes.get(node.id).description)))
        assert done() == 20


@pytest.mark.parametrize("write", [by_the_repository, by_the_session])
def test_run_stops_after_two_attempts_on_permanent_version_conflict(
    storage: MeshStorage, node: Node, write: Callable[[UnitOfWork, Node], None]
) -> None:
    attempts = []

    def work(uow: UnitOfWork) -> None:
        attempts.append(threading.get_ident())
        write(uow, node)

    with storage.begin() as uow:
        uow.nodes.get(node.id).port = 1
    node.port = 7
    with pytest.raises(ConflictError) as error:
        storage.run(work, within=60)
    assert len(attempts) == 2
    assert not error.value.retryable


def test_set_join_key_outdates_only_the_meshes_outside_its_unit_of_work(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        mesh = uow.meshes.add(Mesh(name="m", allow_join=True))
    with storage.begin() as uow:
        uow.meshes.set_join_key(mesh.id, "key")
    mesh.description = "outdated"
    with pytest.raises(ConflictError), storage.begin() as uow:
        uow.meshes.update(mesh)
    with storage.begin() as uow:
        own = uow.meshes.get(mesh.id)
        uow.meshes.set_join_key(mesh.id, "other")
        own.description = "changed"
        uow.meshes.update(own)
    with storage.begin(read_only=True) as uow:
        assert (uow.meshes.get(mesh.id).description, uow.meshes.admits(mesh.id, "other")) == ("changed", True)


@pytest.mark.parametrize("goes_on", [False, True])
def test_run_with_within_option_retries_timeout_caught_by_callback(
    storage: MeshStorage, mesh_storage_url: str, goes_on: bool
) -> None:
    attempts: list[None] = []

    def work(uow: UnitOfWork) -> None:
        attempts.append(None)
        uow.session.execute(text("SET LOCAL lock_timeout = 1"))
        try:
            uow.state.put("k", b"v")
        except StorageTimeoutError:
            other.rollback()
        if goes_on:
            uow.state.count()

    with psycopg.connect(mesh_storage_url) as other:
        other.execute("LOCK mesh_state")
        storage.run(work, within=60)
    assert len(attempts) == 2
