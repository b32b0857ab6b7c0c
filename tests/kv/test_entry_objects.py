"""Tests of runtime entries as objects, including the refusal of a commit that would lose an edit of one."""

import copy
import gc
import tracemalloc
import weakref
from collections import Counter
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime

import pytest
from sqlalchemy import func

from mesh_storage import (
    AlreadyExistsError,
    ConfigEntry,
    ConflictError,
    InvalidInputError,
    Mesh,
    Message,
    Node,
    NotFoundError,
    StateEntry,
)
from mesh_storage._util import callers
from tests.support import both_apis
from tests.support.helpers import message, refused, undone

storage = both_apis.storage

ENTRIES = [
    ("state", "value", b"old", b"new"),
    ("runtime_config", "value", 1, None),
    ("routing_table", "route", "a", ["b"]),
    ("node_states", "state", {}, {"load": 1}),
]
each_repository = pytest.mark.parametrize(
    ("name", "attribute", "old", "new"), ENTRIES, ids=[name for name, *_ in ENTRIES]
)

LATER = datetime(2100, 1, 1, tzinfo=UTC)
COUNT, SIZE = 100, 2**18


@pytest.fixture
def events(caplog, monkeypatch):
    monkeypatch.setattr(callers, "_reported", Counter())
    return lambda: [record.event for record in caplog.records if record.event != "slow_unit_of_work"]


@each_repository
def test_list_returns_objects_in_key_order_within_its_limit(storage, name, attribute, old, new):
    repository = getattr(storage, name)
    repository.put_many({"b": new, "a": old, "c": old})
    assert [getattr(entry, attribute) for entry in repository.list()] == [old, new, old]
    assert [getattr(entry, attribute) for entry in repository.list(limit=1, offset=1)] == [new]
    assert repository.list(limit=0) == []
    with pytest.raises(InvalidInputError, match="limit"):
        repository.list(limit=-1)


def test_messages_list_takes_the_filters_of_stream(storage):
    storage.messages.store_many(
        Message(id=str(n), from_node="a", to_node="bc"[n % 2], content=b"", timestamp=n) for n in range(6)
    )
    assert [message.id for message in storage.messages.list(to_node="b", newest_first=True, limit=2)] == ["4", "2"]
    assert [message.id for message in storage.messages.list(Message.id != "4", since=3)] == ["3", "5"]
    assert [message.id for message in storage.messages.list(to_node="b", newest_first=True, offset=1)] == ["2", "0"]


@pytest.mark.parametrize("name", ["state", "routing_table", "node_states", "messages"])
def test_list_does_not_fetch_the_rows_that_it_skips(storage, name):
    repository = getattr(storage, name)
    keys = [*map(str, range(50))]
    value = b"x" * 200_000
    if name == "messages":
        repository.store_many(Message(id=key, from_node="a", to_node="b", content=value) for key in keys)
    else:
        repository.put_many(dict.fromkeys(keys, value if name == "state" else value.decode()))
    repository.list(offset=49)  # The first call imports modules and builds statements.
    tracemalloc.start()
    try:
        assert len(repository.list(offset=49)) == 1
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20 * len(value)


@each_repository
def test_update_writes_the_value_unless_the_row_has_changed(storage, events, name, attribute, old, new):
    repository = getattr(storage, name)
    outdated = repository.put("key", old)
    with storage.begin() as uow:
        entry = getattr(uow, name).get("key")
        setattr(entry, attribute, new)
        getattr(uow, name).update(entry)
        uow.rollback()
        assert getattr(entry, attribute) == old
        setattr(entry, attribute, new)
        getattr(uow, name).update(entry)
    assert repository.update(entry).updated_at == repository.get("key").updated_at > outdated.updated_at
    assert getattr(repository.get("key"), attribute) == new
    if name != "node_states":
        with pytest.raises(ConflictError):
            repository.update(outdated)
    repository.delete("key")
    with pytest.raises(NotFoundError):
        repository.update(entry)
    assert events() == []


def test_update_keeps_the_expiry_and_does_not_revive_an_entry(storage, raw):
    entry = storage.state.put("key", b"", ttl=60)
    extended = storage.state.touch("key", ttl=600, if_version=entry.version)
    assert storage.state.update(entry).expires_at == extended.expires_at
    raw.execute("UPDATE mesh_state SET expires_at = now()")
    with pytest.raises(NotFoundError):
        storage.state.update(entry)


