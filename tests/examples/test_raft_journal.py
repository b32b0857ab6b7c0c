"""Tests that PySyncObj can store its journal in PostgreSQL and recover from it."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from mesh_storage import MeshStorage
from tests.examples.conftest import EXAMPLES
from tests.support.postgres_servers import unused_port

pysyncobj = pytest.importorskip("pysyncobj")


@pytest.fixture
def journals(monkeypatch: pytest.MonkeyPatch, storage: MeshStorage) -> Any:
    """Return the example module, configured to store all journals in one database."""
    monkeypatch.syspath_prepend(str(EXAMPLES))
    monkeypatch.setattr(pysyncobj.syncobj, "createJournal", None)  # Make monkeypatch restore the original function.
    import raft_journal

    raft_journal.keep_journals(storage)
    yield raft_journal
    del sys.modules["raft_journal"]


def test_postgres_journal_implements_pysyncobj_journal_interface(journals: Any, storage: MeshStorage) -> None:
    journal, records = journals.PostgresJournal(storage, "a"), [(b"cmd%d" % n, n, n // 3) for n in range(5, 12)]
    assert (len(journal), journal[:], journal.getCurrentTerm(), journal.getRaftCommitIndex()) == (0, [], 0, 1)
    for record in records:
        journal.add(*record)
    assert journal[:] == records
    assert (journal[0], journal[-1], journal[1:3], journal[2:3]) == (
        records[0],
        records[-1],
        records[1:3],
        records[2:3],
    )
    assert (journal[-1][1], journal[-1][2]) == (11, 3)
    journal.deleteEntriesFrom(5)
    journal.deleteEntriesTo(2)
    again = journals.PostgresJournal(storage, "a")
    assert again[:] == records[2:5]
    again.setCurrentTerm(7, "node")
    again.setRaftCommitIndex(8)
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId(), journal.getRaftCommitIndex()) == (7, "node", 8)
    again.setCurrentTerm(8, None)
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (8, None)
    again.clear()
    assert len(journal) == 0


@contextmanager
def counters(kind: Callable[..., Any], addresses: list[str]) -> Iterator[list[Any]]:
    """Yield a replicated counter for each address, and destroy the counters afterward."""
    made = [kind(each, [other for other in addresses if other != each]) for each in addresses]
    try:
        yield made
    finally:
        for each in made:
            each.destroy()


def tick(servers: list[Any], until: Callable[[], bool], seconds: float = 40) -> None:
    deadline = time.monotonic() + seconds
    while not until():
        assert time.monotonic() < deadline
        for each in servers:
            each.doTick(0.01)


@pytest.mark.timing
def test_pysyncobj_cluster_recovers_state_after_full_restart(journals: Any) -> None:
    del journals

    class Counter(pysyncobj.SyncObj):  # type: ignore[misc]
        def __init__(self, address: str, others: list[str]) -> None:
            options = {"journalFile": address, "autoTick": False, "raftMinTimeout": 1.0, "raftMaxTimeout": 2.0}
            super().__init__(address, others, pysyncobj.SyncObjConf(**options))
            self.value = 0

        @pysyncobj.replicated
        def add(self, number: int) -> None:
            self.value += number

    addresses = [f"127.0.0.1:{unused_port()}" for _ in range(3)]
    with counters(Counter, addresses) as servers:
        tick(servers, lambda: all(each.isReady() for each in servers))
        for number in (1, 2, 3):
            servers[number - 1].add(number)
        tick(servers, lambda: all(each.value == 6 for each in servers))
    with counters(Counter, addresses) as servers:
        tick(servers, lambda: all(each.isReady() and each.value == 6 for each in servers))
        servers[0].add(4)
        tick(servers, lambda: all(each.value == 10 for each in servers))
