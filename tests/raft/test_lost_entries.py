"""Tests of Raft logs that lack entries, or begin after their snapshot."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import defer

from mesh_storage import CompactedError, ConflictError, LogEntry, MeshStorageError
from mesh_storage.testing import LogEntryFactory
from tests.support import both_apis
from tests.support.helpers import refused

storage = both_apis.storage


def test_leader_appends_after_a_snapshot_of_the_whole_log(storage, mesh_storage):
    log = storage.consensus_log
    log.install_snapshot(2, 3, b"")
    assert (log.first_index(), log.last_index(), log.last_term()) == (0, 2, 3)
    with pytest.raises(ConflictError, match="last_index"):
        log.append_entries(4, 0, 0, [(4, 1, "dropped")])
    log.append_entries(3, log.last_index(), log.last_term(), [(3, log.last_index() + 1, "kept")])
    assert log.get(3).entry == "kept"
    with mesh_storage.begin() as uow:
        assert LogEntryFactory.create(uow=uow).index == 4


@pytest.mark.parametrize("group", ["", "shard"])
@pytest.mark.parametrize("remove", [lambda log: log.compact(4), lambda log: log.delete_range(1, 6)])
def test_snapshot_that_the_log_does_not_continue_is_refused(storage, group, remove):
    log = storage.consensus_log.group(group)
    log.append_entries(1, 0, 0, [(1, index, index) for index in range(1, 7)], commit_index=6)
    log.install_snapshot(2, 1, b"at 2")
    log.compact(2)
    assert log.snapshot().data == b"at 2"
    remove(log)
    with pytest.raises(CompactedError, match=r"index 2.*install_snapshot"):
        log.snapshot()
    log.install_snapshot(6, 1, b"at 6")
    assert log.snapshot().data == b"at 6"


def test_snapshot_is_refused_after_another_client_deleted_the_next_entry(storage, raw):
    log = storage.consensus_log
    log.append_entries(1, 0, 0, [(1, index, index) for index in range(1, 7)], commit_index=6)
    log.install_snapshot(2, 1, b"at 2")
    raw.execute("DELETE FROM mesh_consensus_log WHERE index <= 4")
    with pytest.raises(CompactedError):
        log.snapshot()


def test_binary_entry_that_the_orm_has_read_keeps_its_content(storage):
    storage.consensus_log.append_many([(1, 1, b"command"), (1, 2, None)])
    query = sa.select(LogEntry).order_by(LogEntry.index)
    with storage.begin() as uow:
        for name, entries in (("a", uow.repository(LogEntry).list()), ("b", uow.session.scalars(query).all())):
            uow.consensus_log.group(name).append_many(entries)
            assert [entry.entry for entry in uow.consensus_log.group(name).range(1, 2)] == [b"command", None]
    with storage.begin() as uow:
        detached = uow.session.scalars(query).all()
    storage.consensus_log.group("c").append_many(detached)
    assert [entry.entry for entry in storage.consensus_log.group("c").range(1, 2)] == [b"command", None]


@pytest.mark.parametrize("method", ["append_many", "merge"])
def test_binary_entry_of_a_session_is_copied_after_its_row_is_gone(mesh_storage, method):
    log = mesh_storage.consensus_log
    log.append(1, 1, b"command")
    with mesh_storage.begin() as uow:
        entry = uow.session.scalars(sa.select(LogEntry)).one()
    log.delete_range(1, 1)
    with mesh_storage.begin() as uow:
        uow.session.merge(entry) if method == "merge" else uow.consensus_log.append_many([entry])
    assert log.get(1).entry == b"command"


@pytest.mark.parametrize(("content", "column"), [(b"command", LogEntry.data), ({"set": "x"}, LogEntry.entry)])
def test_entry_whose_content_is_deferred_is_loaded_or_refused(storage, content, column):
    storage.consensus_log.append(1, 1, content)
    query = sa.select(LogEntry).options(defer(column))
    with storage.begin() as uow:
        uow.consensus_log.group("a").append_many(uow.session.scalars(query).all())
    assert storage.consensus_log.group("a").get(1).entry == content
    with storage.begin() as uow:
        detached = uow.session.scalars(query).all()
    with refused("entries", "appended as null"):
        storage.consensus_log.group("b").append_many(detached)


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
