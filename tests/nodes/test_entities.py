"""Behavior shared by meshes, nodes and routes: defaults, updates and lookup by name."""

from decimal import Decimal
from typing import Any

import pytest

from mesh_storage import (
    AlreadyExistsError,
    Mesh,
    MeshStorage,
    MissingReferenceError,
    Node,
    NotFoundError,
    Route,
    UnitOfWork,
)
from mesh_storage.models.base import new_id
from mesh_storage.testing import NodeFactory, RouteFactory
from tests.support import reusable_database, sync_api
from tests.support.keyed_repositories import FACTORIES

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow

A, B = new_id("node"), new_id("node")
MODELS: dict[str, Any] = {"meshes": Mesh, "nodes": Node, "routes": Route}
NEEDED: dict[str, dict[str, str]] = {
    "meshes": {"name": "main"},
    "nodes": {"name": "main", "ip_address": "::1"},
    "routes": {"source_node_id": A, "target_node_id": B},
}
DEFAULTS: dict[str, dict[str, Any]] = {
    "meshes": {"description": "", "allow_join": False, "public_key": ""},
    "nodes": {"description": "", "platform": "linux-amd64", "version": "1.0.0", "public_key": "", "port": 8443},
    "routes": {"bidirectional": False, "latency_ms": 0, "bandwidth_mbps": 0, "cost": 100},
}
GIVEN: dict[str, dict[str, Any]] = {
    "meshes": {
        "id": new_id("mesh"),
        "name": "main",
        "description": "the main one",
        "allow_join": True,
        "status": "STATUS_CONNECTED",
        "public_key": "ssh-ed25519 AAAA",
    },
    "nodes": {
        "id": new_id("node"),
        "name": "n",
        "description": "d",
        "platform": "darwin-arm64",
        "version": "2.0.0",
        "region_id": new_id("region"),
        "public_key": "key",
        "ip_address": "fe80::1",
        "port": 65535,
        "status": "STATUS_CONNECTED",
    },
    "routes": {
        "id": new_id("route"),
        "source_node_id": A,
        "target_node_id": B,
        "bidirectional": True,
        "latency_ms": Decimal("12.3450"),
        "bandwidth_mbps": Decimal(10**30),
        "cost": 2**31 - 1,
        "status": "STATUS_CONNECTED",
    },
}
every_kind = pytest.mark.parametrize("kind", MODELS)
with_a_name = pytest.mark.parametrize("kind", ["meshes", "nodes"])


def add_ends(uow: UnitOfWork, kind: str) -> None:
    """Add the source and target nodes if the test is for routes."""
    if kind == "routes":
        uow.nodes.add_many([NodeFactory.build(id=A), NodeFactory.build(id=B)])


@every_kind
def test_add_returns_same_object_with_id_defaults_and_timestamps(uow: UnitOfWork, kind: str) -> None:
    add_ends(uow, kind)
    made = MODELS[kind](**NEEDED[kind])
    assert getattr(uow, kind).add(made) is made
    assert made.id.startswith(f"{type(made).__name__.lower()}_")
    assert {name: getattr(made, name) for name in DEFAULTS[kind]} == DEFAULTS[kind]
    assert made.status == "STATUS_PENDING"
    assert made.created is not None
    assert made.created == made.updated


@every_kind
def test_add_stores_all_given_fields_and_update_stores_changes(storage: MeshStorage, kind: str) -> None:
    given, changes = GIVEN[kind], {**DEFAULTS[kind], "status": "STATUS_LOST"}
    with storage.begin() as uow:
        add_ends(uow, kind)
        added = getattr(uow, kind).add(MODELS[kind](**given))
    with storage.begin() as uow:
        changed = getattr(uow, kind).get(given["id"])
        assert {name: getattr(changed, name) for name in given} == given
        for name, value in changes.items():
            setattr(changed, name, value)
        assert getattr(uow, kind).update(changed) is changed
    found = storage.run(lambda uow: getattr(uow, kind).get(given["id"]))
    assert {name: getattr(found, name) for name in given} == given | changes
    assert found.created == added.created
    assert found.updated == changed.updated > added.updated


@pytest.mark.parametrize(
    ("kind", "taken", "constraint"),
    [
        ("meshes", "id", "mesh_pkey"),
        ("meshes", "name", "mesh_mesh_name_key"),
        ("nodes", "id", "nodes_pkey"),
        ("nodes", "name", "nodes_node_name_key"),
        ("routes", "id", "routes_pkey"),
    ],
)
def test_add_many_stores_nothing_when_id_or_name_already_exists(
    uow: UnitOfWork, kind: str, taken: str, constraint: str
) -> None:
    repository, factory = getattr(uow, kind), FACTORIES[kind]
    there = factory.create(uow=uow)
    new = [factory.build(), factory.build(**{taken: getattr(there, taken)})]
    for call in (lambda: repository.add(new[1]), lambda: repository.add_many(new)):
        with pytest.raises(AlreadyExistsError) as error, uow.savepoint():
            call()
        assert (error.value.sqlstate, error.value.constraint) == ("23505", constraint)
        assert not error.value.retryable
    assert [each.created for each in new] == [None, None]
    assert [each.id for each in repository.stream()] == [there.id]


@with_a_name
def test_update_rejects_name_that_is_already_in_use(uow: UnitOfWork, kind: str) -> None:
    first, second = FACTORIES[kind].create_batch(2, uow=uow)
    second.name = first.name
    with pytest.raises(AlreadyExistsError, match="name"), uow.savepoint():
        getattr(uow, kind).update(second)


@every_kind
def test_update_of_deleted_row_raises_not_found(uow: UnitOfWork, kind: str) -> None:
    there = FACTORIES[kind].create(uow=uow)
    getattr(uow, kind).delete(there.id)
    with pytest.raises(NotFoundError) as error:
        getattr(uow, kind).update(there)
    assert (error.value.entity, error.value.key) == (type(there).__name__, there.id)
    assert getattr(uow, kind).count() == 0


@with_a_name
def test_get_by_name_matches_exact_name_only(uow: UnitOfWork, kind: str) -> None:
    there = FACTORIES[kind].create(uow=uow, name="Main%_")
    find = getattr(uow, kind).get_by_name
    assert find("Main%_").id == there.id
    for other in ("main%_", "Main", "MainXX", "Main%_ "):
        with pytest.raises(NotFoundError) as unknown:
            find(other)
        assert (unknown.value.entity, unknown.value.key) == (type(there).__name__, other)


@pytest.mark.parametrize("end", ["source_node_id", "target_node_id"])
def test_route_to_or_from_unknown_node_raises_missing_reference(uow: UnitOfWork, end: str) -> None:
    add_ends(uow, "routes")
    there = uow.routes.add(RouteFactory.build(source_node_id=A, target_node_id=B))
    new = RouteFactory.build(**{"source_node_id": A, "target_node_id": B, end: new_id("node")})
    with pytest.raises(MissingReferenceError) as error, uow.savepoint():
        uow.routes.add_many([RouteFactory.build(source_node_id=B, target_node_id=A), new])
    assert (error.value.sqlstate, error.value.constraint) == ("23503", f"routes_{end}_fkey")
    with pytest.raises(MissingReferenceError), uow.savepoint():
        setattr(there, end, new_id("node"))
        uow.routes.update(there)
    assert [route.id for route in uow.routes.stream()] == [there.id]
