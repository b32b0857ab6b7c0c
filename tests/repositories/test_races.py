"""When two units of work race, one succeeds, the other gets the right error, and no partial write remains."""

from collections.abc import Iterable
from contextlib import nullcontext
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

import pytest
from sqlalchemy import text

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    NotFoundError,
    SerializationError,
    UnitOfWork,
)
from mesh_storage.testing import MeshFactory, NodeFactory
from tests.support import sync_api
from tests.support.helpers import LAST, message
from tests.support.races import ROUNDS, against, race
from tests.support.repository_calls import Work

# Shared fixtures
mesh_storage = sync_api.mesh_storage


def call(method: str, *arguments: Any) -> Work:
    """Return a function that calls a repository method, such as "state.put"."""
    return lambda uow: attrgetter(method)(uow)(*arguments)


def store(content: bytes, *numbers: int | str) -> Work:
    """Return a function that stores one message, or several messages in one call."""
    messages = [message(number, content=content, timestamp=1) for number in numbers]
    return call("messages.store_many", messages) if len(messages) > 1 else call("messages.store", *messages)


def append(entry: str, *indexes: int, term: int = 1) -> Work:
    """Return a function that appends one log entry, or several entries in one call."""
    entries = [(term, index, entry) for index in indexes]
    return call("consensus_log.append_many", entries) if len(entries) > 1 else call("consensus_log.append", *entries[0])


def everything(uow: UnitOfWork) -> dict[str, Any]:
    """Return the stored data by repository, omitting empty repositories."""
    kinds = {
        "meshes": [mesh.name for mesh in uow.meshes.stream()],
        "nodes": [node.name for node in uow.nodes.stream()],
        "messages": {each.id: each.content for each in uow.messages.stream()},
        "state": {entry.key: entry.value for entry in uow.state.stream()},
        "node_states": {each.node_id: each.state for each in uow.node_states.stream()},
        "routing_table": uow.routing_table.all(),
        "log": {entry.index: entry.entry for entry in uow.consensus_log.range(1, LAST)},
    }
    return {kind: rows for kind, rows in kinds.items() if rows}


class Race(NamedTuple):
    """A race scenario: the first write, a second write that waits for it, and the expected final data."""

    first: Work
    second: Work
    left: dict[str, Any]
    error: type[MeshStorageError] | None = None
    """The error that the second write raises, if it fails."""
    before: Work = lambda _: None
    commit: bool = True
    """Whether the first write is committed."""


put_entry, merge = partial(call, "state.put"), partial(call, "node_states.merge")
swap, delete = partial(call, "routing_table.replace_all"), partial(call, "consensus_log.delete_range")
in_a_table = partial(Race, swap({"a": 1, "b": 1, "c": 1}), before=call("routing_table.put_many", {"a": 0, "b": 0}))


def in_a_log(first: Work, second: Work, entries: str, start: int = 1, **more: Any) -> Race:
    """Return a race on a log with the entries "ooo" that leaves `entries` in the log, beginning at `start`."""
    left = {"log": dict(enumerate(entries, start))} if entries else {}
    return Race(first, second, left, before=append("o", 1, 2, 3), **more)


RACES = {
    "two puts": Race(put_entry("k", b"1"), put_entry("k", b"2"), {"state": {"k": b"2"}}),
    "a put after a rollback": Race(put_entry("k", b"1"), put_entry("k", b"2"), {"state": {"k": b"2"}}, commit=False),
    "two deletes": Race(*[call("state.delete", "k")] * 2, {}, NotFoundError, before=put_entry("k", b"")),
    "two patches": Race(
        merge("n", {"a": 1, "c": 1}), merge("n", {"b": 2, "c": 2}), {"node_states": {"n": {"a": 1, "b": 2, "c": 2}}}
    ),
    "the same message": Race(*[store(b"1", 1)] * 2, {"messages": {"m-1": b"1"}}),
    "the same messages": Race(*[store(b"1", 1, 2)] * 2, {"messages": {"m-1": b"1", "m-2": b"1"}}),
    "a message that is deleted": Race(
        call("messages.delete", "m-1"), store(b"2", 1), {"messages": {"m-1": b"2"}}, before=store(b"1", 1)
    ),
    "two swaps": in_a_table(swap({"b": 2, "d": 2}), {"routing_table": {"b": 2, "d": 2}}),
    "a swap after a rollback": in_a_table(swap({"b": 2, "d": 2}), {"routing_table": {"b": 2, "d": 2}}, commit=False),
    "a put after a swap": in_a_table(
        call("routing_table.put_many", {"d": 2}), {"routing_table": {"a": 1, "b": 1, "c": 1, "d": 2}}
    ),
    "the same entry": Race(*[append("x", 1)] * 2, {"log": {1: "x"}}),
    "the same entries": Race(*[append("x", 1, 2)] * 2, {"log": {1: "x", 2: "x"}}),
    "append what another took a part of": in_a_log(append("o", 3, 4), append("o", 4, 5), "ooooo"),
    "append after a rollback": in_a_log(append("x", 4), append("y", 4, term=2), "oooy", commit=False),
    "append many behind the end that is deleted": in_a_log(
        delete(3, LAST), append("x", 4, 5), "oo", error=ConflictError
    ),
    "append one behind the end that is deleted": in_a_log(delete(2, 3), append("x", 4), "o", error=ConflictError),
    "append behind a log that is deleted": in_a_log(delete(1, 3), append("x", 4), "x", start=4),
    "append behind a log whose prefix is deleted": in_a_log(delete(1, 2), append("x", 4), "ox", start=3),
    "append in place of the end that is deleted": in_a_log(delete(2, 3), append("x", 2, 3), "oxx"),
    "delete an end behind which is appended": in_a_log(append("x", 4), delete(3, 3), "ooox", error=InvalidInputError),
    "delete a prefix while the end grows": in_a_log(append("x", 4), delete(1, 3), "x", start=4),
    "delete all while the end grows": in_a_log(append("x", 4), delete(1, LAST), ""),
    "delete a prefix while the end is deleted": in_a_log(delete(2, 3), delete(1, 2), ""),
}


