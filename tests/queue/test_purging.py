"""Tests that `purge` deletes all old messages in batches and that later batches do not get slower."""

from collections.abc import Iterator
from datetime import timedelta

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, MeshStorageError, Message
from mesh_storage._features import maintenance as maintenance_sql
from mesh_storage._features.queue import scan_hints
from mesh_storage.testing import Databases
from tests.support import sync_api
from tests.support.helpers import at_second, undone
from tests.support.keyed_repositories import entries_read

# Shared fixtures
mesh_storage = sync_api.mesh_storage

ROWS = 2_000
STEP = 100


@pytest.fixture
def mesh_storage_url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of a new database, whose indexes have no dead entries."""
    with mesh_storage_databases.fresh() as url:
        yield url


def message(number: int, timestamp: int) -> Message:
    return Message(id=f"m-{number:04}", from_node="a", to_node="b", content=b"", timestamp=timestamp)


def store(storage: MeshStorage, *timestamps: int) -> None:
    with storage.begin() as uow:
        uow.messages.store_many(message(number, timestamp) for number, timestamp in enumerate(timestamps))


def purge(storage: MeshStorage, before: int = 1000, limit: int = 3) -> int:
    return storage.run(lambda uow: uow.messages.purge(at_second(before), limit=limit))


@pytest.mark.parametrize("timestamps", [range(ROWS), [5] * ROWS], ids=["in time", "at one time"])
@pytest.mark.parametrize("kept", ["removed rows", "deliveries"])
def test_purge_does_not_rescan_rows_passed_by_earlier_batches(
    storage: MeshStorage, mesh_storage_url: str, timestamps: list[int], kept: str
) -> None:
    if kept == "deliveries":
        with storage.begin() as uow:
            uow.messages.send_many(message(5000 + number, timestamp) for number, timestamp in enumerate(timestamps))
    store(storage, *timestamps)
    with psycopg.connect(mesh_storage_url) as holder:
        holder.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        # The open snapshot prevents the server from removing dead index entries.
        holder.execute("SELECT FROM mesh_messages")
        costs: list[int] = []
        for _ in range(ROWS // STEP):
            with storage.begin() as uow:
                before = entries_read(uow, "mesh_messages", "mesh_deliveries")
                assert uow.messages.purge(at_second(ROWS), limit=STEP) == STEP
                costs.append(entries_read(uow, "mesh_messages", "mesh_deliveries") - before)
    assert costs[-1] <= 2 * costs[0]
    assert purge(storage, ROWS) == 0


def test_purge_deletes_old_message_committed_after_earlier_batch(storage: MeshStorage) -> None:
    store(storage, *range(100, 110))
    assert purge(storage, 105) == 3
    storage.run(lambda uow: uow.messages.store(message(50, 1)))
    with storage.begin() as uow:
        assert uow.messages.purge(at_second(105), limit=3) == 3
        assert sorted(found.timestamp for found in uow.messages.stream()) == [*range(105, 110)]
        assert uow.messages.purge(at_second(105), limit=3) == 0


@pytest.mark.parametrize("by", ["rollback", "savepoint", "commit"])
def test_purge_restarts_from_oldest_message_after_rollback(storage: MeshStorage, by: str) -> None:
    store(storage, *range(100, 110))
    with storage.unit_of_work() as uow:
        if by == "savepoint":
            with undone(uow):
                assert uow.messages.purge(at_second(200), limit=3) == 3
        else:
            assert uow.messages.purge(at_second(200), limit=3) == 3
        if by == "commit":
            uow.session.execute(text("CREATE TEMPORARY TABLE deferred (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
            uow.session.execute(text("INSERT INTO deferred VALUES (1), (1)"))
            with pytest.raises(MeshStorageError):
                uow.commit()
    with storage.begin() as uow:
        assert uow.messages.purge(at_second(200), limit=1) == 1
        assert uow.messages.find("m-0000") is None


def test_purge_restarts_from_oldest_message_when_saved_position_expires(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_hints, "_REMOVING_S", 0.0)
    store(storage, *range(100, 110))
    with storage.begin() as uow:
        assert uow.messages.purge(at_second(200), limit=3) == 3
        uow.messages.store(message(50, 1))
        assert uow.messages.purge(at_second(200), limit=1) == 1
        assert uow.messages.find("m-0050") is None


def test_maintain_purges_old_messages_across_several_batches(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance_sql, "STEP", 7)
    store(storage, *[5] * 50, *range(10, 40))
    storage.run(lambda uow: uow.messages.send(message(5000, 3)))
    assert storage.maintain(messages_older_than=timedelta(0)).messages == 80
    assert storage.run(lambda uow: [found.id for found in uow.messages.stream()]) == ["m-5000"]


@pytest.mark.one_server  # The other transaction locks rows of all receivers.
def test_purge_skips_locked_messages_and_deletes_later_messages(storage: MeshStorage, mesh_storage_url: str) -> None:
    store(storage, *range(10))
    with psycopg.connect(mesh_storage_url) as other:
        other.execute("SELECT FROM mesh_messages WHERE timestamp < 4 FOR UPDATE")
        assert [purge(storage) for _ in range(4)] == [2, 3, 1, 0]
    assert [purge(storage) for _ in range(2)] == [3, 1]


def test_maintain_counts_the_age_of_a_message_from_its_arrival(storage, raw):
    store(storage, 1, 2, 3)
    raw.execute("UPDATE mesh_messages SET created_at = '2001-01-01' WHERE timestamp = 2")
    raw.execute("UPDATE mesh_messages SET created_at = NULL WHERE timestamp = 3")
    assert storage.maintain(messages_older_than=86400).messages == 2
    assert [kept.timestamp for kept in storage.messages.stream()] == [1]
