"""Tests that running clients wait for a restore, and that their old cursors and versions are rejected afterward."""

import itertools
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import pytest

from mesh_storage import (
    CompactedError,
    ConflictError,
    Delivery,
    MeshStorage,
    MeshStorageError,
    Message,
    Node,
    Settings,
    StorageTimeoutError,
    UnitOfWork,
    backup,
)
from mesh_storage._postgres.connect.target import Server
from mesh_storage.schema import deploy
from mesh_storage.testing import Databases
from tests.backup.helpers import Saved, downgrade, run, server_of


def fill(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("k", b"before")
    with storage.begin() as uow:
        uow.nodes.add(Node(name="n", ip_address="10.0.0.1"))


def write_what_is_undone(storage: MeshStorage) -> tuple[str, int]:
    """Write an entry, and return the change log cursor from before the write and the entry's version."""
    with storage.begin() as uow:
        return uow.changes.cursor(), uow.state.put("k", b"lost").version or 0


def send(storage: MeshStorage, *numbers: int, key: str | None = None) -> None:
    with storage.begin() as uow:
        for number in numbers:
            uow.messages.send(Message(id=f"m-{number}", from_node="a", to_node="b", content=b""), key=key)


def claim(storage: MeshStorage) -> list[Delivery]:
    with storage.begin() as uow:
        return uow.messages.claim("b", limit=10)


class Restored(NamedTuple):
    """A storage on a restored database, with a cursor, a version and a delivery from before the restore."""

    storage: MeshStorage
    cursor: str
    version: int
    leased: Delivery


@pytest.fixture(scope="module", params=["itself", "an empty database", "a deployed database"])
def restored(
    request: pytest.FixtureRequest, mesh_storage_databases: Databases, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Restored]:
    path, into = tmp_path_factory.mktemp("restored") / "backup", request.param
    with ExitStack() as stack:
        url = stack.enter_context(mesh_storage_databases.fresh())
        storage = stack.enter_context(MeshStorage.open(url))
        fill(storage)
        send(storage, 1, 2, key="k")
        send(storage, 3, 4)
        leased, dead, acknowledged = claim(storage)
        with storage.begin() as uow:
            uow.messages.bury([dead], "reason")
            uow.messages.ack([acknowledged])
        storage.backup(path)
        seen = write_what_is_undone(storage)
        if into != "itself":
            url = stack.enter_context(mesh_storage_databases.fresh(with_schema=into == "a deployed database"))
        backup.restore(server_of(url), path, overwrite=into == "itself")
        yield Restored(storage if into == "itself" else stack.enter_context(MeshStorage.open(url)), *seen, leased)


def check_versions_and_changes(storage: MeshStorage, cursor: str, version: int) -> None:
    """Check that versions are not reused, that changes are logged, and that an old cursor is rejected."""
    with pytest.raises(ConflictError), storage.begin() as uow:
        uow.state.put("k", b"", if_version=version)
    with storage.begin() as uow:
        with pytest.raises(CompactedError):
            uow.changes.since(cursor, ["state"])
        beginning = uow.changes.since(None, ["state", "nodes"])
    keys = {change.aggregate: change.key for change in beginning.changes}
    assert (len(beginning.changes), keys["state"]) == (2, "k")
    with storage.begin() as uow:
        assert (uow.state.put("k", b"after").version or 0) > version
        node = uow.nodes.get(keys["nodes"])
        node.description = "after"
        assert (uow.nodes.update(node).row_version or 0) > version
    with storage.begin() as uow:
        assert [change.key for change in uow.changes.since(beginning.cursor, ["state"]).changes] == ["k"]
        uow.state.delete("k")
    with storage.begin() as uow:
        (gone,) = uow.changes.since(beginning.cursor, ["state"]).changes
        assert gone.entry is None
    assert storage.health().ok


def test_restore_invalidates_old_cursors_and_never_reuses_versions(restored: Restored) -> None:
    check_versions_and_changes(restored.storage, restored.cursor, restored.version)


def test_leased_and_dead_lettered_deliveries_survive_restore(restored: Restored) -> None:
    storage, leased = restored.storage, restored.leased
    run(storage._server, "UPDATE mesh_deliveries SET available_at = now() WHERE state = 'leased'")  # Expire the lease.
    (again,) = claim(storage)
    assert (again.message.id, again.attempts) == ("m-1", 2)
    assert again.token > leased.token
    with pytest.raises(ConflictError), storage.begin() as uow:
        uow.messages.ack([leased])
    send(storage, 4, 5, key="k")  # Message 4 has already been sent.
    with storage.begin() as uow:
        assert [each.reason for each in uow.messages.dead("b").items] == ["reason"]
        assert uow.messages.redrive("b") == 1
        uow.messages.extend([again], timedelta(hours=1))
        uow.messages.ack([again])
    assert [each.message.id for each in claim(storage)] == ["m-3", "m-2"]


@pytest.mark.heavy
def test_restore_assigns_row_versions_when_backup_predates_versioning(
    mesh_storage_databases: Databases, tmp_path_factory: pytest.TempPathFactory
) -> None:
    path = tmp_path_factory.mktemp("old") / "backup"
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        server = server_of(url)
        fill(storage)
        downgrade(server, "0009")
        backup.backup(server, path)
        deploy.upgrade_server(server)
        seen = write_what_is_undone(storage)
        backup.restore(server, path, overwrite=True)
        check_versions_and_changes(storage, *seen)


WRITERS = 6


def steps(writer: int, turn: int) -> list[Callable[[UnitOfWork], object]]:
    """Return the steps of a unit of work. Each step uses different tables."""
    name = f"{writer}-{turn}"
    return [
        lambda uow: uow.node_states.put(f"n{writer}", {"turn": turn}),
        lambda uow: uow.messages.send(Message(id=name, from_node="a", to_node=f"n{writer}", content=b"")),
        lambda uow: uow.state.put(f"s{writer}", b""),
        lambda uow: uow.routing_table.put(f"r{writer}", {"next_hop": name}),
        lambda uow: uow.nodes.page(limit=5),
    ]


@pytest.mark.heavy
def test_concurrent_transactions_wait_for_restore_and_then_succeed(
    storage: MeshStorage, server: Server, mesh_storage_url: str, tmp_path: Path
) -> None:
    """Some unit of work is always running, and the writers lock tables in random order.

    The writers must never see the backup's older schema, which has no delivery tables.
    """
    downgrade(server, "0012")
    backup.backup(server, tmp_path / "backup")
    deploy.upgrade_server(server)
    stop, errors = threading.Event(), list[MeshStorageError]()
    turns = [0] * WRITERS

    def write(writer: int) -> None:
        chance = random.Random(writer)
        for turn in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            order = steps(writer, turn)
            chance.shuffle(order)
            try:
                with patient.begin() as uow:
                    for step in order:
                        step(uow)
            except MeshStorageError as error:
                errors.append(error)
            turns[writer] = turn

    # On a busy machine, the restore holds its locks for longer than the default timeouts.
    patient = MeshStorage.open(settings=Settings(url=mesh_storage_url, lock_timeout=0, statement_timeout=0))
    threads = [threading.Thread(target=write, args=[writer]) for writer in range(WRITERS)]
    for thread in threads:
        thread.start()
    try:
        storage.restore(tmp_path / "backup", overwrite=True)
        before = [*turns]
        while any(now <= then + 1 for now, then in zip(turns, before, strict=True)) and not errors:
            stop.wait(0.01)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
        patient.close()
    assert errors == []


@pytest.mark.heavy
def test_restore_waiting_for_lock_does_not_block_other_transactions(
    storage: MeshStorage, mesh_storage_url: str, saved: Saved
) -> None:
    refused: list[MeshStorageError] = []

    def restore() -> None:
        with MeshStorage.open(settings=Settings(url=mesh_storage_url, lock_timeout=4)) as other:
            try:
                other.restore(saved.path, overwrite=True)
            except MeshStorageError as error:
                refused.append(error)

    with storage.begin() as long:
        long.node_states.put("long", {})
        thread = threading.Thread(target=restore)
        thread.start()
        while thread.is_alive():
            with storage.begin(timeout=3) as uow:
                uow.state.put("short", b"")
                uow.node_states.put("short", {})
    assert [type(error) for error in refused] == [StorageTimeoutError]
    assert "mesh_node_state was locked for longer than lock_timeout (4 s), by server process" in str(refused[0])
