"""Tests of the Raft store with the sync and async APIs, for the default group and a named group."""

import pickle
from typing import Any

import psycopg
import pytest

from mesh_storage import (
    ConflictError,
    HardState,
    InvalidInputError,
    LogEntry,
    MeshStorage,
    MeshStorageError,
    NotFoundError,
    Snapshot,
)
from tests.support import both_apis, reusable_database
from tests.support.helpers import LAST, Raw

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage
unchanged = both_apis.unchanged
uow = both_apis.uow

NOTHING = HardState(0, None, 0, 0, 0, 0, 0, 0)


def log(*terms: int, first: int = 1) -> list[tuple[int, int, Any]]:
    """Return log entries with the given terms; each payload records its index and term."""
    return [(term, index, {"at": index, "of": term}) for index, term in enumerate(terms, first)]


def terms(group: Any) -> list[int]:
    return [entry.term for entry in group.range(1, LAST)]


@pytest.fixture(params=["", "shard-1"])
def group(request: pytest.FixtureRequest, uow: Any) -> Any:
    """Return the log of a Raft group, in a unit of work that is never committed."""
    return uow.consensus_log.group(request.param) if request.param else uow.consensus_log


# Hard state and votes


def test_new_raft_group_has_zero_state_and_no_vote(group: Any) -> None:
    assert group.hard_state() == NOTHING
    assert (group.snapshot(), group.verify(), group.count(), group.range(0, LAST)) == (None, [], 0, [])
    assert (group.first_index(), group.last_index(), group.last_term(), group.term(0)) == (0, 0, 0, 0)


def test_vote_is_granted_to_one_candidate_per_term(group: Any) -> None:
    group.vote(3, "a")
    before = group.hard_state()
    group.vote(3, "a")
    assert group.hard_state() == before
    assert (before.term, before.vote) == (3, "a")
    for term, candidate in ((3, "b"), (2, "a"), (2, "b"), (0, "a")):
        with pytest.raises(ConflictError):
            group.vote(term, candidate)
    for term in (4, LAST):
        group.vote(term, "b")
        assert (group.hard_state().term, group.hard_state().vote) == (term, "b")


def test_append_entries_with_higher_term_clears_vote(group: Any) -> None:
    group.vote(3, "a")
    assert group.append_entries(3, 0, 0, []).vote == "a"
    state = group.append_entries(4, 0, 0, [])
    assert (state.term, state.vote) == (4, None)
    group.vote(4, "b")


@pytest.mark.parametrize(("entry", "given"), [([1, "x"], "a list of 2"), ((1, "x"), "a tuple of 2"), ("abc", "str")])
def test_append_entries_rejects_malformed_entry_and_names_its_type(group: Any, entry: Any, given: str) -> None:
    with pytest.raises(InvalidInputError, match=rf"LogEntry or \(term, index, entry\), not {given}$"):
        group.append_entries(1, 0, 0, [entry])


def test_append_entries_accepts_entry_given_as_list(group: Any) -> None:
    assert group.append_entries(1, 0, 0, [[1, 1, "x"]]).last_index == 1
    assert group.range(1, 1)[0].entry == "x"


# Handling of AppendEntries messages by a follower

