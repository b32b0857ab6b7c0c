"""The cost of a `uow.session` call depends on the rows it touches, not on the number of objects in the session."""

from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import with_loader_criteria

from mesh_storage import LogEntry, StateEntry
from mesh_storage._mapping.session import tracker
from tests.mapping.models import Person, Run, Team

ROWS = 40


@contextmanager
def fetched_rows():
    """Yield a list that receives the row count of each SELECT."""
    counts = []

    def note(_connection, cursor, statement, *_):
        if statement.startswith("SELECT"):
            counts.append(cursor.rowcount)

    sa.event.listen(sa.Engine, "after_cursor_execute", note)
    try:
        yield counts
    finally:
        sa.event.remove(sa.Engine, "after_cursor_execute", note)


@pytest.fixture
def comparisons(monkeypatch):
    """Return a list that receives each JSON value that the session compares with its stored form."""
    compared, differs = [], tracker.differs
    monkeypatch.setattr(tracker, "differs", lambda value, *rest: compared.append(value) or differs(value, *rest))
    return compared


@pytest.fixture
def teams(uow):
    uow.repository(Team).add_many(Team(name=f"t{n:02}", labels={"n": n}) for n in range(ROWS))
    return uow.session.scalars(sa.select(Team).order_by(Team.name)).all()


WRITES = {
    "put": lambda runs: runs.put(Run(command="c", number=3, status="done")),
    "update": lambda runs: runs.update(Run(command="c", number=3, status="done")),
    "delete": lambda runs: runs.delete("c", 3),
    "delete_many": lambda runs: runs.delete_many(sa.text('"limit" = :id').bindparams(id=3)),
}


@pytest.mark.parametrize("write", WRITES)
def test_repository_write_reloads_only_affected_session_objects(uow, write):
    runs = uow.repository(Run)
    runs.add_many(Run(command="c", number=n) for n in range(ROWS))
    loaded = uow.session.scalars(sa.select(Run).order_by(Run.number)).all()
    with fetched_rows() as counts:
        WRITES[write](runs)
    assert sum(counts) <= 3  # Through a Session, `put` reads, locks and reloads the row.
    assert not sa.inspect(loaded[3]).persistent if write.startswith("delete") else loaded[3].status == "done"
    assert sa.inspect(loaded[4]).persistent


def test_state_and_log_writes_reload_only_affected_session_objects(uow):
    uow.state.put_many({f"{n:02}": b"v" for n in range(ROWS)})
    for index in range(1, ROWS + 1):
        uow.consensus_log.append(1, index, {})
    states = uow.session.scalars(sa.select(StateEntry).order_by(StateEntry.key)).all()
    entries = uow.session.scalars(sa.select(LogEntry).order_by(LogEntry.index)).all()
    with fetched_rows() as counts:
        uow.consensus_log.append(1, ROWS + 1, {})
        uow.state.delete_prefix("1")
    assert sum(counts) <= 2
    assert [sa.inspect(each).persistent for each in states] == [not 10 <= n < 20 for n in range(ROWS)]
    assert all(sa.inspect(each).persistent for each in entries)


def test_single_row_calls_skip_json_change_detection_for_other_objects(uow, teams, comparisons):
    for team in teams:
        assert uow.session.get(Person, 1) is None
        assert uow.session.scalar(sa.select(sa.func.count()).select_from(Person)) == 0
        assert uow.session.scalars(sa.select(Team).where(Team.name == team.name)).one() is team
        uow.repository(Team).put(Team(name=team.name, floor=1))
        uow.repository(Team).update(Team(name=team.name, floor=2))
        team.motto = "changed"
    assert len(comparisons) <= 20 * ROWS


QUERIES = {
    "criterion": lambda session: session.scalars(sa.select(Team).where(Team.labels.contains({"new": 1}))).all(),
    "column": lambda session: [each for each in session.scalars(sa.select(Team.labels)) if "new" in each],
    "text": lambda session: session.scalars(sa.select(Team).where(sa.text("labels ->> 'new' = '1'"))).all(),
    "loader criteria": lambda session: session.scalars(
        sa.select(Team).options(with_loader_criteria(Team, Team.labels.contains({"new": 1})))
    ).all(),
    "populate_existing": lambda session: "new" in session.get(Team, "t00", populate_existing=True).labels,
}


@pytest.mark.parametrize("query", QUERIES)
def test_query_on_json_column_sees_in_place_mutation(uow, teams, query):
    teams[0].labels["new"] = 1
    assert QUERIES[query](uow.session)


def test_legacy_query_with_populate_existing_keeps_in_place_mutation(uow, teams):
    teams[0].labels["new"] = 1
    if hasattr(uow.session, "run_sync"):
        uow.session.run_sync(lambda session: session.query(Team).populate_existing().all())
    else:
        uow.session.query(Team).populate_existing().all()
    assert "new" in teams[0].labels


def test_put_overwrites_an_earlier_in_place_mutation(uow, teams):
    teams[0].labels["n"] = 5
    assert uow.repository(Team).put(Team(name="t00", labels={"n": 0})).labels == {"n": 0}
    assert uow.session.scalar(sa.select(Team.labels).where(Team.name == "t00")) == {"n": 0}


def test_in_place_json_mutation_is_committed_after_partial_flushes(storage, uow, teams):
    for team in teams[:3]:
        team.labels["new"] = 1
    teams[1].motto = "changed"
    teams[2].labels = dict(teams[2].labels)
    assert uow.session.get(Person, 1) is None
    uow.commit()
    assert storage.run(lambda other: other.repository(Team).count(Team.labels.contains({"new": 1}))) == 3
