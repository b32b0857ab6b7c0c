"""Tests that application models support the same add, get, put, update and delete calls as library models."""

import copy
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import and_, true

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MissingReferenceError,
    NotFoundError,
    UnitOfWork,
)
from tests.mapping.models import Own, Person, Run, Team

BY_EMAIL = (Person.tenant, Person.email)


def test_add_populates_generated_key_and_default_values(uow: UnitOfWork) -> None:
    people, ada = uow.repository(Person), Person(email="ada")
    assert people.add(ada) is ada
    assert (ada.tenant, ada.role, ada.labels, ada.version, ada.nick) == ("main", "member", {}, 1, None)
    read = people.get(ada.id)
    assert (type(read), read.joined, read.address) == (Person, ada.joined, "ada@main")


def test_add_many_keeps_input_order_when_objects_set_different_columns(uow: UnitOfWork) -> None:
    given = [Person(email=str(n), **[{}, {"role": "admin"}, {"nick": "n"}][n % 3]) for n in range(9)]
    given.insert(4, Person(id=-1, email="own id"))
    assert uow.repository(Person).add_many(iter(given)) == given
    counted = [each for each in given if each.id > 0]
    assert [each.id - counted[0].id for each in counted] == list(range(9))
    read = list(uow.repository(Person).stream(Person.id > 0))
    assert [(each.email, each.role) for each in read] == [(each.email, each.role) for each in counted]
    assert [each.role for each in read] == ["member", "admin", "member"] * 3
    assert uow.repository(Person).add_many([]) == uow.repository(Person).put_many([]) == []


def test_repository_supports_composite_primary_key_with_quoted_column_names(uow: UnitOfWork) -> None:
    runs = uow.repository(Run)
    runs.add_many([Run(command="c", number=1), Run(command="c", number=2, status="done")])
    assert runs.get("c", 1).status == runs.get(Run.command == "c", Run.number < 2).status == "100% pending"
    assert runs.put(Run(command="c", number=1, status="failed")).status == runs.get("c", 1).status == "failed"
    assert runs.get(("c", 2)).status == "done"
    runs.delete(("c", 2))
    assert runs.find("c", 2) is None
    for call in (runs.get, runs.delete):
        with pytest.raises(NotFoundError) as error:
            call("c", 2)
        assert (error.value.entity, error.value.key) == ("Run", ("c", 2))
        with pytest.raises(InvalidInputError, match=r"key of Run is \(command, number\)"):
            call("c")
        with pytest.raises(InvalidInputError, match=r"Run\.number must be an int"):
            call("c", "1")


def test_get_and_find_by_criteria_reject_multiple_matches(uow: UnitOfWork) -> None:
    people = uow.repository(Person)
    people.add_many([Person(email="a", age=3), Person(email="b", age=3)])
    assert people.get(Person.email == "b").email == "b"
    assert people.find(Person.email == "c") is None
    with pytest.raises(NotFoundError, match=r"Person\.email") as error:
        people.get(Person.email == "a secret")
    assert "secret" not in str(error.value)
    for call in (people.get, people.find):
        with pytest.raises(ConflictError, match="more than one Person"):
            call(Person.age == 3)


def test_app_model_writes_raise_library_exceptions(uow: UnitOfWork) -> None:
    people = uow.repository(Person)
    people.add(Person(email="a", badge="1"))
    for write in (people.add, people.put, lambda one: people.put_many([Person(email="c"), one], by=BY_EMAIL)):
        with pytest.raises(AlreadyExistsError) as taken, uow.savepoint():
            write(Person(email="b", badge="1"))
        assert taken.value.constraint == "people_badge_key"
        with pytest.raises(MissingReferenceError), uow.savepoint():
            write(Person(email="b", team_name="none"))
        wrong: dict[str, Any] = {"email": "x" * 41, "nick": "\0", "age": 2**31, "labels": {"a": float("nan")}}
        for name, value in wrong.items():
            with pytest.raises(InvalidInputError) as refused:
                write(Person(**{"email": "b", name: value}))
            assert (refused.value.field, refused.value.sqlstate) == (f"Person.{name}", None)
        with pytest.raises(InvalidInputError, match="a Person is required, not Team"):
            write(Team(name="t"))
    assert people.count() == 1


def test_update_raises_conflict_when_version_is_stale(storage: MeshStorage) -> None:
    key = storage.run(lambda uow: uow.repository(Person).add(Person(email="a"))).id
    first, second = (storage.repository(Person).get(key) for _ in range(2))
    with storage.begin() as uow:
        people = uow.repository(Person)
        assert people.update(first).version == 1
        first.nick, second.nick = "first", "second"
        assert (people.update(first).version, first.changed is not None) == (2, True)
        with pytest.raises(ConflictError) as error:
            people.update(second)
        assert (error.value.actual, people.get(key).nick) == (2, "first")
        # This object was never read, so it has no version to compare.
        assert people.update(Person(id=key, age=5)).nick == "first"
        people.delete(key)
        with pytest.raises(NotFoundError):
            people.update(first)


