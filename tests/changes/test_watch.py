"""Tests of `watch`: each batch has the latest change per key from any writer, and a cursor for resuming."""

import itertools
import pickle
import threading
import time
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import Batch, ClosedError, InvalidInputError, Mesh, MeshStorage, Node, Route, StateEntry, UnitOfWork
from tests.support import both_apis
from tests.support.both_apis import Open
from tests.support.helpers import EVERYTHING, POLL, Raw, cursor, keys, put, since, undone, values

# Shared fixtures
storage = both_apis.storage
unchanged = both_apis.unchanged
uow = both_apis.uow

# Batch contents


def test_first_watch_batch_contains_all_existing_rows_in_version_order(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("b", b"1")
        uow.runtime_config.put("c", {"n": [1]})
        uow.state.put("a", b"1")
        uow.state.put("b", b"2")
        uow.state.put("gone", b"")
        uow.state.delete("gone")
        uow.routing_table.put("to", {"via": "x"})
        node = uow.nodes.add(Node(name="n", ip_address="10.0.0.1"))
        mesh = uow.meshes.add(Mesh(name="m"))
        stored = {
            ("runtime_config", "c"): uow.runtime_config.get("c").version,
            ("state", "a"): uow.state.get("a").version,
            ("state", "b"): uow.state.get("b").version,
            ("routing_table", "to"): uow.routing_table.get("to").version,
            ("nodes", node.id): node.row_version,
            ("meshes", mesh.id): mesh.version,
        }
    batch = next(storage.watch(*EVERYTHING, poll=POLL))
    assert [((change.aggregate, change.key), change.version) for change in batch.changes] == list(stored.items())
    versions = [change.version for change in batch.changes]
    assert versions == sorted(set(versions))
    entries = [change.entry for change in batch.changes]
    assert (entries[0].value, entries[2].value, entries[4].name) == ({"n": [1]}, b"2", "n")
    assert not batch.more


def test_watch_batch_contains_latest_change_per_key_in_version_order(storage: MeshStorage) -> None:
    watch = storage.watch("state", "runtime_config", poll=POLL)
    next(watch)
    with storage.begin() as uow:
        for n in range(3):
            uow.state.put("often", b"%d" % n)
            uow.runtime_config.put(f"once {n}", n)
        uow.state.put("gone", b"")
        uow.state.delete("gone")
    batch = next(watch)
    assert [change.key for change in batch.changes] == ["once 0", "once 1", "often", "once 2", "gone"]
    assert values(batch) == {"once 0": 0, "once 1": 1, "once 2": 2, "often": b"2", "gone": None}
    assert [change.version for change in batch.changes] == sorted(change.version for change in batch.changes)
    with storage.begin() as uow:
        uow.state.put("gone", b"again")
    again = next(watch)
    assert values(again) == {"gone": b"again"}
    assert again.changes[0].version > batch.changes[-1].version


def test_change_batch_is_picklable_and_immutable(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("a", b"1")
        uow.state.put("b", b"1")
        uow.state.delete("b")
    batch = since(storage, None)
    there = pickle.loads(pickle.dumps(batch))  # noqa: S301 - trusted data
    assert isinstance(there, Batch)
    assert there.cursor == batch.cursor
    assert values(there) == {"a": b"1"}
    for what, name in ((batch, "cursor"), (batch.changes[0], "key")):
        with pytest.raises(AttributeError):
            setattr(what, name, "other")


def test_change_prefix_filter_matches_literally_and_case_sensitively(storage: MeshStorage) -> None:
    start = cursor(storage)
    with storage.begin() as uow:
        for key in ("a", "a%", "a%b", "A%", "a_", "b", "a%\U0010ffff"):
            uow.state.put(key, b"")
            uow.runtime_config.put(key, 1)
    for after in (start, None):
        batch = since(storage, after, ["state", "runtime_config"], prefix="a%")
        assert sorted(keys(batch)) == sorted(
            (aggregate, key) for aggregate in ("state", "runtime_config") for key in ("a%", "a%b", "a%\U0010ffff")
        )
    with storage.begin() as uow:
        uow.state.put("b", b"new")
        uow.state.delete("a%")
    assert keys(next(storage.watch("state", prefix="a%", after=batch.cursor, poll=POLL))) == [("state", "a%")]


def test_changes_since_returns_only_requested_tables(storage: MeshStorage) -> None:
    start = cursor(storage)
    with storage.begin() as uow:
        uow.state.put("a", b"")
        uow.runtime_config.put("a", 1)
        uow.routing_table.put("a", {})
    assert keys(since(storage, start, ["routing_table", "runtime_config"])) == [
        ("runtime_config", "a"),
        ("routing_table", "a"),
    ]
    assert keys(since(storage, start, ["nodes"])) == []


# Changes from different kinds of writers


def by_key(batch: Batch) -> dict[tuple[str, str], bool]:
    return {(change.aggregate, change.key): change.entry is not None for change in batch.changes}


@pytest.mark.one_server
def test_change_feed_reports_writes_by_raw_sql_copy_and_session(storage: MeshStorage, raw: Raw) -> None:
    start = cursor(storage)
    raw.execute("INSERT INTO mesh_state (key, value) VALUES ('sql', 'x'), ('old name', 'x')")
    raw.execute("UPDATE mesh_state SET key = 'new name' WHERE key = 'old name'")
    with raw.cursor().copy("COPY mesh_routing_table (destination, route) FROM STDIN") as copy:
        copy.write_row(("copied", "{}"))
    # Store a value with the statement that the legacy Go service uses.
    raw.execute(
        "INSERT INTO mesh_runtime_config (key, value, updated_at) VALUES ('go', '1', now())"
        " ON CONFLICT (key) DO UPDATE SET value = EXCLUDED.value, updated_at = now()"
    )
    with storage.begin() as uow:
        uow.session.add(StateEntry(key="session", value=b""))
    assert by_key(since(storage, start)) == {
        ("state", "sql"): True,
        ("state", "old name"): False,
        ("state", "new name"): True,
        ("routing_table", "copied"): True,
        ("runtime_config", "go"): True,
        ("state", "session"): True,
    }


def test_change_feed_reports_routes_removed_by_cascading_node_delete(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        here, there = (uow.nodes.add(Node(name=name, ip_address="10.0.0.1")) for name in "ab")
        route = uow.routes.add(Route(source_node_id=here.id, target_node_id=there.id))
    start = cursor(storage)
    with storage.begin() as uow:
        uow.nodes.delete(here.id)
    assert by_key(since(storage, start)) == {("nodes", here.id): False, ("routes", route.id): False}


def test_change_feed_omits_rolled_back_and_no_op_writes(storage: MeshStorage, raw: Raw) -> None:
    put(storage, "there")
    start = cursor(storage)
    with storage.unit_of_work() as uow:
        uow.state.put("rolled back", b"")
    with storage.begin() as uow:
        with undone(uow):
            uow.state.put("in a savepoint", b"")
        uow.state.put("after it", b"")
    raw.execute("INSERT INTO mesh_state (key, value) VALUES ('there', 'x') ON CONFLICT DO NOTHING")
    raw.execute("UPDATE mesh_state SET value = 'x' WHERE key = 'nowhere'")
    assert keys(since(storage, start)) == [("state", "after it")]


@pytest.mark.timing
def test_change_feed_reports_expired_entry_as_deleted(storage: MeshStorage, raw: Raw) -> None:
    start = cursor(storage)
    with storage.begin() as uow:
        uow.state.put("short", b"", ttl=timedelta(milliseconds=1))
        uow.state.put("long", b"x", ttl=timedelta(hours=1))
    raw.execute("SELECT pg_sleep(0.01)")
    batch = since(storage, start)
    assert values(batch) == {"short": None, "long": b"x"}
    assert values(since(storage, None)) == {"long": b"x"}
    with storage.begin() as uow:
        long = uow.state.get("long")
        uow.state.touch("long", if_version=long.version, ttl=None)
    assert keys(since(storage, batch.cursor)) == []  # Changing only the expiry time is not reported as a change.
    raw.execute("DELETE FROM mesh_state WHERE expires_at <= now()")
    assert values(since(storage, batch.cursor)) == {"short": None}


# Transaction boundaries


def test_open_transaction_does_not_delay_other_changes_in_watch(storage: MeshStorage) -> None:
    watch = storage.watch("state", poll=POLL)
    next(watch)
    with storage.begin() as open_one:
        open_one.state.put("late", b"1")
        for n in range(3):
            put(storage, f"soon {n}")
            assert keys(next(watch)) == [("state", f"soon {n}")]
        open_one.state.put("late too", b"1")
    assert keys(next(watch)) == [("state", "late"), ("state", "late too")]


def test_cursor_taken_inside_transaction_precedes_all_writes_of_that_transaction(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("before", b"")
        with storage.begin() as other:  # This commit makes the snapshot newer than the outer transaction.
            other.state.put("other", b"")
        start = uow.changes.cursor()
        with pytest.raises(InvalidInputError, match="must come before any writes"), uow.savepoint():
            uow.changes.since(start, ["state"])
        uow.state.put("after", b"")
    assert keys(since(storage, start)) == [("state", "before"), ("state", "after")]


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
def test_cursor_and_queries_share_snapshot_in_repeatable_read_or_serializable(
    storage: MeshStorage, isolation: Any
) -> None:
    with storage.begin(read_only=True, isolation=isolation) as uow:
        start = uow.changes.cursor()
        put(storage, "a")
        assert uow.state.count() == 0
        assert uow.changes.since(start, ["state"]).changes == []
    assert keys(since(storage, start)) == [("state", "a")]


def test_cursor_can_be_stored_in_same_transaction_that_reads_changes(storage: MeshStorage) -> None:
    start = cursor(storage)
    with storage.begin() as uow:
        uow.state.put("task", b"1")
    with storage.begin() as uow:
        batch = uow.changes.since(start, ["state"], "task")
        uow.state.put("cursor", batch.cursor.encode())
    with storage.begin() as uow:
        assert uow.changes.since(uow.state.get("cursor").value.decode(), ["state"], "task").changes == []


# Large batches


def test_watch_splits_large_snapshot_into_batches_of_at_most_1000(storage: MeshStorage, raw: Raw) -> None:
    watch = storage.watch("state", "runtime_config", poll=POLL)
    start = next(watch).cursor
    with raw.transaction():
        raw.execute("INSERT INTO mesh_state (key, value) SELECT 'key ' || n, '' FROM generate_series(1, 2500) n")
        raw.execute("DELETE FROM mesh_state WHERE key LIKE '%0'")
        raw.execute("INSERT INTO mesh_runtime_config (key, value) SELECT n, '1' FROM generate_series(1, 500) n")
    for parts, first, there in ((watch, start, 3000), (storage.watch("state", "runtime_config", poll=POLL), "0", 2750)):
        batches = [next(parts)]
        # This update comes after the batch's snapshot.
        raw.execute("UPDATE mesh_state SET value = 'changed' WHERE key = 'key 2499'")
        while batches[-1].more:
            batches.append(next(parts))
        assert len(batches) > 2
        assert {batch.cursor for batch in batches[:-1]} == {first}
        changes = list(itertools.chain.from_iterable(batch.changes for batch in batches))
        assert max(len(batch.changes) for batch in batches) <= 1000
        assert len(changes) == len({(change.aggregate, change.key) for change in changes}) == there
        assert sum(change.entry is None for change in changes) == there - 2750
        assert [change.version for change in changes] == sorted(change.version for change in changes)
        assert keys(next(parts)) == [("state", "key 2499")]
    again = [next(storage.watch("state", "runtime_config", after=after, poll=POLL)) for after in (start, "0")]
    assert [batch.more for batch in again] == [True, True]
    assert len(since(storage, start).changes) == 3000


# Arguments and shutdown


def test_changes_since_accepts_any_iterable_of_table_names(uow: UnitOfWork) -> None:
    assert uow.changes.since(None, iter(("state", "state", "nodes"))).changes == []


@pytest.mark.timing
def test_watch_ends_when_storage_is_closed(open_storage: Open, mesh_storage_url: str) -> None:
    with open_storage(mesh_storage_url) as storage:
        watch = storage.watch("state", poll=60)
        next(watch)
        waiting, began = threading.Timer(0.1, storage.close), time.monotonic()
        waiting.start()
        assert list(watch) == []
        assert time.monotonic() - began < 30, "it does not wait for its next look"
        waiting.join()
        with pytest.raises(ClosedError):
            storage.watch("state")


def test_watch_holds_no_connection_between_batches(open_storage: Open, mesh_storage_url: str) -> None:
    with open_storage(mesh_storage_url, pool_size=1) as storage:
        watches = [storage.watch("state", poll=POLL) for _ in range(3)]
        for watch in watches:
            next(watch)
        with storage.begin() as uow:
            uow.session.execute(
                text("INSERT INTO mesh_state (key, value) SELECT n, '' FROM generate_series(1, 1500) n")
            )
        for watch in watches:
            assert next(watch).more
        # The only connection is free even though the watches have more batches to yield.
        with storage.begin(timeout=30) as uow:
            assert uow.state.count() == 1500
