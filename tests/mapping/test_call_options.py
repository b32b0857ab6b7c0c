"""Offsets, sort orders by name, deletes by object, NULL values and route directions, on every kind of call."""

from __future__ import annotations

import pytest
import sqlalchemy as sa

from mesh_storage import Mesh, NotFoundError, Route
from tests.mapping.models import Person, Run, Team
from tests.support.helpers import ids, listed, message, node, refused


@pytest.fixture(params=["direct", "unit of work"])
def caller(request, storage):
    return storage if request.param == "direct" else request.getfixturevalue("uow")


def test_list_skips_offset_rows(caller):
    caller.nodes.add_many(map(node, "cab"))
    caller.repository(Team).add_many(Team(name=name) for name in "cab")
    for repository in (caller.nodes, caller.repository(Team)):
        for offset, limit, names in [(0, 2, "ab"), (1, 1, "b"), (2, 5, "c"), (1, None, "bc"), (2**40, None, "")]:
            assert [found.name for found in repository.list(order_by="name", offset=offset, limit=limit)] == [*names]
        for wrong in (-1, "1", True, 2**63):
            with refused("offset"):
                repository.list(offset=wrong)


def test_order_by_accepts_attribute_names(caller):
    people = caller.repository(Person)
    b, a, c = ids(people.add_many([Person(email="b", age=2), Person(email="a", age=2), Person(email="c", age=1)]))
    assert ids(people.list(order_by="address")) == ids(people.stream(order_by="email")) == [a, b, c]
    assert ids(listed(people.page, order_by=(Person.age.desc(), "email"), limit=1)) == [a, b, c]
    assert people.first(order_by=["age", "email"]).id == c
    high, low = ids(caller.nodes.add_many([node("a", port=2), node("b", port=1)]))
    assert ids(listed(caller.nodes.page, order_by="port", limit=1)) == [low, high]
    assert ids(caller.nodes.list(order_by="node_id")) == sorted([low, high])
    first, second = message(1, to="z"), message(2, to="y")
    caller.messages.store_many([first, second])
    assert ids(caller.messages.page(order_by="to_node").items) == [second.id, first.id]
    for wrong in ("", "name desc", "nodes", "metadata", "join_key_hash", "withheld_join_key_hash"):
        with refused("order_by", "one of .*name"):
            caller.meshes.page(order_by=wrong)


@pytest.mark.parametrize("cascade", [False, True])
def test_delete_accepts_object(caller, cascade):
    pairs = [
        (caller.nodes, node()),
        (caller.meshes, Mesh(name="m")),
        (caller.repository(Run), Run(command="a", number=1)),
    ]
    for repository, entity in pairs:
        repository.delete(repository.add(entity), cascade=cascade)
        with pytest.raises(NotFoundError):
            repository.delete(entity, cascade=cascade)
    with refused("key", "no id"):
        caller.nodes.delete(node(), cascade=cascade)
    with refused("Node.id"):
        caller.nodes.delete(Mesh(name="m"), cascade=cascade)


def test_update_many_stores_null_and_later_writes_keep_it(caller):
    a, b = ids(caller.nodes.add_many(map(node, "ab")))
    key = caller.routes.add(Route(source_node_id=a, target_node_id=b, latency_ms=5)).id
    caller.routes.update_many(sa.true(), values={"latency_ms": None, Route.status: None})
    for write in (caller.routes.update, caller.routes.put):
        route = write(caller.routes.get(key))
        route.cost += 1
        write(route)
        assert caller.routes.exists(Route.latency_ms.is_(None), Route.status.is_(None), Route.cost == route.cost)
    with refused("Mesh.public_key"):
        caller.meshes.update_many(sa.true(), values={"public_key": None})


def test_for_node_selects_routes_by_direction(caller):
    a, b, c = ids(caller.nodes.add_many(map(node, "abc")))
    ends = [(b, c, True), (a, b, False), (b, a, False), (a, c, True), (c, a, True)]
    routes = [Route(source_node_id=source, target_node_id=target, bidirectional=both) for source, target, both in ends]
    _, out, into, *two_way = ids(caller.routes.add_many(routes))
    for direction, one_way in {"out": [out], "in": [into], "both": [out, into]}.items():
        assert ids(caller.routes.for_node(a, direction=direction)) == sorted(one_way + two_way)
    with refused("direction"):
        caller.routes.for_node(a, direction="up")