@pytest.mark.parametrize("case", RACES.values(), ids=list(RACES))
def test_blocked_write_sees_outcome_of_transaction_it_waited_for(storage: MeshStorage, case: Race) -> None:
    storage.run(case.before)
    with pytest.raises(case.error) if case.error else nullcontext():
        against(storage, case.first, case.second, commit=case.commit)
    assert storage.run(everything) == case.left


SAME_KEY: dict[str, tuple[Work, Work, type[MeshStorageError]]] = {
    "mesh name": (
        lambda uow: uow.meshes.add(MeshFactory.build(name="x")),
        lambda uow: uow.meshes.add(MeshFactory.build(name="x")),
        AlreadyExistsError,
    ),
    "node name": (
        lambda uow: uow.nodes.add(NodeFactory.build(name="x")),
        lambda uow: uow.nodes.add_many([NodeFactory.build(), NodeFactory.build(name="x")]),
        AlreadyExistsError,
    ),
    "message id": (store(b"1", "m"), store(b"2", "m"), AlreadyExistsError),
    "message id among many": (store(b"1", "m", "a"), store(b"2", "b", "m", "z"), AlreadyExistsError),
    "first log index": (append("first", 1), append("second", 1), ConflictError),
    "beginning of the log": (append("first", 1), append("second", 5), ConflictError),
    "beginning of the log, many": (append("first", 5, 6), append("second", 1, 2, 3), ConflictError),
}
same_key = pytest.mark.parametrize("case", SAME_KEY)


@same_key
def test_conflicting_insert_waits_then_fails_when_first_transaction_commits(storage: MeshStorage, case: str) -> None:
    first, second, error = SAME_KEY[case]
    with storage.unit_of_work() as uow:
        first(uow)
        expected = everything(uow)
    with pytest.raises(error) as caught:
        against(storage, first, second)
    assert not caught.value.retryable
    assert storage.run(everything) == expected


@same_key
def test_conflicting_insert_waits_then_succeeds_when_first_transaction_rolls_back(
    storage: MeshStorage, case: str
) -> None:
    first, second, error = SAME_KEY[case]
    against(storage, first, second, commit=False)
    with storage.unit_of_work() as uow, pytest.raises(error):
        first(uow)


@same_key
def test_exactly_one_of_two_concurrent_conflicting_inserts_succeeds(storage: MeshStorage, case: str) -> None:
    first, second, error = SAME_KEY[case]
    for number in range(ROUNDS):
        outcomes = race(storage, *((first, second) if number % 2 else (second, first)))
        assert [type(outcome) for outcome in outcomes if isinstance(outcome, MeshStorageError)] == [error]
        with storage.begin() as uow:
            for table in ("mesh", "nodes", "mesh_messages", "mesh_consensus_log"):
                uow.session.execute(text(f"DELETE FROM {table}"))


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
def test_concurrent_put_under_snapshot_isolation_raises_serialization_error(
    storage: MeshStorage, isolation: str
) -> None:
    storage.run(lambda uow: uow.state.put("k", b"0"))
    with pytest.raises(SerializationError) as error:
        against(storage, put_entry("k", b"1"), put_entry("k", b"2"), isolation=isolation)
    assert (error.value.retryable, error.value.sqlstate) == (True, "40001")
    assert storage.run(lambda uow: uow.state.get("k").value) == b"1"


def test_bulk_writes_in_opposite_key_order_do_not_deadlock(storage: MeshStorage) -> None:
    names = [f"n{number}" for number in range(200)]

    def put(mark: str, names: Iterable[str]) -> Work:
        return lambda uow: len(uow.node_states.put_many(dict.fromkeys(names, mark)))

    for round_ in map(str, range(ROUNDS)):
        ids = [round_ + name for name in names]
        outcomes = race(storage, put("a", names), put("b", names[::-1]), store(b"x", *ids), store(b"x", *ids[::-1]))
        assert outcomes[:2] == [200, 200]
        assert sorted(outcomes[2:]) == [0, 200]
        with storage.unit_of_work() as uow:
            assert len({state.state for state in uow.node_states.stream()}) == 1


def test_concurrent_replace_all_calls_never_mix_routing_tables(storage: MeshStorage) -> None:
    tables = [{f"{name}{number}": name for number in range(50)} | {"both": name} for name in "abc"]
    for _ in range(ROUNDS):
        outcomes = race(storage, *map(swap, tables), lambda uow: uow.routing_table.all())
        assert outcomes[:3] == [None] * 3
        assert outcomes[3] in ({}, *tables)
        with storage.unit_of_work() as uow:
            assert uow.routing_table.all() in tables
