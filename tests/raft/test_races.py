"""Tests of concurrent writers to a Raft group: one wins, the others get an error, and Raft's invariants hold."""

import itertools
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import (
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    NotFoundError,
    SerializationError,
    UnitOfWork,
)
from tests.support import reusable_database, sync_api
from tests.support.helpers import LAST
from tests.support.processes import eventually
from tests.support.races import DEADLINE_S, ROUNDS, against, race, waiting
from tests.support.repository_calls import Work

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
mesh_storage = sync_api.mesh_storage

SECONDS = 4.0
GROUPS = pytest.mark.parametrize("name", ["", "group"])


def log(term: int, *indexes: int) -> list[tuple[int, int, Any]]:
    return [(term, index, {"of": term, "at": index}) for index in indexes]


def terms(storage: MeshStorage, name: str) -> list[int]:
    with storage.unit_of_work(read_only=True) as uow:
        group = uow.consensus_log.group(name)
        assert group.verify() == []
        return [entry.term for entry in group.range(1, LAST)]


def message(name: str, *given: Any) -> Work:
    return lambda uow: uow.consensus_log.group(name).append_entries(*given)


# Each case has the first message, the blocked second message, and the final terms (None if the second one fails).
CASES: dict[str, tuple[tuple[Any, ...], tuple[Any, ...], list[int] | None]] = {
    "a leader of an earlier term": ((3, 2, 1, log(3, 3)), (2, 2, 1, log(2, 3)), None),
    "a leader of a later term": ((2, 2, 1, log(2, 3, 4)), (3, 2, 1, log(3, 3)), [1, 1, 3]),
    "the same message": ((2, 2, 1, log(2, 3)), (2, 2, 1, log(2, 3)), [1, 1, 2]),
    "more of the same": ((2, 2, 1, log(2, 3)), (2, 2, 1, log(2, 3, 4)), [1, 1, 2, 2]),
    "a heartbeat of an earlier term": ((3, 2, 1, []), (2, 2, 1, [], 2), None),
    # Without a version in the state row, the second append would follow an entry that no longer exists.
    "an entry behind one that was replaced": ((3, 1, 1, log(3, 2)), (3, 2, 1, log(3, 3)), None),
    "an entry in place of one that was committed": ((2, 2, 1, [], 2), (3, 1, 1, log(3, 2)), None),
}


@GROUPS
@pytest.mark.parametrize("case", CASES)
def test_blocked_append_entries_validates_against_state_committed_by_first_writer(
    storage: MeshStorage, case: str, name: str
) -> None:
    first, second, expected = CASES[case]
    storage.run(message(name, 1, 0, 0, log(1, 1, 2)))
    if expected is None:
        with pytest.raises(ConflictError):
            against(storage, message(name, *first), message(name, *second))
    else:
        against(storage, message(name, *first), message(name, *second))
        assert terms(storage, name) == expected


@GROUPS
def test_concurrent_first_appends_create_raft_group_only_once(storage: MeshStorage, name: str) -> None:
    against(storage, message(name, 1, 0, 0, log(1, 1)), message(name, 2, 0, 0, log(2, 1, 2)))
    assert terms(storage, name) == [2, 2]
    with storage.begin() as uow:
        rows = "SELECT count(*) FROM mesh_consensus_state"
        # The table has the initial row, which never changes, and the row of the new group.
        assert uow.session.connection().exec_driver_sql(rows).scalar_one() == 2


@GROUPS
def test_only_one_of_eight_concurrent_candidates_gets_vote_per_term(storage: MeshStorage, name: str) -> None:
    for term in range(1, ROUNDS + 1):
        works: list[Work] = [
            lambda uow, candidate=candidate, term=term: uow.consensus_log.group(name).vote(term, candidate)
            for candidate in "abcdefgh"
        ]
        outcomes = race(storage, *works)
        with storage.unit_of_work() as uow:
            state = uow.consensus_log.group(name).hard_state()
        assert state.term == term
        assert [outcome is None for outcome in outcomes] == [candidate == state.vote for candidate in "abcdefgh"]
        assert {type(outcome) for outcome in outcomes} == {type(None), ConflictError}