# Each case has the initial terms, the commit index, the message, and the expected terms and commit index (None if the
# message is rejected).
FOLLOWED: dict[str, tuple[list[int], int, tuple[Any, ...], tuple[list[int], int] | None]] = {
    "the first entries": ([], 0, (1, 0, 0, log(1, 1)), ([1, 1], 0)),
    "more at the end": ([1, 1], 0, (2, 2, 1, log(2, first=3)), ([1, 1, 2], 0)),
    "a heartbeat": ([1, 1], 0, (1, 2, 1, []), ([1, 1], 0)),
    "the same again": ([1, 1, 2], 0, (2, 0, 0, log(1, 1, 2)), ([1, 1, 2], 0)),
    "a late and shorter message": ([1, 1, 2, 2], 0, (2, 1, 1, log(1, first=2)), ([1, 1, 2, 2], 0)),
    "what overlaps and goes on": ([1, 1], 0, (2, 1, 1, log(1, 2, first=2)), ([1, 1, 2], 0)),
    "another end": ([1, 1, 2, 2], 0, (3, 2, 1, log(3, first=3)), ([1, 1, 3], 0)),
    "another end behind the same entries": ([1, 1, 2, 2], 0, (3, 0, 0, log(1, 1, 3)), ([1, 1, 3], 0)),
    "all anew": ([1, 1], 0, (2, 0, 0, log(2)), ([2], 0)),
    "a commit index": ([1, 1], 0, (1, 2, 1, [], 2), ([1, 1], 2)),
    "a commit index beyond what was sent": ([1, 1, 1], 0, (1, 1, 1, log(1, first=2), 9), ([1, 1, 1], 2)),
    "a lower commit index": ([1, 1], 2, (1, 2, 1, [], 1), ([1, 1], 2)),
    "another end behind the commit index": ([1, 1, 2], 2, (3, 2, 1, log(3, first=3), 2), ([1, 1, 3], 2)),
    "another end at the commit index": ([1, 1, 2], 2, (3, 1, 1, log(3, first=2)), None),
    "a term that is over": ([1, 2], 0, (1, 2, 2, []), None),
    "a gap": ([1, 1], 0, (1, 3, 1, log(1, first=4)), None),
    "another previous term": ([1, 1], 0, (2, 2, 2, log(2, first=3)), None),
    "a previous term before the first": ([1, 1], 0, (2, 0, 1, log(2)), None),
    "a gap in what was sent": ([1], 0, (1, 1, 1, [(1, 2, 0), (1, 4, 0)]), None),
    "a gap before what was sent": ([1], 0, (1, 1, 1, log(1, first=3)), None),
    "falling terms": ([1], 0, (3, 1, 1, log(3, 2, first=2)), None),
    "an entry of a term to come": ([1], 0, (2, 1, 1, log(3, first=2)), None),
}


@pytest.mark.parametrize("case", FOLLOWED)
def test_append_entries_follows_raft_rules_for_followers(group: Any, case: str) -> None:
    there, committed, message, expected = FOLLOWED[case]
    if there:
        group.append_many(log(*there))
    group.advance_commit(committed)
    before = group.hard_state()
    if expected is None:
        with pytest.raises(ConflictError) as refused:
            group.append_entries(*message)
        assert not refused.value.retryable
        assert (terms(group), group.hard_state()) == (there, before)
    else:
        state = group.append_entries(*message)
        assert (terms(group), state.commit_index) == expected
        assert state == group.hard_state()
        assert state.term == message[0]
    assert [entry.entry for entry in group.range(1, LAST)] == [entry for *_, entry in log(*terms(group))]
    assert group.verify() == []


def test_json_and_bytes_log_entries_round_trip_unchanged(group: Any) -> None:
    values = [b"", b"\x00\xff", None, "null", {"a": [1, None]}, b"null", 1.5, "", bytes(100_000)]
    group.append_entries(1, 0, 0, [(1, index, value) for index, value in enumerate(values, 1)])
    last = len(values)
    group.append_many([LogEntry(term=1, index=last + 1, entry=b"many"), (1, last + 2, None)])
    assert group.append(1, last + 3, b"one").entry == b"one"
    found = [entry.entry for entry in group.range(1, LAST)]
    assert found == [*values, b"many", None, b"one"]
    assert [type(each) for each in found[:last]] == [type(each) for each in values]
    assert group.get(2).entry == group.find(2).entry == b"\x00\xff"
    assert list(vars(group.get(2))) == ["term", "index", "entry", "created_at", "data"]
    assert pickle.loads(pickle.dumps(group.get(2))).entry == b"\x00\xff"  # noqa: S301 - trusted data
    assert group.append(1, 2, b"\x00\xff").index == 2
    for index, other in ((2, "\x01"), (2, None), (2, b"\x00"), (3, b"null"), (4, b"null")):
        with pytest.raises(ConflictError):
            group.append(1, index, other)


