"""Keyset pages return the same rows as ORDER BY, for generated sort expressions."""

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.mapping.models import Person, Team
from tests.mapping.test_listings import fill

NUMBERS = st.deferred(
    lambda: st.one_of(
        st.sampled_from([Person.age, Person.id, Person.labels["n"].as_integer()]),
        NUMBERS.map(lambda number: -number),
        st.builds(lambda number, divisor: number % divisor, NUMBERS, st.integers(2, 4)),
        st.builds(lambda one, other: one - other, NUMBERS, NUMBERS),
        st.builds(lambda one, other: one.bitwise_and(other), NUMBERS, NUMBERS),
        TEXTS.map(lambda text: sa.func.length(text, type_=sa.Integer)),
        st.builds(lambda condition, number: sa.case((condition, number)), BOOLEANS, NUMBERS),
    )
)
TEXTS = st.deferred(
    lambda: st.one_of(
        st.sampled_from([Person.nick, Person.role, Person.team_name, Person.address, Person.labels["m"].astext]),
        st.builds(lambda one, other: one + other, TEXTS, TEXTS),
        TEXTS.map(lambda text: sa.func.coalesce(text, "m")),
        NUMBERS.map(lambda number: sa.cast(number, sa.Text)),
    )
)
BOOLEANS = st.deferred(
    lambda: st.one_of(
        st.sampled_from(
            [
                Person.labels.contains({"n": 1}),
                sa.cast(Person.age, sa.Boolean),
                Person.team.has(Team.name == "a"),
                Person.nick.is_(None),
            ]
        ),
        BOOLEANS.map(lambda condition: ~condition),
        st.builds(lambda one, other: one > other, NUMBERS, NUMBERS),
        st.builds(lambda one, other: one.is_distinct_from(other), TEXTS, TEXTS),
        NUMBERS.map(lambda number: number.between(1, 9)),
        NUMBERS.map(lambda number: number.in_([0, 9])),
        TEXTS.map(lambda text: text.like("%m%")),
        st.builds(sa.or_, BOOLEANS, BOOLEANS),
        st.builds(sa.and_, BOOLEANS, BOOLEANS),
    )
)
EXPRESSIONS = st.one_of(
    BOOLEANS,
    BOOLEANS.map(lambda condition: ~condition),
    NUMBERS,
    NUMBERS.map(lambda number: number / 7),
    TEXTS,
    TEXTS.map(lambda text: text.collate("C")),
    st.sampled_from([Person.joined, Person.labels["n"]]),
)
TERMS = st.tuples(EXPRESSIONS, st.booleans(), st.booleans())


@pytest.mark.heavy
@settings(derandomize=True, database=None, deadline=None, max_examples=40, suppress_health_check=list(HealthCheck))
@given(terms=st.lists(TERMS, min_size=1, max_size=3), limit=st.integers(2, 9))
def test_page_and_stream_match_order_by_for_generated_expressions(storage, terms, limit):
    directed = [each.desc() if descending else each.asc() for each, descending, _ in terms]
    order = [each.nulls_first() if term[2] else each for each, term in zip(directed, terms, strict=True)]
    explicit = [
        each.nulls_first() if term[2] else each.nulls_last() for each, term in zip(directed, terms, strict=True)
    ]
    tie_breaker = Person.id.desc() if terms[-1][1] else Person.id
    with storage.unit_of_work() as uow:
        fill(uow)
        people = uow.repository(Person)
        expected = uow.session.scalars(sa.select(Person.id).order_by(*explicit, tie_breaker)).all()
        after = None
        for start in range(0, len(expected), limit):
            page = people.page(order_by=order, after=after, limit=limit)
            assert [each.id for each in page.items] == expected[start : start + limit]
            after = page.next
        assert after is None
        assert [each.id for each in people.stream(order_by=order, batch_size=limit)] == expected


def test_literal_or_criterion_does_not_override_keyset_condition(uow):
    fill(uow)
    people, either = uow.repository(Person), sa.literal_column("age = 9 OR age = 10")
    first = people.page(either, limit=3)
    second = people.page(either, after=first.next, limit=3)
    assert first.items[-1].id < second.items[0].id
    assert people.count(either, Person.id < 0) == 0
