"""Sessions can store, update, load and delete library models, including objects returned by a repository."""

import copy
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from sqlalchemy import inspect, select, update
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import joinedload, selectinload

from mesh_storage import (
    ConfigEntry,
    InvalidInputError,
    Mesh,
    MeshStorage,
    Node,
    NodeState,
    Route,
    RoutingEntry,
    StateEntry,
    UnitOfWork,
)
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import attribute_names
from mesh_storage.models.runtime import RUNTIME_MODELS
from tests.models.conftest import Alert, message, node, store_one_of_each


def two_nodes_and_a_route(uow: UnitOfWork) -> tuple[Node, Node, Route]:
    a, b = uow.nodes.add_many([node("a"), node("b")])
    return a, b, uow.routes.add(Route(source_node_id=a.id, target_node_id=b.id, cost=7))


def test_session_add_populates_id_defaults_and_timestamps(storage: MeshStorage) -> None:
    mesh, route = Mesh(name="main"), Route(source=node("a"), target=node("b"))
    storage.run(lambda uow: uow.session.add_all([mesh, route]))
    assert mesh.id.startswith("mesh_")
    assert route.id.startswith("route_")
    assert (route.source_node_id, route.target_node_id) == (route.source.id, route.target.id)
    for each in (mesh, route, route.source, route.target):
        assert each.status == "STATUS_PENDING"
        assert each.created is not None
        assert each.created == each.updated
    with storage.begin(read_only=True) as uow:
        for stored, added in ((uow.routes.get(route.id), route), (uow.nodes.get(route.source.id), route.source)):
            for name in attribute_names(type(added)):
                assert getattr(stored, name) == getattr(added, name)


