"""An entry is stored with its content, or the caller hears why not."""

from __future__ import annotations

from collections import Counter

import pytest
import sqlalchemy as sa

from mesh_storage import ConflictError, LogEntry
from mesh_storage._util import call_sites
from mesh_storage.testing import LogEntryFactory
from tests.support import both_apis

storage = both_apis.storage


def test_append_inside_a_snapshot_points_to_the_hard_state(storage, mesh_storage, caplog, monkeypatch):
    monkeypatch.setattr(call_sites, "_reported", Counter())
    log = storage.consensus_log
    log.install_snapshot(2, 3, b"")
    with pytest.raises(ConflictError, match="hard_state"):
        log.append_entries(4, log.last_index(), log.last_term(), [(4, 1, "dropped")])
    log.append_entries(3, 0, 0, [])
    assert "hard_state" not in caplog.text
    log.append_entries(3, 0, 0, [(3, 1, "dropped")])
    assert "hard_state" in caplog.text
    with mesh_storage.begin() as uow:
        assert LogEntryFactory.create(uow=uow).index == 3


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


def test_detached_entry_whose_row_is_gone_is_appended_as_null_with_a_warning(storage, caplog, monkeypatch):
    monkeypatch.setattr(call_sites, "_reported", Counter())
    log = storage.consensus_log
    log.append(1, 1, None)
    with storage.begin() as uow:
        detached = uow.session.scalars(sa.select(LogEntry)).all()
    log.group("a").append_many(detached)
    assert "undefer" not in caplog.text
    log.delete_range(1, 1)
    log.append(1, 1, b"unrelated")
    log.group("b").append_many(detached)
    assert log.group("b").get(1).entry is None
    assert "undefer" in caplog.text
