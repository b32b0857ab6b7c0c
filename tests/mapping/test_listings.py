"""Tests of repository listings: filter criteria, sort orders, cursors and eager loading."""

import enum
from datetime import UTC, datetime
from operator import attrgetter
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import desc, func, insert, or_, select, text, tuple_

from mesh_storage import InvalidInputError, MeshStorage, Message, Node, Route, UnitOfWork
from mesh_storage._mapping import criteria_cache
from mesh_storage._postgres.adapters.prepared import MAX_PREPARED
from mesh_storage.testing import NodeFactory, RouteFactory
from tests.mapping.models import GUESTS, Person, Team
from tests.repositories.test_malformed_cursors import BAD, edited

quick = settings(
    derandomize=True, database=None, deadline=None, max_examples=40, suppress_health_check=list(HealthCheck)
)


class Role(str, enum.Enum):  # noqa: UP042 - psycopg would send the name
    ADMIN = "admin"


def fill(uow: UnitOfWork) -> list[Person]:
    uow.repository(Team).add_many([Team(name="a"), Team(name="b", parent_name="a")])
    return uow.repository(Person).add_many(
        Person(
            email=f"p{n * 7 % 24:02}",
            nick=[None, "", "x", "y_%"][n % 4],
            age=[None, -1, 10, 9, 9][n % 5],
            role=["admin", "member"][n % 2],
            joined=datetime(2026, 1, 1, microsecond=n % 3, tzinfo=UTC),
            labels={"n": n % 6, "m": -n},
            team_name=[None, "a", "b"][n % 3],
        )
        for n in range(24)
    )


def paged(repository: Any, *criteria: Any, **arguments: Any) -> list[Any]:
    page = repository.page(*criteria, **arguments)
    items: list[Any] = page.items
    while page.next is not None:
        page = repository.page(*criteria, **arguments, after=page.next)
        items += page.items
    return items


@pytest.mark.heavy
@quick
@given(
    order=st.lists(
        st.tuples(st.sampled_from(["nick", "age", "role", "joined"]), st.booleans(), st.booleans()), max_size=3
    ),
    limit=st.integers(1, 7),
)
def test_paging_returns_each_row_once_for_any_order_and_null_placement(
    storage: MeshStorage, order: list[Any], limit: int
) -> None:
    with storage.unit_of_work() as uow:
        expected = sorted(fill(uow), key=attrgetter("id"), reverse=bool(order) and order[-1][1])
        order_by = []
        for name, descending, nulls_first in reversed(order):
            nones = [each for each in expected if getattr(each, name) is None]
            others = sorted((each for each in expected if each not in nones), key=attrgetter(name), reverse=descending)
            expected = nones + others if nulls_first else others + nones
            key = getattr(Person, name).desc() if descending else getattr(Person, name)
            order_by.insert(0, key.nulls_first() if nulls_first else key)
        people, ids = uow.repository(Person), [each.id for each in expected]
        assert [each.id for each in paged(people, order_by=tuple(order_by), limit=limit)] == ids
        assert [each.id for each in people.stream(order_by=order_by, batch_size=limit)] == ids


CRITERIA: dict[str, Any] = {
    "or": lambda n: or_(Person.age == 9 + n, Person.nick.is_(None)),
    "in": lambda n: Person.age.in_([9, 10, -1][: n + 1]),
    "in nothing": lambda n: Person.nick.in_(["x"][:n]),
    "not in": lambda n: Person.nick.not_in(["x"][:n]),
    "not of in": lambda n: ~Person.age.in_([9, None][: n + 1]),
    "in a long list": lambda n: Person.age.in_(range(10 * n, 70_000 if n else 3)),
    "longer than the column": lambda n: Person.email.in_(["p00" + " " * 40 * n + "x" * n]),
    "tuples": lambda n: tuple_(Person.age, Person.role).in_([(9, "admin"), (10, "member")][: n + 1]),
    "like": lambda n: Person.nick.contains("_%"[n], autoescape=True),
    "backslash": lambda n: Person.nick.like(["y\\_%", "x"][n], escape="\\"),
    "json": lambda n: Person.labels["n"].as_integer() == n,
    "contains": lambda n: Person.labels.contains({"n": n}),
    "time": lambda n: Person.joined > datetime(2026, 1, 1, microsecond=n, tzinfo=UTC),
    "relationship": lambda n: Person.team.has(Team.name.in_(["a", "b"][: n + 1])),
    "subquery": lambda n: Person.team_name.in_(select(Team.name).where(Team.name == "ab"[n])),
    "computed": lambda n: Person.address == f"p0{n}@main",
    "a parameter called limit": lambda n: text("age < :limit").bindparams(limit=n * 10),
    "modulo": lambda n: Person.age % 2 == n,
    "text": lambda n: text("(age = :age OR nick = 'x')").bindparams(age=9 + n),
}


