"""Elections among processes that die, stand still, are cut off and lose their server: never two holders at once.

How long they go on is set in seconds by the variable ELECTIONS.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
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

pytestmark = pytest.mark.slow

SECONDS = float(os.environ.get("ELECTIONS", "10"))
TTL = timedelta(seconds=0.5)
TERMINATE_SOME = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
    " WHERE datname = current_database() AND pid <> pg_backend_pid() AND random() < 0.5"
)
USURP = f"UPDATE mesh_state SET value = '0' WHERE key = '{NAME}'"
"""Who held it learns of it by the next renewal, before it expires."""


class Term(NamedTuple):
    """The time for which one holder is known to have held the lease, which may have been longer."""

    token: int
    start: float
    end: float


class Voters:
    """Processes that stand for election, each with a file of what it saw."""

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
        """Return whether all have started, which may take longer than they live."""
        return all(path.exists() for path in self._paths)

    def kill(self, pid: int) -> None:
        process = self.processes.pop(pid)
        process.kill()
        process.wait()

    def freeze(self, pid: int) -> None:
        os.kill(pid, signal.SIGSTOP)
        threading.Timer(3 * self._ttl.total_seconds(), self.processes[pid].send_signal, [signal.SIGCONT]).start()

    def terms(self) -> list[Term]:
        """Return the terms in the order of their tokens."""
        found: dict[int, Term] = {}
        for path in filter(Path.exists, self._paths):
            for line in path.read_text().splitlines(keepends=True):
                if line.endswith("\n"):  # a killed one may leave half a line
                    token, before, after = map(float, line.split())  # or what ended a voter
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
    """Return the process that holds it, or 0."""
    with suppress(MeshStorageError), storage.begin(read_only=True, timeout=2) as uow:
        entry = uow.state.find(NAME)
        return 0 if entry is None else int(entry.value)
    return 0


def test_processes_hold_it_one_at_a_time_whatever_befalls_them(tmp_path: Path) -> None:
    home = tmp_path / "mesh"
    url = f"embedded:{home}"
    with MeshStorage.open(url) as storage, voters(url, tmp_path, 8, TTL, 4 * TTL.total_seconds()) as found:
        assert eventually(found.ready, 60)
        begun = time.monotonic()
        server_lives = True
        while (passed := time.monotonic() - begun) < SECONDS:
            time.sleep(random.uniform(0, 0.5))
            if server_lives and passed > SECONDS / 2:
                server_lives = False  # it is started anew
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
        # Those that stood still go on, and see that they lost it.
        assert eventually(lambda: len(found.terms()) > done + 2, 60)
        for one, other in pairwise(found.terms()):
            assert one.end < other.start, f"two held at once: {one} and {other}"


@pytest.mark.parametrize("fate", ["killed", "frozen", "cut off"])
def test_who_is_gone_is_followed_within_the_ttl_and_a_second(mesh_storage_url: str, tmp_path: Path, fate: str) -> None:
    ttl = timedelta(seconds=1)
    with (
        relayed(mesh_storage_url, tmp_path) as relay,
        MeshStorage.open(mesh_storage_url) as storage,
        voters(relay.url, tmp_path, 1, ttl, 1e6) as found,
    ):
        assert eventually(lambda: bool(found.terms()), 60)
        (process,) = found.processes.values()
        time.sleep(random.uniform(0, 0.4))  # at any moment between two renewals
        gone = time.monotonic()
        if fate == "cut off":
            relay.cut()
        else:
            process.send_signal(signal.SIGKILL if fate == "killed" else signal.SIGSTOP)
        with storage.lease(NAME, b"follower", ttl=ttl, wait=30) as lease:
            followed = time.monotonic()
            process.send_signal(signal.SIGCONT)
            time.sleep(0.2)  # it would go on now
            assert lease.held
            found.kill(process.pid)
        (before,) = found.terms()
        assert before.end < followed < gone + ttl.total_seconds() + 1
        assert before.token < lease.token
