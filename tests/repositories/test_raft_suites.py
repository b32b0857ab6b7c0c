"""What the tests of other Raft stores ask for, in our own words: the storage of etcd, the log stores of hashicorp/raft,
the suite of openraft, and the journal of PySyncObj."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from mesh_storage import ConflictError, InvalidInputError, MeshStorage, NotFoundError, Snapshot
from tests.given import LAST


def log(entries: dict[int, int]) -> list[tuple[int, int, Any]]:
    """Return entries of these terms by index."""
    return [(term, index, f"{term}/{index}") for index, term in entries.items()]


def terms(group: Any) -> dict[int, int]:
    return {entry.index: entry.term for entry in group.range(1, LAST)}


def ends(group: Any) -> tuple[int, int]:
    return group.first_index(), group.last_index()


@pytest.fixture(params=["", "group"])
def group(request: pytest.FixtureRequest, uow: Any) -> Any:
    return uow.consensus_log.group(request.param)


@pytest.fixture
def etcd(group: Any) -> Any:
    """Return a log of the entries 4 and 5 behind a boundary at 3; each index has the same term."""
    group.append_entries(3, 0, 0, log({1: 1, 2: 2, 3: 3}), 3)
    group.compact(3)
    group.append_entries(5, 3, 3, log({4: 4, 5: 5}))
    return group


# etcd: Term, Entries, FirstIndex, LastIndex, Compact, CreateSnapshot, Append, ApplySnapshot


@pytest.mark.parametrize(("index", "term"), [(2, None), (3, 3), (4, 4), (5, 5), (6, None)])
def test_etcd_term(etcd: Any, index: int, term: int | None) -> None:
    if term is None:
        with pytest.raises(NotFoundError):
            etcd.term(index)
    else:
        assert etcd.term(index) == term


@pytest.mark.parametrize(
    ("start", "end", "most", "found"),
    [
        (2, 5, None, [4, 5, 6]),  # what is compacted is left out
        (3, 3, None, []),
        (4, 4, None, [4]),
        (4, 5, None, [4, 5]),
        (4, 6, None, [4, 5, 6]),
        (4, 6, 0, [4]),  # at least one
        (4, 6, 10, [4, 5]),  # each has five characters as JSON
        (4, 6, 14, [4, 5]),
        (4, 6, 15, [4, 5, 6]),
    ],
)
def test_etcd_entries(etcd: Any, start: int, end: int, most: int | None, found: list[int]) -> None:
    etcd.append_entries(6, 5, 5, log({6: 6}))
    expected = [index for index in found if index <= end]
    assert [entry.index for entry in etcd.range(start, end, max_bytes=most)] == expected


def test_etcd_first_and_last_index(etcd: Any) -> None:
    assert ends(etcd) == (4, 5)
    etcd.append_entries(5, 5, 5, log({6: 5}), 6)
    etcd.compact(4)
    assert ends(etcd) == (5, 6)


@pytest.mark.parametrize(("index", "boundary"), [(2, 3), (3, 3), (4, 4), (5, 5)])
def test_etcd_compact(etcd: Any, index: int, boundary: int) -> None:
    etcd.advance_commit(5)
    etcd.compact(index)
    etcd.compact(index)
    state = etcd.hard_state()
    assert (state.snapshot_index, state.snapshot_term, state.last_index) == (boundary, boundary, 5)
    assert len(terms(etcd)) == 5 - boundary


@pytest.mark.parametrize("index", [4, 5])
def test_etcd_create_snapshot(etcd: Any, index: int) -> None:
    etcd.install_snapshot(index, etcd.term(index), b"data")
    assert etcd.snapshot() == Snapshot(index, index, b"data")
    assert etcd.hard_state().last_index == 5


@pytest.mark.parametrize(
    ("given", "there"),
    [
        ({1: 1, 2: 2}, {4: 4, 5: 5}),  # all of it is compacted
        ({4: 4, 5: 5}, {4: 4, 5: 5}),
        ({4: 6, 5: 6}, {4: 6, 5: 6}),
        ({4: 4, 5: 5, 6: 5}, {4: 4, 5: 5, 6: 5}),
        ({2: 2, 3: 3, 4: 5}, {4: 5}),  # a part of it is compacted, and it replaces the rest
        ({4: 5}, {4: 5}),
        ({6: 5}, {4: 4, 5: 5, 6: 5}),
        ({7: 5}, None),  # a gap
    ],
)
def test_etcd_append(etcd: Any, given: dict[int, int], there: dict[int, int] | None) -> None:
    before = min(given) - 1
    if there is None:
        with pytest.raises(ConflictError):
            etcd.append_entries(6, before, 5, log(given))
    else:
        etcd.append_entries(6, before, before, log(given))
        assert terms(etcd) == there


def test_etcd_apply_snapshot(group: Any) -> None:
    group.install_snapshot(4, 4, b"four")
    with pytest.raises(ConflictError):
        group.install_snapshot(3, 3, b"three")
    assert group.snapshot() == Snapshot(4, 4, b"four")


# hashicorp/raft-boltdb: the log, and the stable store of term and vote


def test_boltdb_log(group: Any) -> None:
    assert ends(group) == (0, 0)
    with pytest.raises(NotFoundError):
        group.get(1)
    group.append(1, 1, b"log1")
    group.append_many([(1, 2, b"log2"), (1, 3, b"log3")])
    assert [group.get(index).entry for index in (1, 2, 3)] == [b"log1", b"log2", b"log3"]
    assert ends(group) == (1, 3)
    assert group.delete_range(1, 2) == 2
    assert (group.find(1), group.find(2), group.get(3).entry) == (None, None, b"log3")


def test_boltdb_stable_store(storage: MeshStorage) -> None:
    assert storage.run(lambda uow: uow.consensus_log.hard_state()).vote is None
    storage.run(lambda uow: uow.consensus_log.vote(LAST, "hello"))
    state = storage.run(lambda uow: uow.consensus_log.hard_state())
    assert (state.term, state.vote) == (LAST, "hello")


# hashicorp/raft-wal: StoreLogs and DeleteRange

STORED: dict[str, tuple[list[range], range | None]] = {
    "nothing": ([range(1, 1)], range(0)),
    "the first ones": ([range(1, 11)], range(1, 11)),
    "from 10,000 on": ([range(10_000, 10_010)], range(10_000, 10_010)),
    "more": ([range(1, 11), range(11, 21)], range(1, 21)),
    "many times": ([range(start, start + 50) for start in range(1, 1000, 50)], range(1, 1001)),
    "a gap": ([range(1, 11), range(12, 21)], None),
}


@pytest.mark.parametrize("case", STORED)
def test_wal_store_logs(group: Any, case: str) -> None:
    *before, last = STORED[case][0]
    for each in before:
        group.append_many((1, index, index) for index in each)
    expected = STORED[case][1]
    if expected is None:
        with pytest.raises(ConflictError):
            group.append_many((1, index, index) for index in last)
    else:
        group.append_many((1, index, index) for index in last)
        assert [entry.entry for entry in group.range(1, LAST)] == list(expected)
        assert ends(group) == ((expected[0], expected[-1]) if expected else (0, 0))


def test_wal_gap_inside_a_batch(group: Any) -> None:
    with pytest.raises(ConflictError):
        group.append_many([(1, 1, 0), (1, 3, 0)])
    assert ends(group) == (0, 0)


DELETED: dict[str, tuple[int, int, Iterable[int] | None]] = {
    "an empty range": (150, 140, range(100, 201)),
    "before the head": (1, 99, range(100, 201)),
    "after the tail": (201, 300, range(100, 201)),
    "from the middle": (120, 130, None),
    "the head": (1, 149, range(150, 201)),
    "the head exactly": (100, 100, range(101, 201)),
    "all by the head": (1, 200, ()),
    "the tail": (150, LAST, range(100, 150)),
    "the last one": (200, 200, range(100, 200)),
    "all by the tail": (100, LAST, ()),
}


@pytest.mark.parametrize("case", DELETED)
def test_wal_delete_range(group: Any, case: str) -> None:
    group.append_many((1, index, "x") for index in range(100, 201))
    start, end, left = DELETED[case]
    if left is None:
        with pytest.raises(InvalidInputError):
            group.delete_range(start, end)
        return
    expected = list(left)
    assert group.delete_range(start, end) == 101 - len(expected)
    assert list(terms(group)) == expected
    assert ends(group) == ((expected[0], expected[-1]) if expected else (0, 0))
    assert (group.find(99), group.find(201)) == (None, None)
    following = (expected or [999])[-1] + 1
    assert group.append(1, following, "next").index == following


def test_wal_stays_as_it_is_when_it_is_opened_again(storage: MeshStorage, mesh_storage_url: str) -> None:
    storage.run(lambda uow: uow.consensus_log.append_entries(2, 0, 0, log({1: 1, 2: 2}), 1))
    before = storage.run(lambda uow: (uow.consensus_log.hard_state(), terms(uow.consensus_log)))
    with MeshStorage.open(mesh_storage_url) as again, again.begin() as uow:
        assert (uow.consensus_log.hard_state(), terms(uow.consensus_log)) == before


# openraft: the state of a log after each of its operations: first, last, boundary

OPENRAFT: dict[str, tuple[Callable[[Any], object], tuple[int, int, int]]] = {
    "nothing": (lambda _: None, (1, 10, 0)),
    "purge nothing": (lambda group: group.compact(0), (1, 10, 0)),
    "purge up to 5": (lambda group: group.compact(5), (6, 10, 5)),
    "purge all": (lambda group: group.compact(10), (11, 10, 10)),
    "purge beyond the end": (lambda group: group.install_snapshot(20, 1, b""), (21, 20, 20)),
    "truncate after 7": (lambda group: group.delete_range(8, LAST), (1, 7, 0)),
    "truncate after the end": (lambda group: group.delete_range(11, LAST), (1, 10, 0)),
    "append": (lambda group: group.append(1, 11, ""), (1, 11, 0)),
}


@pytest.mark.parametrize("case", OPENRAFT)
def test_openraft_log_state(group: Any, case: str) -> None:
    act, expected = OPENRAFT[case]
    group.append_many((1, index, "") for index in range(1, 11))
    group.advance_commit(10 if case.startswith("purge") else 5)
    act(group)
    state = group.hard_state()
    assert (state.first_index, state.last_index, state.snapshot_index) == expected
    assert state.last_term == 1


def test_openraft_reads(group: Any) -> None:
    group.append_many((1, index, "") for index in range(1, 11))
    group.advance_commit(10)
    assert [entry.index for entry in group.range(5, 7)] == [5, 6, 7]
    assert group.range(5, 4) == []
    group.compact(5)
    assert (group.find(5), group.find(11)) == (None, None)
    assert group.get(6).index == 6


def test_openraft_saves_a_vote(group: Any) -> None:
    group.vote(100, "10")
    assert (group.hard_state().term, group.hard_state().vote) == (100, "10")


# PySyncObj: the journal keeps what it had when it is opened again


def test_pysyncobj_journal(storage: MeshStorage) -> None:
    def act(work: Callable[[Any], object]) -> list[bytes]:
        storage.run(lambda uow: work(uow.consensus_log))
        with storage.unit_of_work() as uow:
            return [entry.entry for entry in uow.consensus_log.range(1, LAST)]

    assert act(lambda journal: journal.append_many((0, n, b"cmd%d" % n) for n in (1, 2, 3))) == [
        b"cmd1",
        b"cmd2",
        b"cmd3",
    ]
    assert act(lambda journal: journal.delete_range(3, LAST)) == [b"cmd1", b"cmd2"]
    assert act(lambda journal: journal.delete_range(1, 1)) == [b"cmd2"]


# The costs


@pytest.mark.parametrize("name", ["", "group"])
def test_a_call_reads_a_few_rows_however_long_the_log_is(storage: MeshStorage, name: str) -> None:
    """PostgreSQL knows nothing of the tables yet, and a long transaction keeps what was there before."""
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