@pytest.mark.parametrize("name", CRITERIA)
def test_repository_criteria_match_same_rows_as_session_query(uow: UnitOfWork, name: str) -> None:
    fill(uow)
    people, seen = uow.repository(Person), []
    for number in (0, 1):
        criteria = CRITERIA[name](number), Person.email != "p05"
        # The list is too long for a Session query, so use an equivalent criterion.
        same = Person.age >= 10 if name == "in a long list" and number else criteria[0]
        expected = list(uow.session.scalars(select(Person.id).where(same, criteria[1]).order_by(Person.email)))
        assert [each.id for each in paged(people, *criteria, order_by=Person.email, limit=5)] == expected
        assert people.count(*criteria) == len(expected)
        seen.append(expected)
    assert any(seen)


def test_text_criteria_are_parenthesized_and_enum_members_bind_by_value(uow: UnitOfWork) -> None:
    fill(uow)
    people = uow.repository(Person)
    assert people.count(text("true OR true"), Person.role == Role.ADMIN) == 12
    assert people.count(Person.role.in_([Role.ADMIN])) == 12


@pytest.mark.parametrize(
    "criterion",
    [
        *(True, None, "age = 3", [Person.age == 3], Person.age, Person.team, Team.name == "a", Person),
        *(Person.nick == "\0", Person.nick.in_(["\ud800"]), Person.joined > datetime(2026, 1, 1)),  # noqa: DTZ001
    ],
    ids=range(11),
)
def test_repository_rejects_invalid_criteria(uow: UnitOfWork, criterion: Any) -> None:
    people = uow.repository(Person)
    for call in (people.page, people.count, people.delete_many, lambda each: list(people.stream(each))):
        with pytest.raises(InvalidInputError) as error:
            call(criterion)
        assert (error.value.field, error.value.sqlstate) == ("criteria", None)


@pytest.mark.parametrize(
    "order_by",
    [
        *("e-mail", 1, desc("e-mail"), text("email"), func.random(), Team.name, Person.team),
        *(Person.joined - func.now(), func.rank().over(order_by=Person.age), Person.age + func.random()),
    ],
    ids=range(10),
)
def test_page_rejects_order_by_unsuitable_for_keyset_pagination(uow: UnitOfWork, order_by: Any) -> None:
    with pytest.raises(InvalidInputError) as error:
        uow.repository(Person).page(order_by=order_by)
    assert error.value.field == "order_by"


def test_criterion_with_wrong_value_type_raises_invalid_input(uow: UnitOfWork) -> None:
    with pytest.raises(InvalidInputError, match="integer = character varying") as error:
        uow.repository(Person).count(Person.age == "9")
    assert error.value.field == "criteria"


def test_page_rejects_cursor_from_different_sort_order(uow: UnitOfWork) -> None:
    fill(uow)
    people = uow.repository(Person)
    orders: list[Any] = [None, Person.age, Person.age.desc(), Person.nick, Person.labels["n"], Person.labels["m"]]
    cursors = [people.page(order_by=each, limit=1).next for each in orders]
    for order_by, own in zip(orders, cursors, strict=True):
        assert len(paged(people, order_by=order_by, limit=5)) == 24
        assert people.page(Person.role == "admin", order_by=order_by, after=own).items
        for other in {*cursors, uow.repository(Team).page(limit=1).next, *BAD} - {own}:
            with pytest.raises(InvalidInputError) as error:
                people.page(order_by=order_by, after=other)
            assert error.value.field == "after"


@quick
@given(data=st.data())
def test_tampered_cursor_is_rejected_or_still_returns_correct_page(storage: MeshStorage, data: st.DataObject) -> None:
    with storage.unit_of_work() as uow:
        fill(uow)
        people, order = uow.repository(Person), (Person.joined, Person.age)
        cursor = data.draw(edited(str(people.page(order_by=order, limit=4).next)))
        try:
            assert len(people.page(order_by=order, after=cursor).items) == 20
        except InvalidInputError as error:
            assert (error.field, error.sqlstate) == ("after", None)  # noqa: PT017 - the edit may be harmless


def test_load_option_eager_loads_every_relationship_kind(uow: UnitOfWork) -> None:
    added = fill(uow)
    uow.session.execute(insert(GUESTS).values([(added[0].id, "b"), (added[0].id, "a")]))
    people = uow.repository(Person).page(load=[Person.team, Person.visits], limit=5).items
    assert [each.team and each.team.name for each in people] == [None, "a", "b", None, "a"]
    assert people[1].team is people[4].team
    assert [[team.name for team in each.visits] for each in people[:2]] == [["a", "b"], []]
    a, b = uow.repository(Team).stream(load=[Team.members, Team.parent], batch_size=1)
    assert [each.email for each in a.members] == sorted((each.email for each in added[1::3]), reverse=True)
    assert (a.parent, b.parent and b.parent.name) == (None, "a")
    assert uow.repository(Person).get(people[1].id, load=[Person.team]).team.name == "a"
    assert uow.repository(Person).find(Person.email == "nobody", load=[Person.team]) is None
    node = NodeFactory.create(uow=uow)
    uow.node_states.put(node.id, {"up": True})
    assert uow.nodes.get_by_name(node.name, load=[Node.state]).state.state == {"up": True}
    b.floor = 1
    assert uow.repository(Team).put(uow.repository(Team).update(b)).floor == 1
    wrong: Any
    for wrong in ([Person.email], [Team.members], ["team"], "team"):
        with pytest.raises(InvalidInputError) as error:
            uow.repository(Person).page(load=wrong)
        assert error.value.field == "load"