# Reads


def test_log_range_respects_max_bytes_but_returns_at_least_one_entry(group: Any) -> None:
    group.append_entries(1, 0, 0, [(1, index, bytes(100)) for index in range(1, 11)])

    def read(start: int, end: int, most: int) -> list[int]:
        return [entry.index for entry in group.range(start, end, max_bytes=most)]

    assert read(1, 10, 0) == read(1, 10, 199) == [1]
    assert read(1, 10, 200) == [1, 2]
    assert read(3, 10, 350) == [3, 4, 5]
    assert read(3, 4, LAST) == [3, 4]
    assert read(-5, LAST, LAST) == list(range(1, 11))
    assert read(11, 12, 100) == read(4, 3, 100) == group.range(5, 4) == []


def test_term_lookup_works_down_to_compaction_boundary(group: Any) -> None:
    group.append_entries(3, 0, 0, log(1, 2, 2, 3), 4)
    assert [group.term(index) for index in range(5)] == [0, 1, 2, 2, 3]
    group.compact(2)
    assert [group.term(index) for index in (2, 3, 4)] == [2, 2, 3]
    for index in (-1, 0, 1, 5, LAST):
        with pytest.raises(NotFoundError) as error:
            group.term(index)
        assert (error.value.entity, error.value.key) == ("LogEntry", index)


# The commit index, compaction and snapshots


def test_advance_commit_never_lowers_commit_index_or_passes_last_entry(group: Any) -> None:
    group.append_many(log(1, 1, 1))
    group.advance_commit(2)
    group.advance_commit(1)
    assert group.hard_state().commit_index == 2
    with pytest.raises(ConflictError):
        group.advance_commit(4)
    assert group.hard_state().commit_index == 2


def test_compact_deletes_committed_entries_and_records_boundary(group: Any) -> None:
    group.append_entries(2, 0, 0, log(1, 1, 2, 2), 3)
    with pytest.raises(ConflictError):
        group.compact(4)
    group.compact(2)
    assert group.hard_state() == HardState(2, None, 3, 2, 1, 3, 4, 2)
    assert ([entry.index for entry in group.range(1, LAST)], group.count(), group.find(2)) == ([3, 4], 2, None)
    for index in (2, 1):
        group.compact(index)
        assert group.hard_state() == HardState(2, None, 3, 2, 1, 3, 4, 2)
    assert (group.first_index(), group.last_index(), group.verify()) == (3, 4, [])


def test_fully_compacted_log_continues_at_next_index(group: Any) -> None:
    group.append_entries(2, 0, 0, log(1, 2), 2)
    group.compact(2)
    assert group.hard_state() == HardState(2, None, 2, 2, 2, 3, 2, 2)
    assert (group.first_index(), group.last_index(), group.last_term(), group.count()) == (0, 2, 2, 0)
    for term, index in ((2, 1), (2, 2), (2, 4), (1, 3)):
        with pytest.raises(ConflictError):
            group.append(term, index, "of a leader that is no more")
    with pytest.raises(ConflictError):
        group.append_entries(2, 2, 1, log(2, first=3))
    # Entries that were already compacted are assumed to match.
    assert group.append_entries(2, 0, 0, log(1, 2, 2)).last_index == 3
    group.append(2, 4, "next")
    assert terms(group) == [2, 2]


def test_install_snapshot_replaces_log_that_ends_before_snapshot(group: Any) -> None:
    group.append_many(log(1, 1))
    group.vote(3, "a")
    group.install_snapshot(10, 2, b"ten")
    assert group.hard_state() == HardState(3, "a", 10, 10, 2, 11, 10, 2)
    assert (group.snapshot(), group.range(1, LAST)) == (Snapshot(10, 2, b"ten"), [])
    group.install_snapshot(10, 2, b"ten again")
    assert group.append_entries(3, 10, 2, log(3, first=11)).last_index == 11
    group.install_snapshot(20, 4, b"")
    assert group.hard_state() == HardState(4, None, 20, 20, 4, 21, 20, 4)
    for index, term in ((19, 4), (20, 3), (20, 5)):
        with pytest.raises(ConflictError):
            group.install_snapshot(index, term, b"other")
    assert (group.snapshot(), group.verify()) == (Snapshot(20, 4, b""), [])


