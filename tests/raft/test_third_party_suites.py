"""Scenarios adapted from the storage tests of etcd, hashicorp/raft-wal and openraft.

Scenarios that test_store.py already covers are not repeated here.
"""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from mesh_storage import ConflictError, InvalidInputError
from tests.support import sync_api
from tests.support.helpers import LAST

# Shared fixtures
unchanged = sync_api.unchanged
uow = sync_api.uow


def log(entries: dict[int, int]) -> list[tuple[int, int, Any]]:
    """Return log entries for a mapping from index to term."""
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
    """Return a log that is compacted up to index 3 and has entries 4 and 5; each term equals its index."""
    group.append_entries(3, 0, 0, log({1: 1, 2: 2, 3: 3}), 3)
    group.compact(3)
    group.append_entries(5, 3, 3, log({4: 4, 5: 5}))
    return group


# etcd: reading and appending entries


@pytest.mark.parametrize(
    ("start", "end", "most", "found"),
    [
        (2, 5, None, [4, 5, 6]),  # Compacted entries are omitted.
        (3, 3, None, []),
        (4, 4, None, [4]),
        (4, 5, None, [4, 5]),
        (4, 6, None, [4, 5, 6]),
        (4, 6, 0, [4]),  # At least one entry is returned.
        (4, 6, 10, [4, 5]),  # Each entry is five characters long as JSON.
        (4, 6, 14, [4, 5]),
        (4, 6, 15, [4, 5, 6]),
    ],
)
def test_log_range_returns_expected_entries_in_etcd_scenarios(
    etcd: Any, start: int, end: int, most: int | None, found: list[int]
) -> None:
    etcd.append_entries(6, 5, 5, log({6: 6}))
    expected = [index for index in found if index <= end]
    assert [entry.index for entry in etcd.range(start, end, max_bytes=most)] == expected


@pytest.mark.parametrize(
    ("given", "there"),
    [
        ({1: 1, 2: 2}, {4: 4, 5: 5}),  # All given entries are already compacted.
        ({4: 4, 5: 5}, {4: 4, 5: 5}),
        ({4: 6, 5: 6}, {4: 6, 5: 6}),
        ({4: 4, 5: 5, 6: 5}, {4: 4, 5: 5, 6: 5}),
        # Two given entries are already compacted, and the third replaces the rest of the log.
        ({2: 2, 3: 3, 4: 5}, {4: 5}),
        ({4: 5}, {4: 5}),
        ({6: 5}, {4: 4, 5: 5, 6: 5}),
        ({7: 5}, None),  # This entry would leave a gap in the log.
    ],
)
def test_append_entries_produces_expected_log_in_etcd_scenarios(
    etcd: Any, given: dict[int, int], there: dict[int, int] | None
) -> None:
    before = min(given) - 1
    if there is None:
        with pytest.raises(ConflictError):
            etcd.append_entries(6, before, 5, log(given))
    else:
        etcd.append_entries(6, before, before, log(given))
        assert terms(etcd) == there


# hashicorp/raft-wal: StoreLogs and DeleteRange

STORED: dict[str, tuple[list[range], range | None]] = {
    "nothing": ([range(1, 1)], range(0)),
    "the first ones": ([range(1, 11)], range(1, 11)),
    "from 10,000 on": ([range(10_000, 10_010)], range(10_000, 10_010)),
    "more": ([range(1, 11), range(11, 21)], range(1, 21)),
    "many times": ([range(start, start + 50) for start in range(1, 1000, 50)], range(1, 1001)),
    "a gap": ([range(1, 11), range(12, 21)], None),
    "a gap inside a batch": ([range(1, 4, 2)], None),
}


@pytest.mark.parametrize("case", STORED)
def test_append_many_accepts_only_contiguous_entries_in_raft_wal_scenarios(group: Any, case: str) -> None:
    *before, last = STORED[case][0]
    for each in before:
        group.append_many((1, index, index) for index in each)
    expected = STORED[case][1]
    if expected is None:
        with pytest.raises(ConflictError):
            group.append_many((1, index, index) for index in last)
        assert group.count() == sum(map(len, before))
    else:
        group.append_many((1, index, index) for index in last)
        assert [entry.entry for entry in group.range(1, LAST)] == list(expected)
        assert ends(group) == ((expected[0], expected[-1]) if expected else (0, 0))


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
def test_delete_range_trims_only_head_or_tail_in_raft_wal_scenarios(group: Any, case: str) -> None:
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


# openraft: the first index, last index and compaction boundary after each operation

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
def test_hard_state_reports_expected_indexes_in_openraft_scenarios(group: Any, case: str) -> None:
    act, expected = OPENRAFT[case]
    group.append_many((1, index, "") for index in range(1, 11))
    group.advance_commit(10 if case.startswith("purge") else 5)
    act(group)
    state = group.hard_state()
    assert (state.first_index, state.last_index, state.snapshot_index) == expected
    assert state.last_term == 1
