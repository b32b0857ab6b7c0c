"""`update` of a constructed object resets the columns that it omits, and warns of them."""

import asyncio
from collections import Counter

import pytest

from mesh_storage import Mesh, Node, NotFoundError, Route
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models.base import new_id
from tests.support.helpers import logged

COLUMNS = ("name", "description", "platform", "version", "region_id", "public_key", "ip_address", "port", "status")


@pytest.fixture(autouse=True)
def _forget_reports(monkeypatch):
    monkeypatch.setattr("mesh_storage._util.call_sites._reported", Counter())


@pytest.fixture
def node(storage):
    return storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", public_key="key", port=22))


def list_reset(caplog):
    return [record["args"][1].split(", ") for record in logged(caplog, "reset_columns")]


@pytest.mark.parametrize("track_changes", [False, True])
def test_update_of_a_constructed_node_names_the_reset_columns_once(storage, node, caplog, track_changes):
    for _ in range(2):
        with storage.begin(track_changes=track_changes) as uow:
            uow.nodes.update(Node(id=node.id, name="gw-1", ip_address="10.0.0.9", port=22))
    assert list_reset(caplog) == [["description", "platform", "public_key", "region_id", "status", "version"]]
    assert logged(caplog, "reset_columns")[0]["called_at"].startswith(f"{__file__}:")
    assert storage.nodes.get(node.id).public_key == ""


def test_async_update_names_the_line_of_the_caller(mesh_storage_url, node, caplog):
    async def update():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await storage.nodes.update(Node(id=node.id, name="gw-1", ip_address="10.0.0.9"))

    asyncio.run(update())
    (record,) = logged(caplog, "reset_columns")
    assert record["called_at"].startswith(f"{__file__}:")


def test_update_of_a_constructed_mesh_or_route_warns(storage, node, caplog):
    mesh = storage.meshes.add(Mesh(name="office"))
    peer = storage.nodes.add(Node(name="gw-2", ip_address="10.0.0.2"))
    route = storage.routes.add(Route(source_node_id=node.id, target_node_id=peer.id))
    for entity in (Mesh(id=mesh.id, name="lab"), Route(id=route.id, source_node_id=node.id, target_node_id=peer.id)):
        storage.repository(type(entity)).update(entity)
    of_mesh, of_route = list_reset(caplog)
    assert of_mesh == ["allow_join", "description", "public_key", "status"]
    assert "status" in of_route


def test_update_that_resets_nothing_does_not_warn(storage, node, caplog):
    storage.nodes.update(node)
    storage.nodes.update(storage.nodes.get(node.id))
    storage.nodes.update(Node(id=node.id, **{name: getattr(node, name) for name in COLUMNS}))
    with pytest.raises(NotFoundError):
        storage.nodes.update(Node(id=new_id("node"), name="gw-2", ip_address="10.0.0.2"))
    assert not caplog.records


def test_update_of_a_pending_node_does_not_warn(storage, caplog):
    mesh_id = storage.meshes.add(Mesh(name="europe")).id
    with storage.begin() as uow:
        mesh = uow.meshes.get(mesh_id, load=[Mesh.nodes])
        mesh.nodes.append(node := Node(name="ams", ip_address="10.0.0.1"))
        uow.nodes.update(node)
    assert not caplog.records
