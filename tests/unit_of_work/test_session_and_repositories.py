"""Tests that the session and the repositories of a unit of work see each other's changes."""

from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import inspect, select

from mesh_storage import (
    AlreadyExistsError,
    ConfigEntry,
    InvalidInputError,
    MeshStorage,
    Node,
    NodeState,
    Route,
    RoutingEntry,
    StateEntry,
)
from tests.support import both_apis, reusable_database
from tests.support.both_apis import unwrapped, without_pooler
from tests.support.helpers import node, undone

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage


@pytest.fixture
def key(storage: MeshStorage) -> str:
    """Store a node and its state, and return the node's id."""
    with storage.begin() as uow:
        stored = uow.nodes.add(node())
        uow.node_states.put(stored.id, {"load": 1, "status": "up"})
        return str(stored.id)


def test_repository_sees_pending_session_inserts_updates_and_deletes(storage: MeshStorage, key: str) -> None:
    with storage.begin() as uow:
        found = uow.session.get(Node, key)
        assert found is not None
        found.port = 9000
        assert uow.nodes.get(key).port == 9000
        uow.session.add(other := node("b"))
        assert [each.name for each in uow.nodes.stream()] == ["a", "b"]
        uow.routes.add(Route(source_node_id=key, target_node_id=other.id))
        uow.session.delete(found)
        assert uow.nodes.find(key) is None


def test_node_state_merge_keeps_pending_session_changes(storage: MeshStorage, key: str) -> None:
    with storage.begin() as uow:
        row = uow.session.get(NodeState, key)
        assert row is not None
        row.state = {**row.state, "load": 2}
        uow.node_states.merge(key, {"status": "draining"})
        assert row.state == {"load": 2, "status": "draining"}
        row.state["load"] = 3
    assert storage.run(lambda uow: uow.node_states.get(key).state) == {"load": 3, "status": "draining"}


def test_session_object_is_refreshed_after_repository_updates_its_row(storage: MeshStorage, key: str) -> None:
    with storage.begin() as uow:
        held = uow.session.scalars(select(Node)).one()
        copy = uow.nodes.get(key)
        copy.port = 9000
        uow.nodes.update(copy)
        assert (held.port, held.row_version) == (9000, copy.row_version)
        held.description = "both"
    read = storage.run(lambda uow: uow.nodes.get(key))
    assert (read.port, read.description) == (9000, "both")


def test_repository_delete_marks_the_session_object_as_deleted(storage: MeshStorage, key: str) -> None:
    with storage.begin() as uow:
        held = uow.session.get(Node, key)
        uow.nodes.delete(key)
        assert inspect(held).deleted
        assert uow.session.get(Node, key) is None


@pytest.mark.parametrize("write", ["merge", "delete"])
def test_savepoint_rollback_restores_session_object_after_repository_write(
    storage: MeshStorage, key: str, write: str
) -> None:
    given: tuple[Any, ...] = (key, {"load": 2}) if write == "merge" else (key,)
    with storage.begin() as uow:
        held = uow.session.get(NodeState, key)
        assert held is not None
        with undone(uow):
            getattr(uow.node_states, write)(*given)
        assert held.state == {"load": 1, "status": "up"}
        held.state["load"] = 2
    assert storage.run(lambda uow: uow.node_states.get(key).state) == {"load": 2, "status": "up"}


@pytest.mark.heavy
@without_pooler
def test_repository_write_refreshes_65536_session_objects_despite_parameter_limit(storage: MeshStorage) -> None:
    entries = {str(number): b"1" for number in range(2**16)}
    with storage.begin() as uow:
        uow.state.put_many(entries)
    with storage.begin() as uow:
        held = uow.session.scalars(select(StateEntry)).all()
        uow.state.put_many(dict.fromkeys(entries, b"2"))
        assert {each.value for each in held} == {b"2"}


def test_session_stores_in_place_json_mutation(storage: MeshStorage) -> None:
    storage.run(lambda uow: uow.runtime_config.put("k", {"peers": [{"port": 1}]}))
    with storage.begin() as uow:
        entry = uow.session.get(ConfigEntry, "k")
        assert entry is not None
        entry.value["peers"][0]["port"] = True  # True equals 1 in Python, but not in JSON.
        assert uow.runtime_config.value("k") == {"peers": [{"port": True}]}
        entry.value["peers"].append({"port": 2})
        uow.session.flush()
        entry.value["peers"].append({"port": 3})
    assert storage.run(lambda uow: uow.runtime_config.value("k")) == {
        "peers": [{"port": True}, {"port": 2}, {"port": 3}]
    }