def test_update_of_a_node_state_is_a_heartbeat(storage):
    node = storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    storage.node_states.put(node.id, {})
    (lost,) = storage.node_states.mark_lost(0)
    assert storage.node_states.update(lost).lost_at is storage.node_states.get(node.id).lost_at is None


@each_repository
def test_commit_refuses_only_an_assignment_that_no_write_of_its_key_follows(storage, name, attribute, old, new):
    def assign(target):
        with storage.begin() as uow:
            repository = getattr(uow, name)
            repository.put("key", old)
            setattr(repository.get("key"), attribute, new)
            if target:
                repository.put(target, new)

    for target in (None, "copy"):
        with pytest.raises(InvalidInputError, match=f"{attribute} was assigned, but not stored"):
            assign(target)
        assert getattr(storage, name).count() == 0
    assign("key")
    assert getattr(getattr(storage, name).get("key"), attribute) == new


@pytest.mark.parametrize(
    "send",
    [
        lambda messages, message: messages.send(message, receivers=["b"]),
        lambda messages, message: messages.send_many([message]),
    ],
    ids=["send", "send_many"],
)
def test_only_a_claimed_message_that_keeps_its_id_is_rejected(storage, send):
    original = Message(id="1", from_node="a", to_node="b", content=b"")
    for _ in range(2):
        send(storage.messages, original)
    (delivery,) = storage.messages.claim("b")
    delivery.message.id = "2"
    for _ in range(2):
        send(storage.messages, delivery.message)
    (delivery,) = storage.messages.claim("b")
    with pytest.raises(AlreadyExistsError, match="belongs to a delivery"):
        send(storage.messages, delivery.message)


def test_in_place_edit_is_stored_only_by_a_write(storage):
    def edit(store):
        with storage.begin() as uow:
            entry = uow.runtime_config.get("key")
            entry.value["count"] += 1
            store(uow, entry)
        return storage.runtime_config.value("key")["count"]

    storage.runtime_config.put("key", {"count": 0})
    assert edit(lambda uow, entry: uow.runtime_config.update(entry)) == 1
    assert edit(lambda uow, entry: uow.runtime_config.put("key", entry.value)) == 2
    with refused("ConfigEntry.value", "changed in place"):
        edit(lambda *_: None)
    assert storage.runtime_config.value("key") == {"count": 2}


@pytest.mark.parametrize("criteria", [[], [Message.id == "1"]])
def test_only_a_copy_of_a_stored_message_can_be_assigned_to(storage, criteria):
    def assign(prepare):
        with storage.begin() as uow:
            (message,) = map(prepare, uow.messages.list(*criteria))
            message.content += b"b"

    storage.messages.store(Message(id="1", from_node="a", to_node="b", content=b"a"))
    assign(copy.copy)
    with pytest.raises(InvalidInputError, match="a stored one cannot change"):
        assign(lambda message: message)
    assert storage.messages.get("1").content == b"a"


def test_update_refuses_a_changed_key(storage):
    storage.node_states.put_many({"a": 1, "b": 2})
    entry = storage.node_states.get("a")
    entry.node_id = "b"
    with pytest.raises(InvalidInputError, match="node_id was changed"):
        storage.node_states.update(entry)


def test_update_refuses_an_entry_without_a_value(storage):
    storage.runtime_config.put("key", 1)
    with pytest.raises(InvalidInputError, match="value is neither loaded nor set"):
        storage.runtime_config.update(ConfigEntry(key="key"))
    assert storage.runtime_config.value("key") == 1


WRITES = {
    "put": lambda states: states.put("key", {"count": 1}),
    "put_many": lambda states: states.put_many({"key": {"count": 1}}),
    "delete": lambda states: states.delete("key"),
}


@pytest.mark.parametrize("write", WRITES)
def test_write_of_its_key_accepts_an_earlier_assignment_only(storage, write):
    storage.node_states.put("key", {"count": 0})
    with storage.unit_of_work() as uow:
        entry = uow.node_states.get("key")
        entry.state = {"count": 1}
        WRITES[write](uow.node_states)
        uow.commit()
        entry = uow.node_states.put("key", {"count": 0})
        WRITES[write](uow.node_states)
        entry.state = {"count": 2}
        with pytest.raises(InvalidInputError, match="was assigned, but not stored"):
            uow.commit()


def update_in_failed_savepoint(uow, entry):
    with undone(uow):
        uow.node_states.update(entry)