def test_node_and_route_repositories_accept_criteria_and_order_by(uow: UnitOfWork) -> None:
    nodes = uow.nodes.add_many([NodeFactory.build(name=f"n{n}", port=1 + n % 2) for n in range(6)])
    uow.node_states.put(nodes[5].id, {"up": True})
    listed = paged(uow.nodes, Node.port == 2, name_contains="N", order_by=Node.name.desc(), load=[Node.state], limit=2)
    assert [(each.name, each.state and each.state.state) for each in listed] == [
        ("n5", {"up": True}),
        ("n3", None),
        ("n1", None),
    ]
    assert len(paged(uow.nodes, Node.port == 2, order_by="last_seen", limit=2)) == uow.nodes.count(Node.port == 2) == 3
    assert [state is None for _, state in uow.nodes.with_state(Node.port == 2)].count(False) == 1
    route = uow.routes.add(RouteFactory.build(source_node_id=nodes[0].id, target_node_id=nodes[1].id, cost=7))
    assert uow.routes.get(Route.cost < 10, Route.source.has(Node.name == "n0")).id == route.id
    assert uow.nodes.delete_many(Node.port == 1) == 3


def test_message_repository_accepts_criteria_and_order_by(uow: UnitOfWork) -> None:
    messages = uow.messages
    messages.store_many(
        Message(id=f"m{n}", from_node="a", to_node="bc"[n % 2], content=b"x" * n, timestamp=-n) for n in range(6)
    )
    long = func.length(Message.content) > 1
    assert [each.id for each in paged(messages, long, to_node="b", limit=1)] == ["m4", "m2"]
    assert [each.id for each in messages.stream(long, until=-2, newest_first=True)] == ["m3", "m4", "m5"]
    assert messages.page(order_by=Message.id.desc(), limit=1).items[0].id == "m5"
    assert (messages.count(long, since=-3), messages.get(Message.content == b"x").id) == (2, "m1")
    with pytest.raises(InvalidInputError, match="cannot be combined"):
        messages.page(order_by=Message.id, newest_first=True)
    messages.send(messages.get("m5"))
    assert messages.delete_many(long) == 3
    assert messages.find(long).id == "m5"  # type: ignore[union-attr]


@pytest.mark.heavy
def test_prepared_statements_are_reused_across_values_and_limited_in_number(url: str) -> None:
    prepared = text("SELECT count(*) FROM pg_prepared_statements")
    with MeshStorage.open(url) as storage, storage.unit_of_work() as uow:
        people = uow.repository(Person)
        for number in range(50):
            people.count(Person.email.in_(list(map(str, range(number + 1)))), Person.age == number)
        assert uow.session.scalar(prepared) == 1
        for number in range(1200):
            assert people.count(text(f"id = -{number}")) == 0
        assert uow.session.scalar(prepared) <= MAX_PREPARED
    assert len(criteria_cache._CACHE) <= 1000


@pytest.mark.heavy
@pytest.mark.one_server
@pytest.mark.parametrize("order_by", [Person.nick, Person.nick.desc()], ids=["ascending", "descending"])
def test_deep_page_on_nullable_column_reads_bounded_number_of_rows(url: str, order_by: Any) -> None:
    read = text("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'people'")
    with MeshStorage.open(url) as storage, storage.unit_of_work() as uow:
        rows = "SELECT n, 't', '{}', 1, CASE WHEN n % 2 = 0 THEN md5(n::text) END FROM generate_series(1, 20000) n"
        uow.session.execute(text(f"INSERT INTO people (email, tenant, labels, version, nick) {rows}; ANALYZE people"))
        people, after = uow.repository(Person), None
        for _ in range(8):
            before = uow.session.scalar(read)
            assert len(people.page(order_by=order_by, after=after, limit=50).items) == 50
            assert uow.session.scalar(read) - before < 120
            after = people.page(order_by=order_by, after=after, limit=2495).next


@pytest.mark.parametrize("join", ["hashjoin", "mergejoin", "nestloop"])
def test_eager_loaded_collection_is_sorted_by_key_under_any_join_plan(uow: UnitOfWork, join: str) -> None:
    person = fill(uow)[0]
    uow.repository(Team).add_many([Team(name="d"), Team(name="c")])
    uow.session.execute(insert(GUESTS).values([(person.id, name) for name in "dbca"]))
    for method in {"hashjoin", "mergejoin", "nestloop", "indexscan", "indexonlyscan"} - {join}:
        uow.session.execute(text(f"SET LOCAL enable_{method} = off"))
    people, load = uow.repository(Person), [Person.visits]
    for found in (people.get(person.id, load=load), people.first(load=load), people.page(load=load).items[0]):
        assert [team.name for team in found.visits] == ["a", "b", "c", "d"]
