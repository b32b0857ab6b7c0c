"""Tests of mesh membership and of registering a node by its name."""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    Mesh,
    MeshStorage,
    MissingReferenceError,
    Node,
    NotFoundError,
    Route,
    UnitOfWork,
)
from mesh_storage.models.base import new_id
from tests.mapping.test_listings import paged
from tests.support.processes import eventually


def node(name: str, **values: Any) -> Node:
    return Node(**{"name": name, "ip_address": "::1", **values})


def test_nodes_are_filtered_by_mesh_and_deleted_with_their_mesh(uow: UnitOfWork) -> None:
    a, b = uow.meshes.add_many([Mesh(name="a"), Mesh(name="b")])
    uow.nodes.add_many([node("2", mesh_id=a.id), node("1", mesh_id=a.id), node("3", mesh_id=b.id), node("4")])
    assert [each.name for each in paged(uow.nodes, mesh_id=a.id, order_by="name", limit=1)] == ["1", "2"]
    assert [each.name for each in uow.nodes.stream(mesh_id=b.id)] == ["3"]
    assert [each.name for each, _ in uow.nodes.with_state(mesh_id=b.id)] == ["3"]
    assert [uow.nodes.count(mesh_id=a.id), uow.nodes.count(Node.mesh_id.is_(None))] == [2, 1]
    assert [len(each.nodes) for each in uow.meshes.stream(order_by=Mesh.name, load=[Mesh.nodes])] == [2, 1]
    assert uow.nodes.get_by_name("3").id == uow.nodes.get_by_name("3", b.id).id
    with pytest.raises(NotFoundError):
        uow.nodes.get_by_name("3", mesh_id=a.id)
    with pytest.raises(MissingReferenceError, match=r"Node\.mesh_id"), uow.savepoint():
        uow.nodes.add(node("5", mesh_id=new_id("mesh")))
    with pytest.raises(AlreadyExistsError, match=r"Node\.name '3'"), uow.savepoint():
        uow.nodes.add(node("3", mesh_id=b.id))
    assert uow.nodes.update(node("3", id=uow.nodes.get_by_name("3").id)).mesh_id == b.id
    uow.meshes.delete(a.id)
    assert [each.name for each in uow.nodes.stream(order_by="name")] == ["3", "4"]


def test_nodes_of_different_meshes_can_have_the_same_name(uow: UnitOfWork) -> None:
    meshes = [None, *(each.id for each in uow.meshes.add_many([Mesh(name="a"), Mesh(name="b")]))]
    ids = [each.id for each in uow.nodes.put_many(node("same", mesh_id=mesh) for mesh in meshes)]
    assert [each.id for each in uow.nodes.put_many(node("same", mesh_id=mesh, port=1) for mesh in meshes)] == ids
    assert [each.id for each in paged(uow.nodes, order_by="name", limit=1)] == sorted(ids)
    assert uow.nodes.get_by_name("same", meshes[2]).id == ids[2]
    with pytest.raises(ConflictError, match="more than one Node matches: pass mesh_id"):
        uow.nodes.get_by_name("same")


def test_put_of_renamed_node_renames_its_row(storage: MeshStorage) -> None:
    stored = storage.nodes.add(node("old"))
    stored.name = "new"
    storage.nodes.put(stored)
    assert storage.nodes.get_by_name("new").id == stored.id
    stored.name = "newer"
    storage.nodes.put(stored, by=[Node.id])
    assert storage.nodes.get_by_name("newer").id == stored.id


@pytest.mark.parametrize("has_mesh", [True, False])
def test_registering_unchanged_node_again_keeps_id_and_emits_no_change(storage: MeshStorage, has_mesh: bool) -> None:
    mesh_id = storage.run(lambda uow: uow.meshes.add(Mesh(name="a"))).id if has_mesh else None

    def register(**values: Any) -> Node:
        return storage.run(lambda uow: uow.nodes.put(node("n", mesh_id=mesh_id, **values)))

    first = register(status="STATUS_UP")
    cursor = storage.run(lambda uow: uow.changes.cursor())
    assert vars(register()) | {"_sa_instance_state": None} == vars(first) | {"_sa_instance_state": None}
    assert storage.run(lambda uow: uow.changes.since(cursor, ["nodes"])).changes == []
    moved = register(ip_address="::2", id=new_id("node"))
    assert (moved.id, moved.created, moved.status, moved.ip_address) == (first.id, first.created, "STATUS_UP", "::2")
    assert (moved.row_version, moved.updated) > (first.row_version, first.updated)  # type: ignore[operator]


@pytest.mark.heavy
def test_concurrent_registrations_of_same_node_get_same_id(storage: MeshStorage) -> None:
    together = threading.Barrier(8)

    def register(turn: int) -> list[str]:
        ids = []
        for number in range(30):
            together.wait(30)
            with storage.begin() as uow:
                ids.append(uow.nodes.put(node(str(number), port=1 + turn % 2)).id)
        return ids

    with ThreadPoolExecutor(8) as threads:
        first, *others = threads.map(register, range(8))
    assert others == [first] * 7


def test_put_many_does_not_duplicate_new_row_after_concurrent_insert_conflict(storage: MeshStorage, raw: Any) -> None:
    a, b = storage.run(lambda uow: uow.nodes.add_many([node("a"), node("b")]))
    key, ends = new_id("route"), {"source_node_id": a.id, "target_node_id": b.id}
    with storage.begin() as first, ThreadPoolExecutor(1) as thread:
        first.routes.put(Route(id=key, **ends))
        second = thread.submit(storage.run, lambda uow: uow.routes.put_many([Route(**ends), Route(id=key, **ends)]))
        assert eventually(lambda: bool(raw.execute("SELECT FROM pg_locks WHERE NOT granted").fetchall()))
        first.commit()
        assert len(second.result(30)) == first.routes.count() == 2