@pytest.mark.parametrize(("index", "term", "left"), [(2, 1, [2, 2]), (2, 2, []), (4, 2, [])])
def test_install_snapshot_keeps_later_entries_only_if_term_matches(
    group: Any, index: int, term: int, left: list[int]
) -> None:
    group.append_entries(2, 0, 0, log(1, 1, 2, 2), 1)
    group.install_snapshot(index, term, b"data")
    assert (group.snapshot(), terms(group)) == (Snapshot(index, term, b"data"), left)
    state = group.hard_state()
    assert (state.commit_index, state.snapshot_index, state.last_index) == (index, index, index + len(left))
    assert group.append(3, index + len(left) + 1, "next").term == 3
    assert group.verify() == []


def test_install_snapshot_rejects_snapshot_that_contradicts_committed_entry(group: Any) -> None:
    group.append_entries(2, 0, 0, log(1, 1, 2), 2)
    with pytest.raises(ConflictError):
        group.install_snapshot(2, 2, b"wrong")
    assert (terms(group), group.snapshot()) == ([1, 1, 2], None)


# Interaction of `append` and `delete_range` with the commit index


def test_delete_range_removes_committed_entries_only_from_start_of_log(group: Any) -> None:
    group.append_entries(2, 0, 0, log(1, 1, 2, 2), 2)
    for start, end in ((1, LAST), (1, 3), (2, LAST)):
        with pytest.raises(ConflictError):
            group.delete_range(start, end)
    assert group.delete_range(4, LAST) == 1
    assert group.delete_range(0, 2) == 2
    assert group.hard_state() == HardState(2, None, 2, 2, 1, 3, 3, 2)
    group.append(2, 4, "next")
    group.advance_commit(4)
    with pytest.raises(ConflictError):
        group.delete_range(4, 4)
    assert group.delete_range(0, LAST) == 2
    with pytest.raises(ConflictError):
        group.append(2, 9, "a gap")
    group.append(2, 5, "next")


def test_deleting_log_prefix_records_compaction_boundary(group: Any) -> None:
    group.append_many(log(1, 2, 2, 3))
    assert group.delete_range(1, 2) == 2
    assert group.hard_state() == HardState(3, None, 0, 2, 2, 3, 4, 3)
    assert group.term(2) == 2
    with pytest.raises(ConflictError):
        group.append_entries(3, 2, 1, [])
    group.append_entries(3, 2, 2, log(2, first=3), 3)
    assert group.delete_range(1, 3) == 1


def test_log_starting_at_arbitrary_index_has_unknown_boundary_term(group: Any) -> None:
    group.append(5, 100, "first")
    assert group.hard_state() == HardState(5, None, 0, 99, 0, 100, 100, 5)
    with pytest.raises(NotFoundError):
        group.term(99)
    assert group.append_entries(5, 99, 4, log(5, 5, first=100)).last_index == 101


# Named groups, and clients that do not support groups


def test_raft_groups_are_isolated_from_each_other(uow: Any) -> None:
    names = ["", "a", "A", "ä", "a b"]
    for number, name in enumerate(names, 1):
        uow.consensus_log.group(name).append_entries(number, 0, 0, log(*[number] * number), number)
    for number, name in enumerate(names, 1):
        group = uow.consensus_log.group("other").group(name)
        assert (terms(group), group.count(), group.hard_state().commit_index) == ([number] * number, number, number)
    assert uow.consensus_log.delete_range(1, LAST) == 1
    assert sorted(uow.consensus_log.groups()) == sorted(names)
    assert uow.consensus_log.groups()[0] == ""
    assert uow.consensus_log.group("a").count() == 2


