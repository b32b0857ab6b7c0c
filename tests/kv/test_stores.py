"""Tests of the key-value stores: shared state, node states, routing table and runtime config."""

import itertools
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import ConflictError, MeshStorage, NotFoundError, UnitOfWork
from tests.support import sync_api
from tests.support.helpers import refused

# Shared fixtures
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow

every_kind = pytest.mark.parametrize(
    ("kind", "key", "value"),
    [
        ("state", "key", "value"),
        ("node_states", "node_id", "state"),
        ("routing_table", "destination", "route"),
        ("runtime_config", "key", "value"),
    ],
)


def two_values(kind: str) -> tuple[Any, Any]:
    return (b"1", b"2") if kind == "state" else ({"a": 1, "b": 1}, {"a": 2})


@every_kind
def test_put_replaces_existing_value_and_keeps_creation_time(
    storage: MeshStorage, kind: str, key: str, value: str
) -> None:
    one, other = two_values(kind)
    with storage.begin() as uow:
        first = getattr(uow, kind).put("k", one)
        assert (getattr(first, key), getattr(first, value)) == ("k", one)
    with storage.begin() as uow:
        second = getattr(uow, kind).put("k", other)
        found = getattr(uow, kind).get("k")
    assert getattr(found, value) == getattr(second, value) == other
    assert found.created_at == second.created_at == first.created_at
    assert found.updated_at == second.updated_at > first.updated_at


@every_kind
def test_put_many_writes_nothing_when_one_entry_is_invalid(uow: UnitOfWork, kind: str, key: str, value: str) -> None:
    repository, (one, other) = getattr(uow, kind), two_values(kind)
    model = type(repository.put("a", one)).__name__
    wrong: list[tuple[Any, str]] = [
        ({"a": other, "": other}, f"{model}.{key}"),
        ({"a": other, None: other}, f"{model}.{key}"),
        ({"a": other, "b": {1}}, f"{model}.{value}"),
        ([("a", other)], "entries"),
    ]
    calls = [repository.put_many, *([repository.replace_all] if kind == "routing_table" else [])]
    for call, (given, field) in itertools.product(calls, wrong):
        with refused(field):
            call(given)
    assert repository.put_many({}) == []
    assert [getattr(entry, value) for entry in repository.stream()] == [one]


def test_page_respects_prefix_when_given_cursor_from_another_prefix(uow: UnitOfWork) -> None:
    uow.state.put_many(dict.fromkeys(("%", "a", "ab", "\U0001f600", "\U0001f600x"), b""))
    cursor = uow.state.page("a", limit=1).next
    assert cursor is not None
    assert [entry.key for entry in uow.state.page("\U0001f600", after=cursor).items] == ["\U0001f600", "\U0001f600x"]
    assert uow.state.page("%", after=cursor).items == []


def age(uow: UnitOfWork, **seconds: int) -> None:
    """Set the last update of each named node state to the given number of seconds ago."""
    for node_id, value in seconds.items():
        uow.session.execute(
            text("UPDATE mesh_node_state SET updated_at = now() - make_interval(secs => :s) WHERE node_id = :n"),
            {"s": value, "n": node_id},
        )


def test_merge_replaces_given_top_level_keys_and_keeps_other_keys(uow: UnitOfWork) -> None:
    uow.node_states.put("n", {"status": "active", "load": {"cpu": 1, "ram": 2}, "gone": 1})
    merged = uow.node_states.merge("n", {"load": {"cpu": 3}, "gone": None, "new": [1.0]})
    assert merged.state == {"status": "active", "load": {"cpu": 3}, "gone": None, "new": [1.0]}
    assert vars(uow.node_states.get("n")) == vars(merged)


def test_merge_with_empty_patch_keeps_state_and_counts_as_heartbeat(uow: UnitOfWork) -> None:
    uow.node_states.put("n", {"a": 1})
    age(uow, n=60)
    assert uow.node_states.merge("n", {}).state == {"a": 1}
    assert uow.node_states.stale(timedelta(seconds=30)) == []


@pytest.mark.parametrize("state", [None, 1, "text", [], [{"a": 1}]])
def test_merge_raises_conflict_when_stored_state_is_not_json_object(uow: UnitOfWork, state: Any) -> None:
    uow.node_states.put("n", state)
    with pytest.raises(ConflictError) as error:
        uow.node_states.merge("n", {"a": 1})
    assert not error.value.retryable
    assert uow.node_states.get("n").state == state


@pytest.mark.parametrize(
    ("seconds", "limit", "expected"),
    [(100, 1000, "bdc"), (100, 2, "bd"), (1, 1000, "bdca"), (0, 1000, "bdca"), (-1, 1000, "bdcae"), (86_400, 1, "")],
)
def test_stale_returns_outdated_node_states_oldest_first(
    uow: UnitOfWork, seconds: int, limit: int, expected: str
) -> None:
    uow.node_states.put_many({node_id: {} for node_id in "abcde"})
    age(uow, a=10, b=300, c=200, d=300)
    found = uow.node_states.stale(timedelta(seconds=seconds), limit=limit)
    assert "".join(state.node_id for state in found) == expected


@pytest.mark.parametrize("after", [{}, {"a": 2, "z": 3}, {"a'b\\": None, "%": "{}", "\U0001f600": 10**30}])
def test_replace_all_replaces_entire_routing_table(uow: UnitOfWork, after: dict[str, Any]) -> None:
    uow.routing_table.put_many({"a": 1, "b": [2]})
    uow.routing_table.replace_all(after)
    assert uow.routing_table.all() == after


def test_replace_all_writes_only_changed_routes(uow: UnitOfWork) -> None:
    before = {entry.destination: entry.version for entry in uow.routing_table.put_many({"same": 1, "other": 1})}
    uow.routing_table.replace_all({"same": 1, "other": 2})
    assert uow.routing_table.get("same").version == before["same"]
    assert uow.routing_table.get("other").version != before["other"]


@pytest.mark.parametrize(("old", "new"), [(1, 1.0), (1.0, 1), ([0], [False]), (True, 1), ({"a": 1}, {"a": 1.0})])
def test_replace_all_distinguishes_equal_values_of_different_types(uow: UnitOfWork, old: Any, new: Any) -> None:
    uow.routing_table.put("d", old)
    uow.routing_table.replace_all({"d": new})
    assert repr(uow.routing_table.all()["d"]) == repr(new)


def test_stored_value_is_unaffected_by_later_mutation_of_input(uow: UnitOfWork) -> None:
    value = {"list": [1]}
    entry = uow.runtime_config.put("k", value)
    value["list"].append(2)
    assert entry.value == uow.runtime_config.value("k") == {"list": [1]}


@pytest.mark.parametrize("value", [None, False, 0, "", [], {}])
def test_config_value_returns_default_only_for_missing_key(uow: UnitOfWork, value: Any) -> None:
    with pytest.raises(NotFoundError) as error:
        uow.runtime_config.value("k")
    assert (error.value.entity, error.value.key) == ("ConfigEntry", "k")
    assert uow.runtime_config.value("k", value) == uow.runtime_config.value("k", default=value) == value
    uow.runtime_config.put("k", value)
    assert uow.runtime_config.value("k", default="default") == value
