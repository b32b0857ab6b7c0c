"""A lease never has two holders, even if processes are killed, frozen or disconnected, or the server crashes.

The environment variable ELECTIONS sets the test duration in seconds.
"""

import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, MeshStorageError
from tests.support.election_worker import NAME
from tests.support.processes import ROOT, eventually
from tests.support.tcp_proxy import relayed
from tests.support.timing import assert_best_time

SECONDS = float(os.environ.get("ELECTIONS", "10"))
TTL = timedelta(seconds=0.5)
TERMINATE_SOME = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
    " WHERE datname = current_database() AND pid <> pg_backend_pid() AND random() < 0.5"
)
USURP = f"UPDATE mesh_state SET value = '0' WHERE key = '{NAME}'"
"""Takes over the lease. The previous holder notices at its next renewal, before the lease expires."""


class Term(NamedTuple):
    """The interval during which one process is known to have held the lease; the real interval may be longer."""

    token: int
    start: float
    end: float


class Voters:
    """Processes that compete for the lease. Each process records its observations in a separate file."""

    def __init__(self, url: str, directory: Path, ttl: timedelta, seconds: float) -> None:
        self._url, self._directory, self._ttl, self._seconds = url, directory, ttl, seconds
        self._paths: list[Path] = []
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        path = self._directory / f"voter-{len(self._paths) + 1}"
        self._paths.append(path)
        program = [sys.executable, "-m", "tests.support.election_worker"]
        arguments = [self._url, path, str(self._ttl.total_seconds()), str(self._seconds)]
        process = subprocess.Popen([*program, *arguments], cwd=ROOT, stderr=subprocess.DEVNULL)
        self.processes[process.pid] = process

    def ready(self) -> bool:
        """Return whether all processes have started, which can take longer than their configured run time."""
        return all(path.exists() for path in self._paths)

    def kill(self, pid: int) -> None:
        process = self.processes.pop(pid)
        process.kill()
        process.wait()

    def freeze(self, pid: int) -> None:
        os.kill(pid, signal.SIGSTOP)
        threading.Timer(3 * self._ttl.total_seconds(), self.processes[pid].send_signal, [signal.SIGCONT]).start()

    def terms(self) -> list[Term]:
        """Return the observed lease terms, sorted by fencing token."""
        found: dict[int, Term] = {}
        for path in filter(Path.exists, self._paths):
            for line in path.read_text().splitlines(keepends=True):
                if line.endswith("\n"):  # A killed process may leave an incomplete line.
                    # Parsing fails here if the process recorded an error instead.
                    token, before, after = map(float, line.split())
                    start = found[int(token)].start if token in found else after
                    found[int(token)] = Term(int(token), start, before)
        return sorted(found.values())


@contextmanager
def voters(url: str, directory: Path, number: int, ttl: timedelta, seconds: float) -> Iterator[Voters]:
    found = Voters(url, directory, ttl, seconds)
    for _ in range(number):
        found.start()
    try:
        yield found
    finally:
        for pid in list(found.processes):
            found.kill(pid)


def holder(storage: MeshStorage) -> int:
    """Return the PID of the lease holder, or 0 if no holder is found."""
    with suppress(MeshStorageError), storage.begin(read_only=True, timeout=2) as uow:
        entry = uow.state.find(NAME)
        return 0 if entry is None else int(entry.value)
    return 0


@pytest.mark.heavy
@pytest.mark.timeout(600)  # On a busy machine, starting eight interpreters can take minutes.
@pytest.mark.guarantee(name="leases")
def test_lease_stays_exclusive_when_processes_are_killed_or_frozen(tmp_path: Path) -> None:
    home = tmp_path / "mesh"
    url = f"embedded:{home}"
    with MeshStorage.open(url) as storage, voters(url, tmp_path, 8, TTL, 4 * TTL.total_seconds()) as found:
        assert eventually(found.ready, 300)
        begun = time.monotonic()
        server_lives = True
        while (passed := time.monotonic() - begun) < SECONDS:
            time.sleep(random.uniform(0, 0.5))
            if server_lives and passed > SECONDS / 2:
                server_lives = False  # The embedded server is restarted automatically.
                os.kill(int((home / "data" / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)
                continue
            pid = holder(storage)
            if pid not in found.processes or random.random() < 0.2:
                pid = random.choice(list(found.processes))
            match random.choice(["kill", "freeze", TERMINATE_SOME, USURP]):
                case "kill" if found.ready():
                    found.kill(pid)
                    found.start()
                case "kill" | "freeze":
                    found.freeze(pid)
                case statement:
                    with suppress(MeshStorageError), storage.begin(timeout=2) as uow:
                        uow.session.execute(text(statement))
        done = len(found.terms())
        # Frozen processes resume and notice that they lost the lease.
        assert eventually(lambda: len(found.terms()) > done + 2, 120)
        for one, other in pairwise(found.terms()):
            assert one.end < other.start, f"two held at once: {one} and {other}"


@pytest.mark.timing
@pytest.mark.parametrize("fate", ["killed", "frozen", "cut off"])
def test_lease_of_failed_holder_is_taken_over_shortly_after_ttl(
    mesh_storage_url: str, tmp_path: Path, fate: str
) -> None:
    ttl = timedelta(seconds=1)
    delay = random.uniform(0, 0.4)  # Make the holder fail at a random time between two renewals.

    def take_over() -> float:
        directory = Path(tempfile.mkdtemp(dir=tmp_path))
        with (
            relayed(mesh_storage_url, directory) as relay,
            MeshStorage.open(mesh_storage_url) as storage,
            voters(relay.url, directory, 1, ttl, 1e6) as found,
        ):
            assert eventually(lambda: bool(found.terms()), 60)
            (process,) = found.processes.values()
            time.sleep(delay)
            gone = time.monotonic()
            if fate == "cut off":
                relay.cut()
            else:
                process.send_signal(signal.SIGKILL if fate == "killed" else signal.SIGSTOP)
            with storage.lease(NAME, b"follower", ttl=60, wait=30) as lease:
                followed = time.monotonic()
                process.send_signal(signal.SIGCONT)
                time.sleep(0.2)  # Give a frozen holder time to resume.
                assert lease.held
                found.kill(process.pid)
            (before,) = found.terms()
            assert before.end < followed
            assert before.token < lease.token
        return followed - gone

    assert_best_time(ttl.total_seconds() + 1, take_over)
