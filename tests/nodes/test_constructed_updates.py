"""`update` of a constructed object keeps the columns that it omits."""

import pytest

from mesh_storage import Mesh, Node, NotFoundError, Route
from mesh_storage.models.base import new_id
from tests.support import both_apis

storage = both_apis.storage


@pytest.fixture
def node(storage):
    return storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", public_key="key", port=22))


def test_update_of_a_constructed_node_keeps_omitted_columns(storage, node):
    updated = storage.nodes.update(Node(id=node.id, name="gw-1", ip_address="10.0.0.9"))
    for found in (updated, storage.nodes.get(node.id)):
        assert (found.ip_address, found.public_key, found.port) == ("10.0.0.9", "key", 22)


def test_update_of_a_constructed_mesh_or_route_keeps_omitted_columns(storage, node):
    mesh = storage.meshes.add(Mesh(name="office", description="kept"))
    peer = storage.nodes.add(Node(name="gw-2", ip_address="10.0.0.2"))
    route = storage.routes.add(Route(source_node_id=node.id, target_node_id=peer.id, latency_ms=3))
    storage.meshes.update(Mesh(id=mesh.id, name="lab"))
    storage.routes.update(Route(id=route.id, cost=7))
    mesh = storage.meshes.get(mesh.id)
    route = storage.routes.get(route.id)
    assert (mesh.name, mesh.description) == ("lab", "kept")
    assert (route.cost, route.latency_ms) == (7, 3)


def test_update_of_a_constructed_node_needs_its_row(storage):
    with pytest.raises(NotFoundError):
        storage.nodes.update(Node(id=new_id("node"), name="gw-2", ip_address="10.0.0.2"))


def test_update_inserts_a_pending_node(storage):
    mesh_id = storage.meshes.add(Mesh(name="europe")).id
    with storage.begin() as uow:
        mesh = uow.meshes.get(mesh_id, load=[Mesh.nodes])
        mesh.nodes.append(node := Node(name="ams", ip_address="10.0.0.1"))
        uow.nodes.update(node)
    assert storage.nodes.get(node.id).mesh_id == mesh_id
