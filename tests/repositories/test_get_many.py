"""`get_many` behaves the same on all runtime repositories, in a unit of work and as a direct call."""

import pytest

from mesh_storage import MeshStorage
from tests.support import both_apis
from tests.support.helpers import message, refused

# Shared fixtures
storage = both_apis.storage


@pytest.mark.parametrize("name", ["messages", "node_states", "routing_table", "runtime_config"])
def test_get_many_returns_existing_entries_in_the_order_given(storage: MeshStorage, name: str) -> None:
    if name == "messages":
        storage.messages.store_many(map(message, range(3)))
    else:
        getattr(storage, name).put_many({"m-0": None, "m-1": 1, "m-2": {"a": [2]}})
    with storage.begin(read_only=True) as uow:
        for repository in (getattr(uow, name), getattr(storage, name)):
            found = repository.get_many(iter(["m-2", "missing", "m-0", "m-2"]))
            assert list(found) == ["m-2", "m-0"]
            assert all(vars(entry) == vars(repository.get(key)) for key, entry in found.items())
            assert repository.get_many([]) == {}
            with refused("keys"):
                repository.get_many("m-0")