def test_session_does_not_write_unmodified_json_objects(storage: MeshStorage, key: str) -> None:
    stored = storage.run(lambda uow: uow.runtime_config.put("k", {"a": [1, 2.5, None]}))
    with storage.begin() as uow:
        assert uow.session.get(ConfigEntry, "k") is not None
        assert uow.session.get(NodeState, key) is not None
        uow.nodes.page()
    assert storage.run(lambda uow: uow.runtime_config.get("k").version) == stored.version


def test_repository_call_raises_error_from_autoflush_of_pending_objects(storage: MeshStorage, key: str) -> None:
    with pytest.raises(AlreadyExistsError), storage.begin() as uow:
        uow.session.add(node())
        uow.nodes.get(key)


def test_no_autoflush_hides_pending_session_changes_from_repositories(storage: MeshStorage, key: str) -> None:
    with storage.begin() as uow:
        found = uow.session.get(Node, key)
        assert found is not None
        with unwrapped(uow.session).no_autoflush:
            found.port = 9000
            assert uow.nodes.count(Node.port == 9000) == 0
        assert uow.nodes.count(Node.port == 9000) == 1


def test_read_only_repository_reads_do_not_flush_modified_objects(storage: MeshStorage, key: str) -> None:
    with storage.unit_of_work(read_only=True) as uow:
        found = uow.session.get(Node, key)
        assert found is not None
        found.port = 9000
        assert uow.nodes.count(Node.port == 9000) == 0
        with pytest.raises(InvalidInputError, match="read-only"):
            uow.session.flush()


@pytest.mark.parametrize("first_use", range(5))
@pytest.mark.parametrize("raising", [(), ("outer",), ("inner",), ("outer", "inner")], ids=str)
def test_session_can_be_first_used_at_any_savepoint_depth(
    storage: MeshStorage, first_use: int, raising: tuple[str, ...]
) -> None:
    entries: dict[int, StateEntry] = {}

    def write(place: int) -> None:
        uow.runtime_config.put(str(place), place)
        if place >= first_use:
            entries[place] = StateEntry(key=str(place), value=b"")
            uow.session.add(entries[place])
            uow.session.flush()

    with storage.begin() as uow:
        write(0)
        with suppress(ZeroDivisionError), uow.savepoint():
            write(1)
            with suppress(ZeroDivisionError), uow.savepoint():
                write(2)
                if "inner" in raising:
                    raise ZeroDivisionError
            write(3)
            if "outer" in raising:
                raise ZeroDivisionError
        write(4)
    kept = [0, 4] if "outer" in raising else [0, 1, 3, 4] if raising else [0, 1, 2, 3, 4]
    of_session = [place for place in kept if place >= first_use]
    with storage.begin(read_only=True) as uow:
        assert list(uow.runtime_config.all().values()) == kept
        assert [int(entry.key) for entry in uow.state.stream()] == of_session
    assert [place for place, entry in entries.items() if not inspect(entry).transient] == of_session


@pytest.mark.parametrize("number", [3, pytest.param(2500, marks=pytest.mark.heavy)])
def test_json_mutation_is_stored_after_object_reference_is_dropped(storage: MeshStorage, number: int) -> None:
    with storage.begin() as uow:
        uow.node_states.put_many({str(each): {} for each in range(number)})
    with storage.begin() as uow:
        for each in range(number):
            uow.session.get_one(NodeState, str(each)).state["seen"] = each
    with storage.begin(read_only=True) as uow:
        assert {each.node_id: each.state for each in uow.node_states.stream()} == {
            str(each): {"seen": each} for each in range(number)
        }


def test_replace_all_removes_deleted_routing_entries_from_session(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.routing_table.put("removed", 1)
        held = uow.session.get(RoutingEntry, "removed")
        uow.routing_table.replace_all({"kept": 2})
        assert (held is None, uow.session.get(RoutingEntry, "removed")) == (False, None)