def test_update_writes_only_changed_columns_including_mutated_json(storage: MeshStorage) -> None:
    teams = storage.repository(Team)
    added = teams.add(Team(name="t"))
    one, other = teams.get("t"), teams.get("t")
    added.labels["added"] = 1
    assert teams.get(teams.update(added).name).labels == {"added": 1}
    one.labels["k"] = [1]
    other.floor, other.motto = 2, None
    teams.update(one)
    teams.update(other)
    stored = teams.get("t")
    assert (stored.labels, stored.floor, stored.motto) == ({"k": [1]}, 2, None)
    restored = pickle.loads(pickle.dumps(stored))  # noqa: S301 - trusted data
    restored.labels["k"].append(2)
    assert teams.get(teams.update(restored).name).labels == {"k": [1, 2]}


def test_update_of_a_copy_writes_its_changes_and_deleted_attributes(storage: MeshStorage) -> None:
    teams = storage.repository(Team)
    stored = teams.add(Team(name="t", motto="m"))
    teams.put(Team(name="t", labels={"k": 1}))
    stored.floor = 2
    copied = copy.copy(stored)
    del copied.motto
    stored = teams.get(teams.update(copied).name)
    assert (stored.floor, stored.motto) == (2, None)


def test_put_rejects_expired_object_from_outside(uow: UnitOfWork) -> None:
    team = uow.repository(Team).add(Team(name="t"))
    uow.session.expire(team)
    uow.session.expunge(team)
    with pytest.raises(InvalidInputError, match="expired"):
        uow.repository(Team).put(team)


def test_update_stores_new_related_object_and_rejects_changed_primary_key(uow: UnitOfWork) -> None:
    teams = uow.repository(Team)
    first, second = teams.add_many([Team(name="a"), Team(name="b")])
    first.parent = Team(name="c")
    assert teams.get(teams.update(first).name, load=[Team.parent]).parent.name == "c"
    second.name = "a"
    with pytest.raises(InvalidInputError, match=r"Team\.name was changed"):
        teams.update(second)


def test_objects_can_be_written_again_after_rollback(storage: MeshStorage) -> None:
    known = storage.run(lambda uow: uow.repository(Person).add(Person(email="known", age=1)))
    new, registered = Person(email="new"), Person(email="known", age=2)
    known.nick, known.labels["k"] = "nick", 1

    def work(uow: UnitOfWork) -> None:
        people = uow.repository(Person)
        people.update(known)
        people.add(new)
        people.put(registered, by=BY_EMAIL)

    with storage.unit_of_work() as uow:
        work(uow)
    assert (known.version, new.id, registered.id, registered.nick) == (1, None, None, None)
    storage.run(work)
    stored = storage.run(lambda uow: uow.repository(Person).get(known.id))
    assert (stored.nick, stored.labels, stored.age, stored.version) == ("nick", {"k": 1}, 2, 3)


def test_put_writes_only_set_attributes_and_skips_unchanged_rows(storage: MeshStorage, raw: Any) -> None:
    def put(**values: Any) -> tuple[Person, Any]:
        stored = storage.run(lambda uow: uow.repository(Person).put(Person(**values), by=BY_EMAIL))
        return stored, raw.execute("SELECT xmin::text, xmax::text FROM people").fetchone()

    first, _ = put(email="a", nick="n", age=1, labels={"k": 1}, role="admin")
    second, written = put(email="a", age=2, id=-5)
    assert (second.id, second.nick, second.age, second.role, second.version) == (first.id, "n", 2, "admin", 2)
    same, after = put(email="a", age=2, labels={"k": 1})
    assert (same.version, same.changed, after) == (2, second.changed, written)
    assert put(email="a", nick=None)[0].nick is None
    with pytest.raises(ConflictError):
        put(email="a", age=3, version=77)


def test_put_many_upserts_by_primary_key(uow: UnitOfWork) -> None:
    teams = uow.repository(Team)
    teams.add_many([Team(name="same", floor=1), Team(name="other", floor=1), Team(name="part", floor=1)])
    given = [Team(name="z", motto=None), Team(name="other", floor=2), Team(name="same", floor=1), Team(name="a")]
    given.append(Team(name="part", motto="m"))
    expected = [("z", None, None), ("other", 2, "none yet"), ("same", 1, "none yet"), ("a", None, "none yet")]
    expected.append(("part", 1, "m"))
    assert [(each.name, each.floor, each.motto) for each in teams.put_many(given)] == expected
    assert [(each.name, each.floor, each.motto) for each in teams.stream()] == sorted(expected)
    with pytest.raises(InvalidInputError, match="two Team objects with the same name"):
        teams.put_many([Team(name="b"), Team(name="b")])


@pytest.mark.parametrize("by", [[Person.email], [Team.name], ["email"], [], "height", [Person.team]])
def test_put_rejects_by_columns_without_unique_constraint(uow: UnitOfWork, by: Any) -> None:
    with pytest.raises(InvalidInputError) as error:
        uow.repository(Person).put(Person(email="a"), by=by)
    assert error.value.field == "by"


