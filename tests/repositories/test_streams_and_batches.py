"""Tests of repository streams, default page sizes and batch edge cases."""

import inspect

from mesh_storage import Mesh, MeshStorage, UnitOfWork
from mesh_storage.sync import repositories
from tests.support import both_apis
from tests.support.helpers import message, refused

# Shared fixtures
storage = both_apis.storage
unchanged = both_apis.unchanged
uow = both_apis.uow


def test_page_and_stream_methods_have_expected_default_sizes() -> None:
    defaults = {"page": ("limit", 100), "stale": ("limit", 1000)}
    defaults |= dict.fromkeys(("stream", "with_state"), ("batch_size", 1000))
    for name in repositories.__all__:
        for method, (parameter, default) in defaults.items():
            if function := getattr(getattr(repositories, name), method, None):
                assert inspect.signature(function).parameters[parameter].default == default, (name, method)


def test_merge_creates_missing_node_state(uow: UnitOfWork) -> None:
    assert uow.node_states.merge("n", {"new": 1}).state == uow.node_states.get("n").state == {"new": 1}


def test_stream_yields_all_rows_and_can_be_closed_early(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.messages.store_many(message(number, timestamp=number) for number in range(100, 125))
        for batch_size in (1, 5, 24, 25, 26):
            assert [each.timestamp for each in uow.messages.stream(batch_size=batch_size)] == list(range(100, 125))
        for found in uow.messages.stream(batch_size=2):
            if found.timestamp == 104:
                break
        left = uow.messages.stream(batch_size=2)
        assert next(left).timestamp == 100
        uow.messages.delete("m-124")
        left.close()
    assert storage.health().pool_in_use == 0
    with storage.unit_of_work() as uow:
        assert uow.messages.count() == 24


def test_add_many_rejects_same_object_twice(uow: UnitOfWork) -> None:
    mesh = Mesh(name="one")
    with refused("entities"):
        uow.meshes.add_many([mesh, Mesh(name="two"), mesh])
    assert uow.meshes.count() == 0
