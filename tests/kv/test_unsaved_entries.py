"""A unit of work refuses to lose an assignment to a runtime entry, and does not retain the other entries."""

from __future__ import annotations

import gc
import tracemalloc
import weakref
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime

import pytest
from sqlalchemy import func

from mesh_storage import InvalidInputError, Mesh, Message, Node, StateEntry
from tests.support import both_apis
from tests.support.helpers import refused

storage = both_apis.storage

LATER = datetime(2100, 1, 1, tzinfo=UTC)
COUNT, SIZE = 100, 2**18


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
        assert last() is None
        uow.runtime_config.put("late", 1).value = 2
        with pytest.raises(InvalidInputError, match=r"ConfigEntry\.value was assigned"):
            uow.commit()


def test_update_of_a_constructed_entry_refuses_to_remove_an_expiry(mesh_storage):
    mesh_storage.state.put("token", b"old", ttl=60)
    with refused("StateEntry.expires_at", "touch"):
        mesh_storage.state.update(StateEntry(key="token", value=b"new", expires_at=None))
    assert mesh_storage.state.update(StateEntry(key="token", value=b"new")).expires_at is not None
