"""Behavior shared by all keyed repositories: get, find, delete, count, pagination and streaming."""

import json
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from mesh_storage import MeshStorage, NotFoundError, UnitOfWork, testing
from tests.support import sync_api
from tests.support.helpers import columns_of, pages
from tests.support.keyed_repositories import KINDS, every_kind, key_of, keys_of

# Shared fixtures
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow


def create(uow: UnitOfWork, kind: str, number: int) -> list[Any]:
    """Store `number` objects and return them in creation order."""
    return list(KINDS[kind][0].create_batch(number, uow=uow))


@every_kind
def test_get_and_find_return_complete_objects_usable_after_transaction_ends(storage: MeshStorage, kind: str) -> None:
    stored = storage.run(lambda uow: create(uow, kind, 2)[0])
    key = key_of(kind, stored)
    with storage.unit_of_work(read_only=True) as uow:
        got, found = getattr(uow, kind).get(key), getattr(uow, kind).find(key)
    assert columns_of(got) == columns_of(found) == columns_of(stored)
    name = f", name={got.name!r}" if kind == "nodes" else ""
    assert repr(got) == f"{type(got).__name__}({KINDS[kind][1]}={key!r}{name})"
    times = {value for name, value in vars(got).items() if name.startswith(("created", "updated"))}
    assert [time.utcoffset() for time in times] == [timedelta(0)]


@pytest.mark.heavy
def test_fresh_process_can_read_every_model_without_writing_first(storage: MeshStorage, mesh_storage_url: str) -> None:
    stored = storage.run(lambda uow: {kind: (KINDS[kind][1], key_of(kind, create(uow, kind, 1)[0])) for kind in KINDS})
    program = (
        "import json, sys; from mesh_storage import MeshStorage\n"
        "with MeshStorage.open(sys.argv[1]) as storage, storage.unit_of_work() as uow:\n"
        "    for kind, (name, key) in json.loads(sys.argv[2]).items():\n"
        "        assert getattr(getattr(uow, kind).get(key), name) == key"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, mesh_storage_url, json.dumps(stored)], stderr=subprocess.PIPE, check=False
    )
    assert done.returncode == 0, done.stderr.decode()


@every_kind
def test_get_and_delete_raise_not_found_for_unknown_key(uow: UnitOfWork, kind: str) -> None:
    repository, unknown = getattr(uow, kind), "nobody"
    create(uow, kind, 1)
    assert repository.find(unknown) is None
    for call in (repository.get, repository.delete):
        with pytest.raises(NotFoundError) as error:
            call(unknown)
        assert (error.value.entity, error.value.key) == (KINDS[kind][0]._meta.model.__name__, unknown)
        assert not error.value.retryable
    assert repository.count() == 1


@every_kind
def test_page_and_stream_return_every_row_once_in_key_order(uow: UnitOfWork, kind: str) -> None:
    repository = getattr(uow, kind)
    assert (repository.page().items, repository.page().next, [*repository.stream()]) == ([], None, [])
    stored = sorted(keys_of(kind, create(uow, kind, 7)))
    for limit in (1, 2, 3, 6, 7, 8, 10_000):
        expected = [stored[start : start + limit] for start in range(0, 7, limit)]
        assert [keys_of(kind, items) for items in pages(repository.page, limit=limit)] == expected
        assert keys_of(kind, repository.stream(batch_size=limit)) == stored


@every_kind
def test_page_cursor_continues_correctly_after_deletes_and_inserts(uow: UnitOfWork, kind: str) -> None:
    repository = getattr(uow, kind)
    before, deleted, behind = sorted(keys_of(kind, create(uow, kind, 3)))
    page = repository.page(limit=2)
    repository.delete(deleted)
    new = key_of(kind, create(uow, kind, 1)[0])
    assert keys_of(kind, page.items) == [before, deleted]
    assert keys_of(kind, repository.page(after=page.next).items) == sorted(
        key for key in (behind, new) if key > deleted
    )


MANY: dict[str, Callable[[UnitOfWork, int], object]] = {
    "nodes": lambda uow, number: uow.nodes.add_many(testing.NodeFactory.build_batch(number)),
    "messages": lambda uow, number: uow.messages.store_many(testing.MessageFactory.build_batch(number)),
    "consensus_log": lambda uow, number: uow.consensus_log.append_many((n, n, {}) for n in range(1, number + 1)),
}


@pytest.mark.parametrize("kind", MANY)
def test_bulk_writes_store_10000_rows_in_one_call(uow: UnitOfWork, kind: str) -> None:
    MANY[kind](uow, 10_000)
    assert getattr(uow, kind).count() == 10_000
