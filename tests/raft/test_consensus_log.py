"""Tests of the consensus log's index bounds, conflicting entries and query cost.

See test_consensus_log_stateful.py for the other behavior.
"""

from collections.abc import Callable
from typing import Any

import pytest

from mesh_storage import ConflictError, InvalidInputError, LogEntry, MeshStorage, NotFoundError, UnitOfWork
from mesh_storage._features.raft import sql as raft_sql
from tests.support import reusable_database, sync_api
from tests.support.helpers import LAST

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow


def test_log_append_returns_stored_entry_and_is_idempotent(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        first = uow.consensus_log.append(1, 1, {"a": [1, None], "b": 2.5})
        assert (first.term, first.index, first.entry) == (1, 1, {"a": [1, None], "b": 2.5})
        assert first.created_at is not None
    with storage.begin() as uow:
        again = uow.consensus_log.append(1, 1, {"b": 2.5, "a": [1, None]})
        assert vars(again) == vars(uow.consensus_log.get(1)) == vars(first)


@pytest.mark.parametrize(("term", "first"), [(0, 1), (1, 1000), (LAST, LAST - 1)])
def test_empty_consensus_log_accepts_any_first_index(uow: UnitOfWork, term: int, first: int) -> None:
    log = uow.consensus_log
    log.append_many([(term, first, "a"), LogEntry(term=term, index=first + 1, entry="b")])
    assert (log.first_index(), log.last_index(), log.last_term(), log.count()) == (first, first + 1, term, 2)


def test_log_append_accepts_maximum_index_and_rejects_overflow(uow: UnitOfWork) -> None:
    uow.consensus_log.append(LAST, LAST, "end")
    assert uow.consensus_log.append(LAST, LAST, "end").entry == "end"
    with pytest.raises(InvalidInputError):
        uow.consensus_log.append(LAST, LAST + 1, "behind")
    assert [entry.index for entry in uow.consensus_log.range(-(2**63), LAST)] == [LAST]
    assert uow.consensus_log.delete_range(-(2**63), LAST) == 1


@pytest.mark.parametrize(
    ("there", "given"),
    [
        ({"at": 2}, {"at": 2, "x": 1}),
        ({"at": 2}, None),
        ({"at": 2}, {"at": 2.5}),
        ({"at": 2}, {"at": "2"}),
        (1, True),
        ([0], [False]),
    ],
)
def test_appending_different_entry_at_existing_index_raises_conflict(uow: UnitOfWork, there: Any, given: Any) -> None:
    uow.consensus_log.append_many([(1, 1, there), (1, 2, "last")])
    with pytest.raises(ConflictError) as error:
        uow.consensus_log.append(1, 1, given)
    assert not error.value.retryable
    with pytest.raises(ConflictError):
        uow.consensus_log.append_many([(1, 1, given), (1, 2, "last"), (1, 3, "new")])
    assert [repr(entry.entry) for entry in uow.consensus_log.range(1, 3)] == [repr(there), "'last'"]


def test_log_get_raises_not_found_for_unknown_index(uow: UnitOfWork) -> None:
    uow.consensus_log.append(1, 3, {})
    for index in (2, 4, LAST, 0, -1):
        assert uow.consensus_log.find(index) is None
        with pytest.raises(NotFoundError) as error:
            uow.consensus_log.get(index)
        assert (error.value.entity, error.value.key) == ("LogEntry", index)


@pytest.mark.parametrize("name", ["", "group"])
def test_consensus_log_calls_read_few_rows_in_long_log(storage: MeshStorage, name: str) -> None:
    """The tables have no planner statistics, and a long transaction prevents the removal of old row versions."""
    calls: list[Callable[[Any], object]] = [
        lambda group: group.hard_state(),
        lambda group: group.last_index(),
        lambda group: group.term(500),
        lambda group: group.append(1, 2001, "x"),
        lambda group: group.append_entries(2, 2001, 1, [(2, 2002, "x")], 2000),
        lambda group: group.append_entries(3, 2001, 1, [(3, 2002, "y")], 2001),
        lambda group: group.vote(4, "a"),
    ]
    read = """
        SELECT coalesce(sum(seq_tup_read + coalesce(idx_tup_fetch, 0)), 0) FROM pg_stat_xact_user_tables
        WHERE relname ~ '^mesh_consensus'
    """
    with storage.unit_of_work(isolation="repeatable read") as old:
        old.state.count()
        for start in range(1, 2001, 100):
            storage.run(lambda uow, start=start: uow.consensus_log.group(name).append_many(
                (1, index, "x") for index in range(start, start + 100)
            ))  # fmt: skip
        for call in calls:
            with storage.begin() as uow:
                connection = uow.session.connection()
                before = connection.exec_driver_sql(read).scalar_one()
                call(uow.consensus_log.group(name))
                assert connection.exec_driver_sql(read).scalar_one() - before < 30


@pytest.mark.parametrize(("compacted", "intact"), [("", "a"), ("a", "b")])
def test_maintain_deletes_only_the_rows_that_compact_left(storage, raw, monkeypatch, compacted, intact):
    monkeypatch.setattr("mesh_storage.sync.repositories.consensus_log._MAX_DELETED", 1)
    monkeypatch.setattr(raft_sql, "STEP", 2)
    logs = [storage.consensus_log.group(name) if name else storage.consensus_log for name in (compacted, intact)]
    for log in logs:
        log.append_entries(1, 0, 0, [(1, index, index) for index in range(1, 11)], 10)
    logs[0].compact(8)
    rows = f"SELECT FROM {raft_sql.SEED._table} UNION ALL SELECT FROM {raft_sql.GROUPS._table}"
    assert raw.execute(rows).rowcount > 14
    storage.maintain()
    assert raw.execute(rows).rowcount == 12
    assert [(len(log.range(1, LAST)), log.verify()) for log in logs] == [(2, []), (10, [])]
