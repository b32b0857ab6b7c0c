"""Tests of the common calls of a model repository, and of their options."""

import pytest
import sqlalchemy as sa

from mesh_storage import AlreadyExistsError, ConflictError, Mesh, Node, NotFoundError, Route, StorageTimeoutError
from tests.mapping.models import Person, Run, Team
from tests.mapping.test_listings import fill
from tests.support.helpers import executed, ids, listed, message, node, refused


def test_list_and_first_use_same_order_as_page(uow):
    fill(uow)
    people = uow.repository(Person)
    for order in (None, Person.age.desc(), (Person.nick.nulls_first(), ~Person.labels.contains({"n": 1}))):
        expected = [each.id for each in listed(people.page, Person.role == "admin", order_by=order, limit=5)]
        assert [each.id for each in people.list(Person.role == "admin", order_by=order)] == expected
        assert [each.id for each in people.list(Person.role == "admin", order_by=order, limit=3)] == expected[:3]
        assert people.first(Person.role == "admin", order_by=order).id == expected[0]
    assert (people.first(Person.age == 77), people.list(limit=0)) == (None, [])
    assert people.first(Person.team_name == "b", order_by=sa.func.random(), load=[Person.team]).team.name == "b"
    assert (people.exists(), people.exists(Person.age == 9), people.exists(Person.age == 77)) == (True, True, False)
    with refused("limit"):
        people.list(limit=-1)


def test_node_list_and_first_accept_node_filters(uow):
    uow.nodes.add_many([node("a"), node("b", status="STATUS_UP"), node("c", status="STATUS_UP")])
    uow.node_states.put("c", {})
    assert [each.name for each in uow.nodes.list(status="STATUS_UP", order_by="last_seen", for_update=True)] == [
        "c",
        "b",
    ]
    assert uow.nodes.first(Node.port == 8443, name_contains="B").name == "b"


def test_get_many_returns_existing_rows_in_one_statement(uow):
    first, second, *_ = fill(uow)
    runs = uow.repository(Run)
    runs.add_many([Run(command="c", number=1), Run(command="d", number=2)])
    with executed() as statements:
        people = uow.repository(Person).get_many([second.id, *range(-70_000, 0), first.id, second.id])
        found = runs.get_many([("d", 2), *(("c", n) for n in range(40_000))])
    assert [(key, each.email) for key, each in people.items()] == [(second.id, second.email), (first.id, first.email)]
    assert [(key, each.number) for key, each in found.items()] == [(("d", 2), 2), (("c", 1), 1)]
    assert (len(statements), runs.get_many([])) == (2, {})
    with refused("key"):
        runs.get_many(["c"])
    with refused("Person.id"):
        uow.repository(Person).get_many(["1"])


def test_update_many_applies_expressions_version_increments_and_onupdate(uow):
    people = uow.repository(Person)
    stale, _, untouched = people.add_many(Person(email=str(n), age=n) for n in range(3))
    uow.session.expunge(stale)
    held = uow.session.get(Person, stale.id)
    for step in (10, 100):
        assert (
            people.update_many(Person.email < "2", values={Person.age: Person.age + step, "labels": {"k": step}}) == 2
        )
    assert [(each.age, each.labels, each.version, each.changed is None) for each in people.list()] == [
        (110, {"k": 100}, 3, False),
        (111, {"k": 100}, 3, False),
        (2, {}, 1, True),
    ]
    assert (held.age, people.update_many(Person.age < 0, values={"nick": None})) == (110, 0)
    stale.nick = untouched.nick = "n"
    people.update(untouched)
    with pytest.raises(ConflictError):
        people.update(stale)
    added = uow.nodes.add(node())
    version = added.row_version
    assert uow.nodes.update_many(Node.name == "a", values={Node.port: 1}) == 1
    assert added.row_version > version
    with pytest.raises(AlreadyExistsError):
        people.update_many(sa.true(), values={"badge": "same"})


@pytest.mark.parametrize(
    ("criteria", "values", "field"),
    [
        ((), {"age": 1}, "criteria"),
        *(([sa.true()], each, "values") for each in ({}, {"id": 1}, {"version": 1}, {"nope": 1}, {Team.floor: 1})),
        ([sa.true()], {"age": "1"}, "Person.age"),
        ([Team.floor == 1], {"age": 1}, "criteria"),
    ],
)
def test_update_many_rejects_invalid_arguments(uow, criteria, values, field):
    with refused(field):
        uow.repository(Person).update_many(*criteria, values=values)


LOCKING_CALLS = {
    "get": lambda teams, how: teams.get("a", for_update=how),
    "find": lambda teams, how: teams.find(Team.name == "a", for_update=how),
    "first": lambda teams, how: teams.first(for_update=how),
    "list": lambda teams, how: teams.list(limit=1, for_update=how)[0],
}


@pytest.mark.parametrize("call", LOCKING_CALLS)
def test_for_update_locks_rows_and_skip_locked_omits_locked_rows(storage, call):
    storage.run(lambda uow: uow.repository(Team).add_many([Team(name="a"), Team(name="b")]))
    with storage.begin() as holder:
        assert LOCKING_CALLS[call](holder.repository(Team), True).name == "a"
        with storage.begin() as other:
            assert [each.name for each in other.repository(Team).list(for_update="skip_locked")] == ["b"]
            with pytest.raises(NotFoundError):
                other.repository(Team).get("a", for_update="skip_locked")
        with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.2) as other:
            LOCKING_CALLS[call](other.repository(Team), True)
        with refused("for_update"):
            LOCKING_CALLS[call](holder.repository(Team), "nowait")
    with refused("read_only"), storage.begin(read_only=True) as uow:
        LOCKING_CALLS[call](uow.repository(Team), True)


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
    for wrong in ("", "name desc", "nodes", "metadata"):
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
