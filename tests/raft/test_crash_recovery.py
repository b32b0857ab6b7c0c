"""No vote or committed entry is lost when the server or the client process is killed, even during COMMIT."""

import json
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Thread
from typing import Any

import psycopg
import pytest

from mesh_storage import MeshStorage, MeshStorageError, UnitOfWork, schema
from tests.support.helpers import LAST
from tests.support.postgres_servers import PostgresServer, new_server, unused_port
from tests.support.processes import eventually

pytestmark = pytest.mark.heavy


ROUNDS = 6
# This program writes until it is killed, and prints one line for each committed vote or append.
WRITER = """
import json, random, sys
from mesh_storage import ConflictError, MeshStorage, MeshStorageError

def tell(**facts):
    print(json.dumps(facts), flush=True)

rng = random.Random(int(sys.argv[2]))
with MeshStorage.open(sys.argv[1]) as storage:
    while True:
        try:
            with storage.begin() as uow:
                log = uow.consensus_log
                state = log.hard_state()
                kind, term = rng.random(), state.term + 1
                if kind < 0.2:
                    log.vote(term, candidate := rng.choice("abc"))
                elif kind < 0.3:
                    log.compact(state.commit_index - 3 if state.commit_index > 3 else 0)
                elif kind < 0.35 and state.commit_index:
                    log.install_snapshot(state.commit_index, log.term(state.commit_index), b"s" * 10_000)
                else:
                    index = rng.randint(state.commit_index, state.last_index)
                    entries = [(term, index + n, f"{term}/{index + n}") for n in range(1, rng.randint(2, 30))]
                    state = log.append_entries(term, index, log.term(index), entries, index + 1)
            if kind < 0.2:
                tell(term=term, vote=candidate)
            elif kind >= 0.35:
                tell(term=term, commit=state.commit_index, entry=f"{term}/{index + 1}")
        except (ConflictError, MeshStorageError) as error:
            if not error.retryable and not isinstance(error, ConflictError):
                raise
"""


@pytest.fixture
def server(programs: Path) -> Iterator[PostgresServer]:
    """Yield a dedicated server with the library's schema installed."""
    with new_server(programs, "-c", "listen_addresses=127.0.0.1", port=unused_port()) as made:
        made.create()
        made.start()
        schema.upgrade(made.url)
        yield made


class Promises:
    """The acknowledged votes and entries, which must survive any crash."""

    def __init__(self) -> None:
        self.term = 0
        self.votes: dict[int, str] = {}
        self.commit = 0
        self.entries: dict[int, str] = {}

    def note(self, line: str) -> None:
        facts: dict[str, Any] = json.loads(line)
        self.term = max(self.term, facts["term"])
        if "vote" in facts:
            assert self.votes.setdefault(facts["term"], facts["vote"]) == facts["vote"], "it has voted twice"
        else:
            self.commit = max(self.commit, facts["commit"])
            self.entries[facts["commit"]] = facts["entry"]

    def check(self, storage: MeshStorage) -> None:
        with storage.unit_of_work(isolation="repeatable read") as uow:
            log = uow.consensus_log
            state = log.hard_state()
            assert log.verify() == []
            assert state.term >= self.term
            assert state.commit_index >= self.commit
            if state.term in self.votes:
                assert state.vote == self.votes[state.term]
            for index, entry in self.entries.items():
                if index > state.snapshot_index:
                    assert log.get(index).entry == entry


@contextmanager
def writer(url: str, seed: int, promises: Promises) -> Generator[subprocess.Popen[str]]:
    """Run a writer process during the `with` block, and record its output in `promises`."""

    def note() -> None:
        assert process.stdout is not None
        # The process may be killed in the middle of a line.
        lines.extend(line for line in process.stdout if line.endswith("\n"))

    lines: list[str] = []
    with subprocess.Popen([sys.executable, "-c", WRITER, url, str(seed)], stdout=subprocess.PIPE, text=True) as process:
        reader = Thread(target=note)
        reader.start()
        try:
            assert eventually(lambda: len(lines) > 5)
            yield process
        finally:
            process.kill()
            reader.join()
            for line in lines:
                promises.note(line)


