"""A snapshot just before the first entry keeps the log, although the term at its index is unknown."""

import pytest

from mesh_storage import MeshStorageError
from tests.support import both_apis

storage = both_apis.storage


def append(log, term, first, last):
    log.append_many([(term, index, {}) for index in range(first, last + 1)])


def list_indexes(log):
    return [entry.index for entry in log.range(1, 1000)]


@pytest.mark.parametrize("group", ["", "shard"])
@pytest.mark.parametrize(("term", "commit_index"), [(1, 0), (2, 0), (2, 103)])
def test_snapshot_just_before_the_first_entry_keeps_the_log(storage, group, term, commit_index):
    log = storage.consensus_log.group(group)
    append(log, 2, 101, 103)
    log.advance_commit(commit_index)
    log.install_snapshot(100, term, b"state")
    assert (list_indexes(log), log.term(100), log.last_index(), log.verify()) == ([101, 102, 103], term, 103, [])


def test_snapshot_after_a_compaction_by_the_go_service_keeps_the_log(storage, raw):
    raw.execute("INSERT INTO mesh_consensus_log (term, index, entry) SELECT 2, n, '{}' FROM generate_series(1, 103) n")
    raw.execute("DELETE FROM mesh_consensus_log WHERE index <= 100")
    storage.consensus_log.install_snapshot(100, 2, b"state")
    assert (list_indexes(storage.consensus_log), storage.consensus_log.verify()) == ([101, 102, 103], [])


def test_snapshot_of_a_later_term_removes_only_uncommitted_entries(storage):
    uncommitted, committed = map(storage.consensus_log.group, ("uncommitted", "committed"))
    for log in (uncommitted, committed):
        append(log, 2, 101, 103)
    committed.advance_commit(103)
    uncommitted.install_snapshot(100, 3, b"state")
    with pytest.raises(MeshStorageError):
        committed.install_snapshot(100, 3, b"state")
    assert (list_indexes(uncommitted), list_indexes(committed)) == ([], [101, 102, 103])
