"""The consensus log has no gap and no falling term, whoever appends and deletes at once."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from mesh_storage import (
    ConflictError,
    InvalidInputError,
    LogEntry,
    MeshStorage,
    MeshStorageError,
    SerializationError,
    UnitOfWork,
)
from tests.given import LAST
from tests.processes import eventually
from tests.repositories.calls import Work
from tests.repositories.races import DEADLINE_S, ROUNDS, against, race, waiting


def log(term: int, *indexes: int) -> list[LogEntry]:
    return [LogEntry(term=term, index=index, entry={"term": term}) for index in indexes]


def stored(uow: UnitOfWork) -> list[tuple[int, int]]:
    return [(entry.term, entry.index) for entry in uow.consensus_log.range(1, LAST)]


def append_many(*indexes: int) -> Work:
    return lambda uow: uow.consensus_log.append_many(log(1, *indexes))


def append(*indexes: int) -> Work:
    if len(indexes) > 1:
        return append_many(*indexes)
    return lambda uow: uow.consensus_log.append(1, indexes[0], {})


def delete(start: int, end: int) -> Work:
    return lambda uow: uow.consensus_log.delete_range(start, end)


CASES: dict[str, tuple[Work, Work, type[MeshStorageError] | None, list[int]]] = {
    "append many behind the end that is deleted": (delete(3, LAST), append(4, 5), ConflictError, [1, 2]),
    "append one behind the end that is deleted": (delete(2, 3), append(4), ConflictError, [1]),
    "append behind a log that is deleted": (delete(1, 3), append(4), None, [4]),
    "append behind a log whose prefix is deleted": (delete(1, 2), append(4), None, [3, 4]),
    "append in place of the end that is deleted": (delete(2, 3), append(2, 3), None, [1, 2, 3]),
    "delete an end behind which is appended": (append(4), delete(3, 3), InvalidInputError, [1, 2, 3, 4]),
    "delete a prefix while the end grows": (append(4), delete(1, 3), None, [4]),
    "delete all while the end grows": (append(4), delete(1, LAST), None, []),
    "delete a prefix while the end is deleted": (delete(2, 3), delete(1, 2), None, []),
}


@pytest.mark.parametrize("case", CASES)
def test_the_log_has_no_gap_whoever_deletes_and_appends(storage: MeshStorage, case: str) -> None:
    first, second, error, left = CASES[case]
    storage.run(lambda uow: uow.consensus_log.append_many(log(1, 1, 2, 3)))
    if error is None:
        against(storage, first, second)
    else:
        with pytest.raises(error):
            against(storage, first, second)
    assert storage.run(lambda uow: [index for _, index in stored(uow)]) == left


def test_an_append_that_is_rolled_back_leaves_its_index_to_the_other(storage: MeshStorage) -> None:
    storage.run(lambda uow: uow.consensus_log.append(1, 1, {}))
    against(
        storage,
        lambda uow: uow.consensus_log.append(1, 2, "first"),
        lambda uow: uow.consensus_log.append(2, 2, "second"),
        commit=False,
    )
    assert storage.run(lambda uow: uow.consensus_log.get(2).entry) == "second"


def test_an_append_of_which_another_took_a_part_adds_the_rest(storage: MeshStorage) -> None:
    storage.run(lambda uow: uow.consensus_log.append_many(log(1, 1)))
    against(storage, append_many(1, 2), append_many(2, 3))
    assert storage.run(stored) == [(1, 1), (1, 2), (1, 3)]


@pytest.mark.parametrize("commit", [True, False])
def test_a_service_that_locks_nothing_may_be_faster(storage: MeshStorage, mesh_storage_url: str, commit: bool) -> None:
    """The unique index decides: who waited for it learns that the other was first, or is first itself."""
    storage.run(lambda uow: uow.consensus_log.append_many(log(1, 1)))
    with psycopg.connect(mesh_storage_url) as other, ThreadPoolExecutor(1) as threads:
        other.execute("INSERT INTO mesh_consensus_log (term, index, entry) VALUES (1, 2, '{\"term\": 1}')")
        appending = threads.submit(storage.run, lambda uow: uow.consensus_log.append_many(log(1, 2, 3)), attempts=1)
        assert eventually(lambda: waiting(storage) == 1, DEADLINE_S)
        (other.commit if commit else other.rollback)()
        if commit:
            with pytest.raises(ConflictError, match="another service appended") as lost:
                appending.result(DEADLINE_S)
            assert lost.value.retryable
            storage.run(lambda uow: uow.consensus_log.append_many(log(1, 2, 3)))
        appending.exception(DEADLINE_S)
    assert storage.run(stored) == [(1, 1), (1, 2), (1, 3)]


def test_leaders_that_append_at_once_leave_one_log_of_whole_batches(storage: MeshStorage) -> None:
    last = 1
    storage.run(lambda uow: uow.consensus_log.append(1, last, "first"))
    for term in range(2, ROUNDS + 2):
        batches = [[(term, last + 1 + index, size) for index in range(size)] for size in (1, 2, 3)]
        works: list[Work] = [lambda uow, batch=batch: uow.consensus_log.append_many(batch) for batch in batches]
        outcomes = race(storage, *works)
        assert sorted(type(outcome) is ConflictError for outcome in outcomes) == [False, True, True]
        with storage.unit_of_work() as uow:
            added = [(entry.term, entry.index, entry.entry) for entry in uow.consensus_log.range(last + 1, LAST)]
        assert added == batches[outcomes.index(None)]
        last += len(added)


def test_the_log_keeps_its_rules_under_deletes_and_appends_at_once(storage: MeshStorage) -> None:
    def extend(uow: UnitOfWork) -> None:
        last = uow.consensus_log.last_index()
        uow.consensus_log.append_many(log(max(1, uow.consensus_log.last_term()), *range(last + 1, last + 4)))

    def compact(uow: UnitOfWork) -> None:
        first = uow.consensus_log.first_index()
        uow.consensus_log.delete_range(1, first + 1)

    def truncate(uow: UnitOfWork) -> None:
        last = uow.consensus_log.last_index()
        uow.consensus_log.delete_range(last, LAST)

    for _ in range(ROUNDS):
        outcomes = race(storage, extend, compact, extend, truncate)
        for outcome in outcomes:
            assert outcome is None or isinstance(outcome, (ConflictError, InvalidInputError, SerializationError))
        with storage.unit_of_work() as uow:
            for (term, index), (next_term, next_index) in itertools.pairwise(stored(uow)):
                assert next_index == index + 1
                assert next_term >= term
