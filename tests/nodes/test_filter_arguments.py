"""Every method that selects nodes takes the same filters."""

import inspect

import pytest
from sqlalchemy import event
from sqlalchemy.orm import Session

from mesh_storage import ConflictError, InvalidInputError, Mesh, Node, NodeFilters, NodeRepository, NotFoundError
from mesh_storage._features.nodes.listing import COLUMN_FILTERS
from tests.support import kept_storage
from tests.support.repository_calls import id_of

kept = kept_storage.kept
mesh_storage_url = kept_storage.mesh_storage_url
storage = kept_storage.storage

FILTERS = {
    "mesh_id": id_of("mesh", 1),
    "status": ["connected", "active"],
    "region_id": "north",
    "name_contains": "MATCH",
    "selector": "site=ams",
    "lost": True,
}
SELECTING = [
    name
    for name, method in inspect.getmembers(NodeRepository, inspect.isfunction)
    if not name.startswith("_") and "criteria" in inspect.signature(method).parameters
]


def test_every_filter_is_implemented():
    assert NodeFilters.__annotations__.keys() <= {*FILTERS, *COLUMN_FILTERS}, (
        "name the filter after an attribute of Node, or implement it in _features/nodes/listing.py and add it here"
    )


@pytest.mark.parametrize("method", SELECTING)
def test_method_shows_the_filters_and_rejects_other_arguments(uow, method):
    call = getattr(uow.nodes, method)
    assert inspect.signature(call).parameters.keys() >= NodeFilters.__annotations__.keys()
    with pytest.raises(TypeError, match="unexpected keyword argument 'region'"):
        call(region=None, **({"values": {"port": 1}} if method == "update_many" else {}))


@pytest.fixture(params=["fast path", "session"])
def nodes(request, storage):
    def ignore(_):
        pass

    if request.param == "session":
        event.listen(Session, "do_orm_execute", ignore)
    assert bool(storage.nodes.fallback_reasons) == (request.param == "session")
    yield storage.nodes
    if request.param == "session":
        event.remove(Session, "do_orm_execute", ignore)


def test_each_filter_selects_the_same_nodes_in_every_method(storage, nodes):
    mesh = storage.meshes.add(Mesh(id=FILTERS["mesh_id"], name="office"))
    nodes.add(Node(name="other", ip_address="10.0.0.1"))
    names = ["match-1", "match-2"]
    values = {"mesh_id": mesh.id, "status": "STATUS_ACTIVE", "region_id": "north", "labels": {"site": "ams"}}
    for filters in (*({name: value} for name, value in FILTERS.items()), FILTERS):
        assert not nodes.exists(**filters)
        nodes.add_many(Node(name=name, ip_address="10.0.0.2", **values) for name in names)
        storage.node_states.put_many({name: {} for name in names})
        storage.node_states.mark_lost(0)
        assert nodes.exists(**filters)
        assert nodes.count(**filters) == 2
        assert nodes.first(**filters).name == names[0]
        with_state = [node for node, _ in nodes.with_state(**filters, batch_size=1)]
        for found in (nodes.list(**filters), nodes.page(**filters).items, nodes.stream(**filters), with_state):
            assert [node.name for node in found] == names
        assert nodes.update_many(Node.name != names[0], values={"port": 1}, **filters) == 1
        assert nodes.delete_many(**filters) == 2
        assert [(node.name, node.port) for node in nodes.list()] == [("other", 8443)]


@pytest.mark.parametrize("filters", [{"selector": None}, {"selector": ""}, {"selector": {}}, {"name_contains": ""}])
def test_bulk_write_rejects_filters_that_restrict_nothing(uow, filters):
    with pytest.raises(InvalidInputError, match="would match every node"):
        uow.nodes.delete_many(lost=False, **filters)
    with pytest.raises(InvalidInputError, match="would match every node"):
        uow.nodes.update_many(values={"port": 1}, **filters)


@pytest.mark.parametrize("column", ["mesh_id", "region_id", "status"])
def test_filter_of_none_matches_null_in_every_method(storage, nodes, column):
    mesh = storage.meshes.add(Mesh(name="office"))
    nodes.add_many(Node(name=name, ip_address="10.0.0.1", mesh_id=mesh.id, region_id="north") for name in "abcd")
    filters = {column: None}
    assert not nodes.exists(**filters)
    nodes.update_many(Node.name.in_(["b", "d"]), values=filters)
    assert nodes.count(**filters) == 2
    assert sorted(node.name for node, _ in nodes.with_state(**filters, batch_size=1)) == ["b", "d"]
    for order in ("id", "name", "created", "last_seen", Node.port):
        first = nodes.page(**filters, order_by=order, limit=1)
        paged = [*first, *nodes.page(**filters, order_by=order, after=first.next)]
        assert nodes.first(**filters, order_by=order).id == paged[0].id
        for found in (paged, nodes.list(**filters, order_by=order), nodes.stream(**filters, order_by=order)):
            assert sorted(node.name for node in found) == ["b", "d"]
        with pytest.raises(InvalidInputError, match="another listing"):
            nodes.page(order_by=order, after=first.next)
    assert nodes.update_many(values={"port": 1}, **filters) == 2
    assert nodes.delete_many(**filters) == 2
    assert [(node.name, node.port) for node in nodes.list(order_by="name")] == [("a", 8443), ("c", 8443)]


def test_get_by_name_with_a_mesh_of_none_finds_only_a_node_without_a_mesh(storage, nodes):
    member = nodes.add(Node(name="gw", ip_address="10.0.0.1", mesh_id=storage.meshes.add(Mesh(name="office")).id))
    with pytest.raises(NotFoundError):
        nodes.get_by_name("gw", None)
    for node in (member, nodes.add(Node(name="gw", ip_address="10.0.0.2"))):
        assert nodes.get_by_name(node.name, node.mesh_id).id == node.id
    with pytest.raises(ConflictError):
        nodes.get_by_name("gw")
