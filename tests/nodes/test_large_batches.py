"""A large batch of uniform nodes or routes is added column by column, with the same results as a small batch."""

from __future__ import annotations

import pytest

from mesh_storage import Route
from mesh_storage.models.base import new_id, new_ids
from tests.support import sync_api
from tests.support.helpers import columns_of, node, refused, undone

# Shared fixtures
unchanged = sync_api.unchanged
uow = sync_api.uow


def test_large_add_many_returns_same_objects_as_single_add(uow):
    single = uow.nodes.add(node("single", port=1))
    added = uow.nodes.add_many([node(str(n), port=1) for n in range(1500)])
    varying = {"id": None, "name": None, "row_version": None}
    assert columns_of(added[-1]) | varying == columns_of(single) | varying
    assert [columns_of(each) for each in uow.nodes.list()] == [columns_of(each) for each in (single, *added)]
    added[0].port = 2
    assert uow.nodes.get(uow.nodes.update(added[0]).id).port == 2


def test_rollback_resets_objects_of_large_add_many_to_unsaved_state(uow):
    nodes = [node(str(n)) for n in range(100)]
    with undone(uow):
        first_id = uow.nodes.add_many(nodes)[0].id
    assert (nodes[0].id, nodes[0].created, nodes[0].row_version) == (first_id, None, None)
    uow.session.add(nodes[0])
    assert uow.nodes.count() == 1


def test_large_add_many_error_names_invalid_object_and_field(uow):
    with refused("Node.port", "'700'"):
        uow.nodes.add_many([node(str(n), port=int(n != 700)) for n in range(1000)])
    a, b = uow.nodes.add_many([node("a"), node("b")])
    with refused("Route.target_node_id"):
        uow.routes.add_many([Route(source_node_id=a.id, target_node_id=b.id if n else a.id) for n in range(100)])
    assert uow.routes.count() == 0


@pytest.mark.parametrize("count", [1, 1024, 1025, 5000])
def test_new_ids_are_distinct_and_sort_after_earlier_ids(count):
    ids = [new_id("node"), *new_ids("node", count)]
    assert (sorted(set(ids)), len(ids), set(map(len, ids))) == (ids, count + 1, {31})