@pytest.mark.parametrize(
    "write",
    [
        lambda uow, _: uow.node_states.merge("key", {"other": 1}),
        lambda uow, _: uow.node_states.merge_many({"key": {"other": 1}}),
        lambda uow, _: uow.node_states.update(uow.node_states.get("key")),
        update_in_failed_savepoint,
    ],
)
def test_write_that_does_not_store_an_assignment_does_not_hide_it(storage, write):
    storage.node_states.put("key", {"count": 0})
    with storage.unit_of_work() as uow:
        entry = uow.node_states.get("key")
        entry.state = {"count": 1}
        write(uow, entry)
        with pytest.raises(InvalidInputError, match=r"NodeState\.state was assigned"):
            uow.commit()


def test_put_does_not_hide_an_assigned_expiry(storage):
    with storage.unit_of_work() as uow:
        entry = uow.state.put("key", b"", ttl=60)
        entry.expires_at = None
        uow.state.put("key", entry.value, ttl=60)
        with pytest.raises(InvalidInputError, match=r"StateEntry\.expires_at was assigned"):
            uow.commit()


def test_augmented_assignment_is_not_lost(storage):
    with pytest.raises(InvalidInputError, match="was assigned, but not stored"), storage.begin() as uow:
        uow.runtime_config.put("peers", ["a"]).value += ["b"]


@pytest.mark.parametrize("origin", ["send", "store", "claim"])
def test_assignment_to_a_sent_or_claimed_message_is_not_lost(storage, origin):
    storage.messages.send(message(1))
    with pytest.raises(InvalidInputError, match="a stored one cannot change"), storage.begin() as uow:
        edited = uow.messages.claim("b")[0].message if origin == "claim" else getattr(uow.messages, origin)(message(2))
        edited.content = b"other"


def test_update_of_a_node_refuses_to_lose_the_edit_of_its_state(storage):
    stored = storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    storage.node_states.put(stored.id, {"load": 1})
    stored = storage.nodes.get(stored.id, load=[Node.state])
    stored.state.state = {"load": 9}
    with pytest.raises(InvalidInputError, match=r"NodeState\.state was assigned"):
        storage.nodes.update(stored)


def test_change_in_place_of_a_failed_savepoint_is_not_stored(storage):
    storage.node_states.put("key", {"load": 1})
    with storage.begin() as uow:
        entry = uow.node_states.get("key")
        with undone(uow):
            entry.state["load"] -= 500
            uow.node_states.update(entry)
        with pytest.raises(InvalidInputError, match="a rollback could not undo"):
            uow.node_states.update(entry)
    assert storage.node_states.get("key").state == {"load": 1}


def test_edit_that_a_conditional_put_has_rejected_is_not_reported(storage, events):
    storage.state.put("key", b"old")
    with storage.begin() as uow:
        entry = uow.state.get("key")
        entry.value = b"new"
        with pytest.raises(ConflictError):
            uow.state.put("key", entry.value, if_version=entry.version + 1)
    assert events() == []


@pytest.mark.parametrize("read", ["with_state", "load"])
def test_assignment_to_a_state_that_was_read_with_its_node_is_never_lost(storage, read):
    node = storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    storage.node_states.put(node.id, {})
    try:
        with storage.begin() as uow:
            if read == "load":
                entry = uow.nodes.get(node.id, load=[Node.state]).state
            else:
                ((_, entry),) = uow.nodes.with_state()
            entry.state = {"load": 1}
    except InvalidInputError:
        assert read == "with_state"
    else:
        assert storage.node_states.get(node.id).state == {"load": 1}


def test_message_of_an_extended_receipt_counts_as_claimed(storage):
    storage.messages.send(Message(id="1", from_node="a", to_node="b", content=b""))
    (claimed,) = storage.messages.claim("b")
    (extended,) = storage.messages.extend(claimed.receipt, 60, receiver="b")
    with pytest.raises(AlreadyExistsError, match="belongs to a delivery"):
        storage.messages.send(extended.message)


@contextmanager
def retaining_little():
    tracemalloc.start()
    try:
        yield
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < COUNT * SIZE / 3
    finally:
        tracemalloc.stop()


def build_document():
    return {"parts": ["x" * SIZE]}