def test_concurrent_put_many_calls_for_same_rows_all_succeed(storage: MeshStorage) -> None:
    together = threading.Barrier(6)

    def put(turn: int) -> list[dict[str, int]]:
        ids = []
        for round_ in range(20):
            names = [f"{round_ // 2}-{(n + turn) % 6}" for n in range(6)]
            given = [
                Person(
                    email=name,
                    badge=name,
                    **{"age" if name[-1] < "3" else "nick": turn if name[-1] < "3" else str(turn)},
                )
                for name in names
            ]
            together.wait(30)
            with storage.begin() as uow:
                ids.append({each.email: each.id for each in uow.repository(Person).put_many(given, by=BY_EMAIL)})
        return ids

    with ThreadPoolExecutor(6) as threads:
        first, *others = threads.map(put, range(6))
    assert others == [first] * 5


def test_delete_many_requires_at_least_one_valid_criterion(uow: UnitOfWork) -> None:
    people = uow.repository(Person)
    uow.repository(Team).add(Team(name="t"))
    people.add_many(Person(email=str(n), age=n) for n in range(5))
    with pytest.warns(DeprecationWarning, match="and_"):
        empty = and_(*[])
    wrong: list[Any] = [[], [empty], [True], [Team.name == "t"]]
    for criteria in wrong:
        with pytest.raises(InvalidInputError) as error:
            people.delete_many(*criteria)
        assert error.value.field == "criteria"
    assert people.delete_many(Person.age > 1, Person.email != "4") == 2
    assert people.delete_many(true()) == 3


def test_read_only_transaction_rejects_even_no_op_writes(storage: MeshStorage) -> None:
    team = storage.run(lambda uow: uow.repository(Team).add(Team(name="t")))
    with storage.begin(read_only=True) as uow:
        for write in (uow.repository(Team).put, uow.repository(Team).update):
            with pytest.raises(InvalidInputError, match="read-only"):
                write(team)


def test_session_and_repository_see_writes_made_by_each_other(uow: UnitOfWork) -> None:
    runs, held = uow.repository(Run), Run(command="c", number=1)
    uow.session.add_all([held, team := Team(name="t")])
    read = runs.get("c", 1)
    read.status = "done"
    runs.update(read)
    uow.repository(Team).put(Team(name="t", floor=3))
    assert (held.status, team.floor) == ("done", 3)
    runs.delete_many(Run.status == "done")
    assert uow.session.get(Run, ("c", 1)) is None
    person = uow.repository(Person).get(uow.repository(Person).add(Person(email="a")).id)
    uow.session.add(person)
    person.age = 4
    assert uow.repository(Person).get(Person.age == 4).version == 2


def test_watch_and_mirror_of_app_model_return_model_instances(storage: MeshStorage) -> None:
    ada = storage.run(lambda uow: uow.repository(Person).add(Person(email="ada", labels={"k": [1]})))
    storage.run(lambda uow: uow.runtime_config.put("k", {"a": 1}))
    with storage.mirror(Person, "runtime_config", poll=0.01) as mirror:
        seen = mirror["people"][str(ada.id)]
        assert (type(seen), seen.labels, seen.joined) == (Person, {"k": [1]}, ada.joined)
        assert mirror["runtime_config"]["k"].value == {"a": 1}
        storage.run(lambda uow: uow.repository(Person).put(Person(id=ada.id, nick="n")))
        assert mirror.wait(10)
        assert mirror[Person][str(ada.id)].nick == "n"  # type: ignore[index]
    storage.run(lambda uow: uow.repository(Person).add_many([Person(email=str(n)) for n in range(1100)]))
    assert {type(change.entry) for change in next(storage.watch(Person)).changes} == {Person}


@pytest.mark.parametrize(
    ("model", "reason"),
    [(dict, "not mapped"), (Own, "primary key"), ("people", "mapped class"), ([], "mapped class")],
)
def test_repository_rejects_class_that_is_not_mapped(uow: UnitOfWork, model: Any, reason: str) -> None:
    with pytest.raises(InvalidInputError, match=reason):
        uow.repository(model)


@pytest.mark.heavy
def test_model_mapped_to_join_does_not_break_writes_or_error_messages(mesh_storage_url: str) -> None:
    program = """if True:
        import sys
        import sqlalchemy as sa
        from mesh_storage import AlreadyExistsError, Mesh, MeshStorage
        from mesh_storage.models import Base

        sites = sa.Table("sites", Base.metadata, sa.Column("site", sa.Text, primary_key=True))
        racks = sa.Table("racks", Base.metadata, sa.Column("rack", sa.ForeignKey(sites.c.site), primary_key=True))

        class Rack(Base):
            __table__ = sites.join(racks)

        with MeshStorage.open(sys.argv[1]) as storage:
            print(storage.run(lambda uow: uow.state.put("k", b"v")).key)
            try:
                storage.run(lambda uow: uow.meshes.add_many([Mesh(name="twice"), Mesh(name="twice")]))
            except AlreadyExistsError as error:
                print(error)
    """
    said = subprocess.check_output([sys.executable, "-c", program, mesh_storage_url], text=True)
    assert said.startswith("k\n")
    assert "twice" in said
