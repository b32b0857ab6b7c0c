"""Run four consumer processes while they, their sessions and the servers are killed, frozen and replaced.

CONSUME_MESSAGES sets the number of messages. CHAOS_SECONDS sets how long faults are injected.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Self

import pytest

from mesh_storage import Backlog, MeshStorage, MeshStorageError, Message
from tests.chaos import failures
from tests.chaos.consumer import settings
from tests.chaos.disturber import Disturber
from tests.chaos.failures import SEED
from tests.chaos.history import Record
from tests.support.postgres_servers import Cluster
from tests.support.processes import ROOT, eventually, status

pytestmark = pytest.mark.heavy

MESSAGES = int(os.environ.get("CONSUME_MESSAGES") or 4_000)
SECONDS = float(os.environ.get("CHAOS_SECONDS") or 30)
WORKERS = 4
LEASE_S = 2.0
KEYS = 8
EMPTY = Backlog(0, 0, 0, 0, 0, None, ())
ENDS = {0, -signal.SIGKILL}
"""The expected exit statuses of a worker: a clean stop or SIGKILL."""


class Workers:
    """The worker processes. A dead process is replaced, and a frozen process is resumed after its lease expires."""

    def __init__(self, arguments: list[str], log: Path, count: int = WORKERS) -> None:
        self._command = [sys.executable, "-m", *arguments]
        self._log = log
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._keep) for _ in range(count)]
        self.ends = Counter[int]()
        self.last_words: list[str] = []
        """The end of the log for each worker that exited unexpectedly."""
        self.hung = 0

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    @failures.logged("consumer supervisor")
    def _keep(self) -> None:
        while not self._stopped.is_set():
            with self._log.open("ab") as log:
                process = subprocess.Popen(self._command, cwd=ROOT, stdin=subprocess.PIPE, stderr=log)
            while process.poll() is None and not self._stopped.wait(0.1):
                if self._stands_still(process.pid):
                    self.hung += 1
                    time.sleep(LEASE_S + 1.5)
                    process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGCONT)
            process.communicate()
            self.ends[process.returncode] += 1
            if process.returncode not in ENDS:
                self.last_words.append(self._log.read_text()[-5000:])
                failures.write(f"consumer exited with status {process.returncode}", self.last_words[-1])

    @staticmethod
    def _stands_still(pid: int) -> bool:
        return status(pid) == "stopped"


def send(cluster: Cluster) -> None:
    """Enqueue numbered messages. Every fourth message gets one of `KEYS` ordering keys."""
    with MeshStorage.open(settings=settings(cluster.url)) as storage:
        for start in range(0, MESSAGES, 1000):
            numbers = range(start, min(start + 1000, MESSAGES))
            with storage.begin() as uow:
                uow.messages.send_many(message(number) for number in numbers if number % 4)
                for number in numbers[::4]:
                    uow.messages.send(message(number), key=f"key-{number // 4 % KEYS}")


def message(number: int) -> Message:
    return Message(id=f"m-{number}", from_node="a", to_node="b", content=str(number).encode())


def backlog(storage: MeshStorage) -> Backlog | None:
    try:
        with storage.begin(read_only=True, timeout=5) as uow:
            return uow.messages.backlog("b")
    except MeshStorageError:
        return None


@pytest.mark.timeout(SECONDS + MESSAGES / 20 + 240)
@pytest.mark.parametrize("method", ["consume", "consume_batches"])
def test_consumers_apply_each_message_once_in_key_order_despite_crashes(
    cluster: Cluster, tmp_path: Path, method: str
) -> None:
    print(f"\nCHAOS_SEED={SEED}")
    record, log = Record(), tmp_path / "log"
    with cluster.session() as session:
        session.execute("CREATE TABLE effects (n bigserial PRIMARY KEY, id text, key text, content text)")
    send(cluster)
    begun = time.monotonic()
    command = ["tests.chaos.consumer", cluster.url, "b", str(LEASE_S), method]
    with Workers(command, log) as workers, MeshStorage.open(settings=settings(cluster.url)) as storage:
        Disturber(cluster, record, SEED).disturb(SECONDS)

        def only_stuck() -> bool:
            found = backlog(storage)
            return found is not None and not found.due and not found.waiting

        assert eventually(only_stuck, MESSAGES / 20 + 60), (backlog(storage), log.read_text()[-3000:])
        # No delivery is due, so the rest are leased or awaiting a retry. They finish within the lease time plus one
        # second.
        assert eventually(lambda: backlog(storage) == EMPTY, 30), (backlog(storage), log.read_text()[-3000:])
    took = time.monotonic() - begun
    with cluster.session() as session:
        effects = session.execute("SELECT id, key, content FROM effects ORDER BY n").fetchall()
    print(f"{MESSAGES} messages in {took:.1f} s, {dict(record.disturbances)}, ends {dict(workers.ends)}")
    print(f"hung {workers.hung}")
    assert Counter(id_ for id_, _, _ in effects) == Counter(f"m-{number}" for number in range(MESSAGES))
    for key in range(KEYS):
        of_key = [int(content) for _, name, content in effects if name == f"key-{key}"]
        assert of_key == sorted(of_key)
    assert set(workers.ends) <= ENDS, "\n\n".join(workers.last_words)
