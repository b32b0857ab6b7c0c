"""Streams and sizes of repositories; what each repository promises is tested in tests/repositories."""

from __future__ import annotations

import inspect

from mesh_storage import Mesh, MeshStorage, UnitOfWork
from mesh_storage.sync import repositories
from tests.support import both_apis, reusable_database
from tests.support.helpers import message, refused

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
open_storage = both_apis.open_storage
storage = both_apis.storage
unchanged = both_apis.unchanged
uow = both_apis.uow


def test_pages_and_batches_have_their_sizes_where_none_is_given() -> None:
    defaults = {"page": ("limit", 100), "stale": ("limit", 1000)}
    defaults |= dict.fromkeys(("stream", "with_state"), ("batch_size", 1000))
    for name in repositories.__all__:
        for method, (parameter, default) in defaults.items():
            if function := getattr(getattr(repositories, name), method, None):
                assert inspect.signature(function).parameters[parameter].default == default, (name, method)


def test_a_patch_of_what_is_not_there_makes_it(uow: UnitOfWork) -> None:
    assert uow.node_states.merge("n", {"new": 1}).state == uow.node_states.get("n").state == {"new": 1}


def test_a_stream_gives_everything_and_may_be_left_early(storage: MeshStorage) -> None:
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


def test_one_object_is_not_added_twice(uow: UnitOfWork) -> None:
    mesh = Mesh(name="one")
    with refused("entities"):
        uow.meshes.add_many([mesh, Mesh(name="two"), mesh])
    assert uow.meshes.count() == 0