def test_install_snapshot_waits_for_concurrent_append_then_replaces_log(storage: MeshStorage) -> None:
    storage.run(message("", 1, 0, 0, log(1, 1, 2)))
    against(storage, message("", 1, 2, 1, log(1, 3)), lambda uow: uow.consensus_log.install_snapshot(3, 2, b"s"))
    assert terms(storage, "") == []
    assert storage.run(lambda uow: uow.consensus_log.hard_state()).snapshot_term == 2


@pytest.mark.parametrize(("how", "commit_index"), [("compact", 100), ("delete_range", 100), ("delete_range", 0)])
def test_log_append_does_not_wait_for_compaction_to_delete_entries(
    storage: MeshStorage, mesh_storage_url: str, how: str, commit_index: int
) -> None:
    """Another transaction locks one of the entries, so the deletion is still running during the append."""
    storage.run(message("", 1, 0, 0, log(1, *range(1, 101)), commit_index))
    works: dict[str, Work] = {
        "compact": lambda uow: uow.consensus_log.compact(50),
        "delete_range": lambda uow: uow.consensus_log.delete_range(1, 50),
    }
    with ThreadPoolExecutor(1) as threads:
        with psycopg.connect(mesh_storage_url) as holder:
            holder.execute("SELECT FROM mesh_consensus_log WHERE index = 10 FOR UPDATE")
            compacting = threads.submit(storage.run, works[how])
            assert eventually(lambda: waiting(storage) == 1, DEADLINE_S)
            with storage.begin(timeout=DEADLINE_S) as uow:
                uow.consensus_log.append(1, 101, "at once")
            assert not compacting.done()
        compacting.result(DEADLINE_S)
    assert len(terms(storage, "")) == 51


def lead(group: Any, rng: random.Random) -> None:
    state = group.hard_state()
    term, back = max(1, state.term + (rng.random() < 0.1)), rng.randrange(4)
    index = max(state.commit_index, state.last_index - back)
    entries = log(term, *range(index + 1, index + rng.randrange(1, 20)))
    group.append_entries(term, index, group.term(index), entries, index)


def compact(group: Any, _: random.Random) -> None:
    group.compact(max(0, group.hard_state().commit_index - 5))


def delete_the_end(group: Any, _: random.Random) -> None:
    state = group.hard_state()
    group.delete_range(max(state.commit_index + 1, state.last_index), LAST)


def read(group: Any, rng: random.Random) -> None:
    state = group.hard_state()
    index = rng.randint(state.snapshot_index, state.last_index + 1)
    entry = group.find(index)
    assert entry is None or entry.entry == {"of": entry.term, "at": index}
    found = group.range(state.snapshot_index, state.last_index)
    assert [each.index for each in found] == list(range(found[0].index, found[-1].index + 1) if found else [])
    assert [each.term for each in found] == sorted(each.term for each in found)


def verify(group: Any, _: random.Random) -> None:
    assert group.verify() == []


@pytest.mark.heavy
@GROUPS
def test_log_readers_see_consistent_entries_during_concurrent_writes(storage: MeshStorage, name: str) -> None:
    """Two leaders, a compactor, a thread that truncates the log, and three readers run concurrently."""
    over = Event()

    def repeat(step: Callable[[Any, random.Random], None], seed: int) -> int:
        rng, done = random.Random(seed), 0
        while not over.is_set():
            try:
                with storage.begin() as uow:
                    step(uow.consensus_log.group(name), rng)
                done += 1
            except ConflictError, NotFoundError:
                pass
        return done

    steps = (lead, lead, compact, delete_the_end, read, read, verify)
    with ThreadPoolExecutor(len(steps)) as threads:
        working = [threads.submit(repeat, step, seed) for seed, step in enumerate(steps)]
        time.sleep(SECONDS)
        over.set()
        counts = [each.result(20) for each in working]
    assert min(counts) > 0, counts
    terms(storage, name)


# Appends and deletes without Raft's leader checks


def stored(uow: UnitOfWork) -> list[tuple[int, int]]:
    return [(entry.term, entry.index) for entry in uow.consensus_log.range(1, LAST)]


