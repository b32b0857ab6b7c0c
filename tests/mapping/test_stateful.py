"""Apply the same random operations through a repository and a plain Session, and compare the results."""

from typing import Any

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from sqlalchemy.orm import Session

from mesh_storage import AlreadyExistsError, MeshStorage, NotFoundError
from mesh_storage.testing import Databases
from tests.mapping.models import Own, Person
from tests.support.state_machines import run_state_machine_as_test

NAMES = ("id", "tenant", "email", "badge", "nick", "age", "role", "labels", "version")
ids = st.integers(1, 4)
values = st.fixed_dictionaries(
    {},
    optional={
        "badge": st.sampled_from([None, "1", "2"]),
        "nick": st.sampled_from([None, "", "n"]),
        "age": st.none() | st.integers(-1, 1),
        "role": st.sampled_from(["admin", "member"]),
        "labels": st.dictionaries(st.just("k"), st.integers(2, 3)),
    },
)


def row(person: Any) -> list[Any]:
    return [*(getattr(person, name) for name in NAMES), person.changed is None]


@pytest.mark.heavy
def test_repository_matches_plain_session_under_random_operations(url: str, mesh_storage_databases: Databases) -> None:
    class Machine(RuleBasedStateMachine):
        def __init__(self) -> None:
            super().__init__()
            self.scope = storage.unit_of_work()
            self.uow, self.session = self.scope.__enter__(), Session(engine)
            self.people = self.uow.repository(Person)

        def teardown(self) -> None:
            self.scope.__exit__(None, None, None)
            self.session.close()

        def both(self, ours: Any, theirs: Any) -> None:
            """Run the repository call and the Session call in savepoints, and compare their results."""
            outcomes: list[Any] = []
            self.uow.session.expunge_all()  # SQLAlchemy would warn of a second object with a key.
            for savepoint, work in ((self.uow.savepoint, ours), (self.session.begin_nested, theirs)):
                try:
                    with savepoint():
                        written = work()
                    outcomes.append([row(each) for each in written or ()])
                except AlreadyExistsError, sa.exc.IntegrityError:
                    outcomes.append("taken")
                except NotFoundError, sa.exc.NoResultFound:
                    outcomes.append("missing")
            assert outcomes[0] == outcomes[1]
            self.session.expunge_all()

        @rule(rows=st.dictionaries(ids, values, max_size=3))
        def add(self, rows: dict[int, Any]) -> None:
            ours, theirs = ([Person(id=key, email=str(key), **each) for key, each in rows.items()] for _ in "12")
            self.both(lambda: self.people.add_many(ours), lambda: self.session.add_all(theirs) or theirs)  # type: ignore[func-returns-value]

        @rule(key=ids, held=values)
        def put(self, key: int, held: dict[str, Any]) -> None:
            ours, theirs = (Person(id=key, email=str(key), **held) for _ in "12")
            self.both(lambda: [self.people.put(ours)], lambda: [self.session.merge(theirs)])

        @rule(key=ids, changes=values)
        def update(self, key: int, changes: dict[str, Any]) -> None:
            def changed(person: Person) -> Person:
                for name, value in changes.items():
                    setattr(person, name, value)
                return person

            self.both(
                lambda: [self.people.update(changed(self.people.get(key)))],
                lambda: [changed(self.session.get_one(Person, key))],
            )

        @rule(key=ids)
        def delete(self, key: int) -> None:
            self.both(lambda: self.people.delete(key), lambda: self.session.delete(self.session.get_one(Person, key)))

        @rule(age=st.integers(-1, 1))
        def delete_many(self, age: int) -> None:
            deleted: Any = self.session.execute(sa.delete(Person).where(Person.age < age))
            assert self.people.delete_many(Person.age < age) == deleted.rowcount

        @invariant()
        def both_have_the_same(self) -> None:
            order = Person.age.desc().nulls_last(), Person.id
            theirs = self.session.scalars(sa.select(Person).order_by(*order))
            assert list(map(row, self.people.stream(order_by=order, batch_size=2))) == list(map(row, theirs))

    with mesh_storage_databases.fresh() as other, MeshStorage.open(url) as storage:
        engine = sa.create_engine(sa.make_url(other).set(drivername="postgresql+psycopg"))
        Own.metadata.create_all(engine)
        quick = {"max_examples": 40, "stateful_step_count": 20, "suppress_health_check": list(HealthCheck)}
        try:
            run_state_machine_as_test(
                Machine,
                settings=settings(derandomize=True, phases=[Phase.generate], database=None, deadline=None, **quick),
            )  # type: ignore[arg-type, no-untyped-call]
        finally:
            engine.dispose()