@pytest.mark.parametrize(
    ("made", "attribute", "value", "time"),
    [
        (Mesh(name="main"), "name", "other", "updated"),
        (node(), "port", 5, "updated"),
        (StateEntry(key="k", value=b"1"), "value", b"2", "updated_at"),
        (NodeState(node_id="n", state={}), "state", {"load": 1}, "updated_at"),
        (RoutingEntry(destination="d", route={}), "route", [1], "updated_at"),
        (ConfigEntry(key="k", value=1), "value", None, "updated_at"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Base) else "",
)
def test_session_update_refreshes_updated_timestamp(
    storage: MeshStorage, made: Base, attribute: str, value: Any, time: str
) -> None:
    made = copy.copy(made)
    storage.run(lambda uow: uow.session.add(made))
    before = getattr(made, time)
    with storage.begin() as uow:
        uow.session.add(made)
        setattr(made, attribute, value)
    assert getattr(made, time) > before
    assert getattr(made, attribute) == value
    with storage.begin(read_only=True) as uow:
        [stored] = uow.session.scalars(select(type(made))).all()
        assert (getattr(stored, attribute), getattr(stored, time)) == (value, getattr(made, time))


def test_session_bulk_update_refreshes_updated_timestamp(storage: MeshStorage) -> None:
    before = storage.run(lambda uow: uow.nodes.add_many([node("a"), node("b"), node("c", port=1)]))
    storage.run(lambda uow: uow.session.execute(update(Node).where(Node.port == 8443).values(port=9000)))
    after = storage.run(lambda uow: [uow.nodes.get(each.id) for each in before])
    assert [each.port for each in after] == [9000, 9000, 1]
    assert [now.updated > then.updated for now, then in zip(after, before, strict=True)] == [True, True, False]


def test_session_attaches_repository_objects_without_inserting_them_again(
    storage: MeshStorage, statements: list[str]
) -> None:
    with storage.begin() as uow:
        returned = store_one_of_each(uow)
        assert all(inspect(each).detached == isinstance(each, RUNTIME_MODELS) for each in returned)
        statements.clear()
        uow.session.add_all(returned)
        uow.session.flush()
        assert all(inspect(each).persistent for each in returned)
        assert statements == []
        returned[0].port = 5
    with storage.begin(read_only=True) as uow:
        assert uow.nodes.get(returned[0].id).port == 5
        assert uow.nodes.count() == 4


class Undo(Exception):  # noqa: N818 - not an error
    """Raised to leave a block without committing."""


@pytest.mark.parametrize("taken", ["", "touched", "in the session", "changed in the session"])
@pytest.mark.parametrize("in_savepoint", [False, True])
def test_rolled_back_objects_become_transient_again(storage: MeshStorage, taken: str, in_savepoint: bool) -> None:
    made, kept = [node("a"), node("b"), message()], storage.run(lambda uow: uow.nodes.add(node("kept")))

    def store(uow: UnitOfWork) -> None:
        uow.nodes.update(kept)
        uow.nodes.add(made[0])
        with uow.savepoint():
            uow.nodes.add_many([made[1]])
        uow.messages.store(made[2])
        for each in made if taken else []:
            assert inspect(each).has_identity
            if taken != "touched":
                uow.session.add(each)
        if taken.startswith("changed"):
            made[0].port = 5
        raise Undo

    with storage.unit_of_work() as uow:
        with suppress(Undo), uow.savepoint() if in_savepoint else nullcontext():
            store(uow)
        if in_savepoint:
            uow.commit()
    assert inspect(kept).detached
    assert all(inspect(each).transient for each in made)
    storage.run(lambda uow: uow.session.add_all(made))
    assert storage.run(lambda uow: (uow.nodes.count(), uow.messages.count())) == (3, 1)


def test_repository_add_accepts_node_that_is_pending_in_session(uow: UnitOfWork, statements: list[str]) -> None:
    waiting = node()
    uow.session.add(waiting)
    assert uow.nodes.add(waiting) is waiting
    assert inspect(waiting).persistent
    uow.session.flush()
    assert statements == ["INSERT INTO nodes"]
    assert uow.nodes.count() == 1


def test_repository_update_leaves_nothing_for_session_to_flush(uow: UnitOfWork, statements: list[str]) -> None:
    changed = uow.nodes.add(node())
    changed.port = 5
    uow.nodes.update(changed)
    statements.clear()
    uow.session.flush()
    assert statements == []
    assert uow.nodes.get(changed.id).port == 5


def test_repository_objects_can_be_assigned_to_relationships(uow: UnitOfWork) -> None:
    a, b = uow.nodes.add(node("a")), uow.nodes.add(node("b"))
    alert = Alert(node=a)
    route = Route(source=a, target=b)
    uow.session.add_all([alert, route])
    uow.session.flush()
    assert (alert.text, alert.node_id) == ("down", a.id)
    assert (route.source_node_id, route.target_node_id) == (a.id, b.id)
    assert uow.nodes.count() == 2
    assert uow.routes.get(route.id).source_node_id == a.id


def test_session_queries_can_join_on_model_relationships(uow: UnitOfWork) -> None:
    a, b, route = two_nodes_and_a_route(uow)
    uow.node_states.put(b.id, {"load": 1})
    scalars = uow.session.scalars
    assert scalars(select(Node).join(Node.routes_out).where(Route.cost == 7)).all() == [uow.session.get(Node, a.id)]
    assert scalars(select(Node.id).join(Node.routes_in)).all() == [b.id]
    assert scalars(select(Route.id).join(Route.source).where(Node.name == "a")).all() == [route.id]
    assert scalars(select(Route.id).join(Route.target).where(Node.name == "a")).all() == []
    assert scalars(select(Node.id).join(Node.state).where(NodeState.state["load"].as_integer() == 1)).all() == [b.id]


def test_relationships_raise_instead_of_lazy_loading(uow: UnitOfWork, statements: list[str]) -> None:
    a, b, route = two_nodes_and_a_route(uow)
    uow.session.expunge(b)
    for access in (lambda: a.routes_out, lambda: a.routes_in, lambda: a.state, lambda: route.target):
        with pytest.raises(InvalidRequestError, match="raise_on_sql"):
            access()
    assert route.source is a  # The source node is already in the session, so no query is needed.
    assert statements == []


@pytest.mark.parametrize("load", [selectinload, joinedload])
def test_relationships_support_selectinload_and_joinedload(storage: MeshStorage, load: Any) -> None:
    with storage.begin() as uow:
        a, b, route = two_nodes_and_a_route(uow)
        uow.node_states.put(a.id, {"load": 1})
    with storage.begin(read_only=True) as uow:
        query = (
            select(Node)
            .order_by(Node.name)
            .options(load(Node.routes_out).options(load(Route.target)), load(Node.routes_in), load(Node.state))
        )
        found = uow.session.scalars(query).unique().all()
    assert [each.id for each in found] == [a.id, b.id]
    assert [each.id for each in found[0].routes_out] == [route.id]
    assert found[0].routes_out[0].target is found[1]
    assert found[0].routes_out[0] is found[1].routes_in[0]
    assert found[0].state is not None
    assert found[0].state.state == {"load": 1}
    assert found[1].state is None


@pytest.mark.parametrize("loaded", [False, True])
def test_deleting_node_leaves_unloaded_routes_to_the_database(
    uow: UnitOfWork, statements: list[str], loaded: bool
) -> None:
    a, _, route = two_nodes_and_a_route(uow)
    options = [selectinload(Node.routes_out), selectinload(Node.routes_in)] if loaded else []
    found = uow.session.scalars(select(Node).where(Node.id == a.id).options(*options)).one()
    statements.clear()
    uow.session.delete(found)
    uow.session.flush()
    assert statements == ["DELETE FROM routes"] * loaded + ["DELETE FROM nodes"]
    assert uow.routes.find(route.id) is None


def test_session_identity_map_holds_one_object_per_row(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        stored = uow.nodes.add(node())
        uow.session.add(stored)
        assert uow.session.scalars(select(Node)).all() == [stored]
        assert uow.session.get(Node, stored.id) is stored
    with storage.begin(read_only=True) as uow:
        first, second = (uow.session.scalars(select(Node)).one() for _ in range(2))
        assert first is second
        assert first is not stored
        assert uow.nodes.get(stored.id) is first
        with pytest.raises(InvalidRequestError, match="already present"):
            uow.session.add(stored)


@pytest.mark.parametrize("new", [False, True])
def test_session_merge_stores_values_of_new_or_detached_object(storage: MeshStorage, new: bool) -> None:
    stored = storage.run(lambda uow: uow.state.put("k", b"1"))
    given = StateEntry(key="k", value=b"2") if new else stored
    given.value = b"2"
    assert storage.run(lambda uow: uow.session.merge(given)) is not given
    assert storage.run(lambda uow: uow.state.get("k").value) == b"2"


def test_session_can_refresh_and_expire_repository_objects(uow: UnitOfWork) -> None:
    found = uow.nodes.get(uow.nodes.add(node()).id)
    uow.session.add(found)
    uow.session.execute(update(Node).values(port=6).execution_options(synchronize_session=False))
    assert found.port == 8443
    uow.session.refresh(found)
    assert found.port == 6
    uow.session.expire(found)
    assert "port" not in vars(found)
    uow.session.refresh(found, ["port"])
    assert found.port == 6


def test_session_constraint_error_names_model_attribute(storage: MeshStorage) -> None:
    with pytest.raises(InvalidInputError) as bad_port, storage.begin() as uow:
        uow.session.add_all([node("good"), node("bad", port=0)])
    assert bad_port.value.field == "Node.port"
    assert str(bad_port.value).startswith("Node.port must be")
    with pytest.raises(InvalidInputError) as no_name, storage.begin() as uow:
        uow.session.add(Mesh(description="nameless"))
    assert no_name.value.field == "Mesh.name"


def test_route_that_is_removed_from_its_node_is_deleted(uow: UnitOfWork) -> None:
    a, *_ = two_nodes_and_a_route(uow)
    uow.nodes.get(a.id, load=Node.routes_out).routes_out.clear()
    assert uow.routes.count() == 0


def test_session_delete_of_a_mesh_deletes_its_loaded_nodes(uow):
    mesh_id = uow.meshes.add(Mesh(name="office")).id
    uow.nodes.add(Node(mesh_id=mesh_id, name="hub", ip_address="10.0.0.1"))
    mesh = uow.session.get(Mesh, mesh_id, options=[selectinload(Mesh.nodes)])
    assert len(mesh.nodes) == 1
    uow.session.delete(mesh)
    assert uow.nodes.count() == 0