@pytest.mark.parametrize("commit", [True, False])
def test_log_append_detects_concurrent_insert_by_service_that_takes_no_lock(
    storage: MeshStorage, mesh_storage_url: str, commit: bool
) -> None:
    """The unique index blocks the append, which fails if the other insert commits and succeeds otherwise."""
    storage.run(lambda uow: uow.consensus_log.append_many(log(1, 1)))
    with psycopg.connect(mesh_storage_url) as other, ThreadPoolExecutor(1) as threads:
        other.execute('INSERT INTO mesh_consensus_log (term, index, entry) VALUES (1, 2, \'{"of": 1, "at": 2}\')')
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


def test_only_one_of_several_concurrent_append_many_batches_is_stored(storage: MeshStorage) -> None:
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


def test_log_stays_contiguous_under_concurrent_appends_and_deletes(storage: MeshStorage) -> None:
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


def replace_entries(name, start, indexes):
    def replace(uow):
        uow.consensus_log.group(name).delete_range(start, LAST)
        uow.consensus_log.group(name).append_many(log(2, *indexes))

    return replace


@GROUPS
@pytest.mark.parametrize(
    ("start", "last", "expected"), [(5, 9, [8, 9]), (5, 6, []), (7, 9, [8, 9]), (7, 7, []), (6, 5, [])]
)
def test_blocked_deletion_of_uncommitted_prefix_deletes_the_entries_that_replaced_it(
    storage, name, start, last, expected
):
    group = storage.consensus_log.group(name)
    group.append_many(log(1, *range(5, 10)))
    replace = replace_entries(name, start, range(start, last + 1))
    assert against(storage, replace, lambda uow: uow.consensus_log.group(name).delete_range(5, 7)) == min(last, 7) - 4
    assert ([entry.index for entry in group.range(1, LAST)], group.verify()) == (expected, [])


@GROUPS
@pytest.mark.parametrize("last", [6, 9])
def test_partial_deletion_of_replaced_prefix_cannot_be_committed_but_can_be_retried(storage, name, last):
    def delete(uow):
        with pytest.raises(SerializationError, match="another writer changed the entries up to 7") as caught:
            uow.consensus_log.group(name).delete_range(5, 7)
        assert caught.value.retryable

    group = storage.consensus_log.group(name)
    group.append_many(log(1, *range(5, 10)))
    with pytest.raises(MeshStorageError):
        against(storage, replace_entries(name, 6, range(6, last + 1)), delete)
    assert terms(storage, name) == [1] + [2] * (last - 5)
    assert group.delete_range(5, 7) == min(last, 7) - 4


@GROUPS
def test_blocked_deletion_of_uncommitted_prefix_fails_if_the_log_now_begins_earlier(storage, name):
    storage.consensus_log.group(name).append_many(log(1, *range(5, 10)))
    replace = replace_entries(name, 5, range(1, 10))
    with pytest.raises(InvalidInputError, match="would leave a gap"):
        against(storage, replace, lambda uow: uow.consensus_log.group(name).delete_range(5, 7))
    assert terms(storage, name) == [2] * 9


@pytest.mark.one_server
def test_compacting_nothing_keeps_entries_that_another_writer_stores_meanwhile(storage):
    def replace(uow):
        uow.session.execute(text("LOCK TABLE mesh_consensus_log IN EXCLUSIVE MODE"))
        replace_entries("", 5, range(1, 10))(uow)

    storage.consensus_log.append_many(log(1, *range(5, 10)))
    against(storage, replace, lambda uow: uow.consensus_log.compact(0))
    assert terms(storage, "") == [2] * 9


@pytest.mark.one_server
@pytest.mark.parametrize("commit_index", [2, 6])
def test_deletion_of_prefix_fails_if_only_part_of_it_is_committed_meanwhile(storage, commit_index):
    def commit(uow):
        uow.session.execute(text("LOCK TABLE mesh_consensus_log IN EXCLUSIVE MODE"))
        uow.consensus_log.advance_commit(commit_index)
        uow.session.execute(text("INSERT INTO mesh_consensus_log (term, index, entry) VALUES (1, 10, '{}')"))

    storage.consensus_log.append_many(log(1, *range(1, 10)))
    with pytest.raises(SerializationError):
        against(storage, commit, lambda uow: uow.consensus_log.delete_range(1, 7))
    assert terms(storage, "") == [1] * 10