def test_default_raft_group_is_shared_with_legacy_go_service(storage: MeshStorage, raw: Raw) -> None:
    insert = "INSERT INTO mesh_consensus_log (term, index, entry) VALUES (%s, %s, %s)"
    raw.execute(insert, (1, 1, '{"go": 1}'))
    with storage.begin() as uow:
        log = uow.consensus_log
        assert (log.hard_state().term, log.hard_state().last_index, log.get(1).entry) == (1, 1, {"go": 1})
        log.append_entries(2, 1, 1, [(2, 2, {"python": 2}), (2, 3, "x")], 2)
        log.group("other").append(7, 7, "of another group")
    entries = raw.execute("SELECT term, index, entry FROM mesh_consensus_log ORDER BY index").fetchall()
    assert entries == [(1, 1, {"go": 1}), (2, 2, {"python": 2}), (2, 3, "x")]
    raw.execute("DELETE FROM mesh_consensus_log WHERE index >= 3")
    raw.execute(insert, (3, 3, '"again"'))
    raw.execute(insert, (3, 4, '"more"'))
    with storage.begin() as uow:
        state = uow.consensus_log.hard_state()
        assert (state.term, state.commit_index, state.last_index, state.last_term) == (3, 2, 4, 3)
        uow.consensus_log.append(3, 5, "python")
        assert (uow.consensus_log.last_index(), uow.consensus_log.verify()) == (5, [])


# Corrupt Raft state


def test_verify_reports_each_broken_raft_invariant_with_its_index(storage: MeshStorage, raw: Raw) -> None:
    storage.run(lambda uow: uow.consensus_log.append_entries(2, 0, 0, log(1, 1, 2, 2, 2, 2), 4))
    storage.run(lambda uow: uow.consensus_log.install_snapshot(1, 1, b""))

    def broken() -> list[str]:
        with storage.unit_of_work(read_only=True) as uow:
            return [each.partition(":")[0] + each.partition(":")[2] for each in uow.consensus_log.verify()]

    assert broken() == []
    raw.execute("DELETE FROM mesh_consensus_log WHERE index = 5")
    assert broken() == ["gap entry 6 follows index 4"]
    raw.execute("INSERT INTO mesh_consensus_log (term, index, entry) VALUES (0, 5, '0')")
    assert broken() == ["falling term entry 5 has term 0, but the preceding entry has term 2"]
    raw.execute("DELETE FROM mesh_consensus_log WHERE index >= 3")
    assert broken() == ["lost entry 3 to 4 are committed, but the log ends at 2"]
    raw.execute("UPDATE mesh_consensus_groups SET snapshot_index = 2")
    assert "lost boundary there is a snapshot of index 2, but the log begins after 1" in broken()
    raw.execute("DELETE FROM mesh_consensus_state")
    assert broken() == ["lost state the term, vote and commit index are gone"]


@pytest.mark.parametrize("name", ["", "group"])
def test_vote_fails_when_stored_term_and_vote_are_missing(storage: MeshStorage, raw: Raw, name: str) -> None:
    storage.run(lambda uow: uow.consensus_log.group(name).vote(1, "a"))
    raw.execute("DELETE FROM mesh_consensus_state")
    with pytest.raises(MeshStorageError, match=f"the term and vote of group '{name}' are lost"):
        storage.run(lambda uow: uow.consensus_log.group(name).vote(1, "b"))


@pytest.mark.parametrize(
    "wrong",
    [
        "term = -1",
        "vote = ''",
        "commit_index = -1",
        "commit_index = last_index + 1",
        "snapshot_index = commit_index + 1",
        "snapshot_index = -1",
        "last_index = commit_index - 1",
    ],
)
def test_check_constraints_reject_invalid_raft_state(storage: MeshStorage, raw: Raw, wrong: str) -> None:
    storage.run(lambda uow: uow.consensus_log.append_entries(2, 0, 0, log(1, 1, 2), 2))
    with pytest.raises(psycopg.errors.CheckViolation):
        raw.execute(f"UPDATE mesh_consensus_state SET {wrong}".encode())