@pytest.mark.usefixtures("unmeasured")
@pytest.mark.parametrize("victim", ["the process", "the server"])
def test_acknowledged_raft_writes_survive_killing_client_or_server(server: PostgresServer, victim: str) -> None:
    promises, rng = Promises(), random.Random(7)
    for seed in range(ROUNDS):
        with writer(server.url, seed, promises) as process:
            time.sleep(rng.random() * 0.5)
            if victim == "the server":
                server.stop(signal.SIGKILL)
                process.kill()
                server.start()
            else:
                process.kill()
        with MeshStorage.open(server.url) as storage:
            promises.check(storage)
    assert promises.entries
    assert promises.votes


STEPS: list[Callable[[UnitOfWork], object]] = [
    lambda uow: uow.consensus_log.vote(5, "a"),
    lambda uow: uow.consensus_log.append_entries(5, 2, 1, [(5, 3, "new"), (5, 4, "new")], 3),
    lambda uow: uow.consensus_log.compact(2),
    lambda uow: uow.consensus_log.install_snapshot(9, 5, b"nine"),
]


@pytest.mark.parametrize("done", range(1, len(STEPS) + 1))
def test_server_crash_before_commit_leaves_raft_state_unchanged(server: PostgresServer, done: int) -> None:
    with MeshStorage.open(server.url) as storage:
        storage.run(lambda uow: uow.consensus_log.append_entries(1, 0, 0, [(1, n, "old") for n in (1, 2, 3)], 2))
        before = storage.run(lambda uow: uow.consensus_log.hard_state())
        with suppress(MeshStorageError), storage.begin() as uow:
            for step in STEPS[:done]:
                step(uow)
            server.stop(signal.SIGKILL)
        server.start()
        after = storage.run(lambda uow: (uow.consensus_log.hard_state(), uow.consensus_log.verify()), within=30)
        assert after == (before, [])
        storage.run(lambda uow: [step(uow) for step in STEPS])
        assert storage.run(lambda uow: uow.consensus_log.snapshot()).index == 9


@pytest.mark.guarantee(name="Raft")
def test_raft_writes_are_atomic_when_server_crashes_during_commit(server: PostgresServer) -> None:
    """The server is killed after it has written the commit record, while it waits for a nonexistent standby."""
    with MeshStorage.open(server.url) as storage:
        storage.run(lambda uow: uow.consensus_log.append_entries(1, 0, 0, [(1, n, "old") for n in (1, 2, 3)], 2))
    # Restart the server, because a reload takes effect asynchronously, and an earlier commit would not wait.
    server.stop(signal.SIGKILL)
    server.start("-c", "synchronous_standby_names=nobody")
    with MeshStorage.open(server.url) as storage:
        with psycopg.connect(**server.connect, autocommit=True) as admin:

            def is_in_commit() -> bool:
                waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                return admin.execute(waits).fetchone() == (1,)

            def kill() -> None:
                assert eventually(is_in_commit)
                server.stop(signal.SIGKILL)

            killer = Thread(target=kill)
            killer.start()
            with pytest.raises(MeshStorageError) as lost, storage.begin() as uow:
                uow.consensus_log.append_entries(4, 2, 1, [(4, 3, "new"), (4, 4, "new")], 3)
                uow.consensus_log.vote(4, "a")
            killer.join()
        assert lost.value.committed == "unknown"
        server.start("-c", "synchronous_standby_names=")
        with storage.unit_of_work(read_only=True) as uow:
            state = uow.consensus_log.hard_state()
            assert (state.term, state.vote, state.commit_index, state.last_index) == (4, "a", 3, 4)
            assert [entry.entry for entry in uow.consensus_log.range(1, LAST)] == ["old", "old", "new", "new"]
            assert uow.consensus_log.verify() == []
        storage.run(lambda uow: uow.consensus_log.append_entries(4, 2, 1, [(4, 3, "new"), (4, 4, "new")], 3))