@pytest.mark.parametrize("expiry", [LATER, None, func.now()], ids=["later", "never", "sql"])
@pytest.mark.parametrize(("name", "value"), [("state", b""), ("runtime_config", 1)])
def test_update_refuses_a_changed_expiry(storage, name, value, expiry):
    entry = getattr(storage, name).put("key", value, ttl=600)
    entry.expires_at = expiry
    with pytest.raises(InvalidInputError, match=r"expires_at.*touch\("):
        getattr(storage, name).update(entry)


def test_update_refuses_a_changed_loss(storage):
    entry = storage.node_states.put("key", {})
    entry.lost_at = LATER
    with pytest.raises(InvalidInputError, match=r"lost_at.*mark_lost\("):
        storage.node_states.update(entry)


def test_update_accepts_an_expiry_that_is_unchanged_stored_or_omitted(storage):
    entry = storage.state.put("key", b"", ttl=600)
    storage.state.touch("key", if_version=entry.version, ttl=700)
    entry.expires_at = entry.expires_at
    storage.state.update(entry)
    entry.expires_at = storage.state.touch("key", if_version=entry.version, ttl=800).expires_at
    storage.state.update(entry)
    storage.state.update(StateEntry(key="key", value=b"new"))
    assert storage.state.get("key").expires_at == entry.expires_at


LARGE_WRITES = {
    "state": lambda state, key: state.put(key, bytes(SIZE)),
    "runtime_config": lambda config, key: config.put_many({key: build_document()}),
    "node_states": lambda states, key: states.merge(key, build_document()),
    "messages": lambda messages, key: messages.store(Message(id=key, from_node="a", to_node="b", content=bytes(SIZE))),
    "consensus_log": lambda log, key: log.append(1, int(key), bytes(SIZE)),
    "meshes": lambda meshes, key: meshes.add(Mesh(name=key, description="x" * SIZE)),
}


@pytest.mark.parametrize("name", LARGE_WRITES)
def test_large_values_are_not_retained(storage, name):
    with storage.begin() as uow, retaining_little():
        for number in range(1, COUNT + 1):
            LARGE_WRITES[name](getattr(uow, name), str(number))
    with storage.begin() as uow, retaining_little():
        if name == "consensus_log":
            assert all(map(uow.consensus_log.get, range(1, COUNT + 1)))
        else:
            assert sum(1 for _ in getattr(uow, name).stream(batch_size=5)) == COUNT


def test_large_related_objects_are_not_retained(storage):
    meshes = storage.meshes.add_many(Mesh(name=str(number), description="x" * SIZE) for number in range(COUNT))
    storage.nodes.add_many(Node(name=mesh.name, ip_address="10.0.0.1", mesh_id=mesh.id) for mesh in meshes)
    with storage.begin() as uow, retaining_little():
        assert sum(1 for _ in uow.nodes.stream(load=[Node.mesh], batch_size=5)) == COUNT


def test_entries_that_grow_are_not_retained(storage):
    keys = [*map(str, range(COUNT))]
    storage.state.put_many(dict.fromkeys(keys, b""))
    with storage.begin() as uow, retaining_little():
        for key in keys:
            entry = uow.state.get(key)
            entry.value = bytes(SIZE)
            uow.state.put(key, entry.value)


@pytest.mark.parametrize("step", ["commit", "savepoint", "rollback"])
def test_long_loop_releases_its_entries_and_still_refuses_to_lose_an_assignment(storage, step):
    storage.node_states.put_many({str(number): {"load": 0} for number in range(1000)})
    with storage.unit_of_work() as uow:
        entries = uow.node_states.list()
        last = weakref.ref(entries.pop())
        for entry in entries[:40]:
            with suppress(KeyError), nullcontext() if step == "commit" else uow.savepoint():
                entry.state = {"load": 1}
                if step == "rollback":
                    raise KeyError
                uow.node_states.update(entry)
            if step == "commit":
                uow.commit()
        for _ in range(2):  # The dropped entries are released when further ones need memory.
            uow.node_states.list()
        assert last() is None
        uow.runtime_config.put("late", 1).value = 2
        with pytest.raises(InvalidInputError, match=r"ConfigEntry\.value was assigned"):
            uow.commit()


def test_update_of_a_constructed_entry_refuses_to_remove_an_expiry(mesh_storage):
    mesh_storage.state.put("token", b"old", ttl=60)
    with refused("StateEntry.expires_at", "touch"):
        mesh_storage.state.update(StateEntry(key="token", value=b"new", expires_at=None))
    assert mesh_storage.state.update(StateEntry(key="token", value=b"new")).expires_at is not None
