"""Apply and revert each revision while slow writers use the tables in different orders."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count, pairwise
from queue import SimpleQueue
from typing import Any

import psycopg
import pytest

from mesh_storage import schema
from tests.support.platforms import needs_posix
from tests.support.schema_helpers import rows

WRITERS, HOLD_S = 8, 0.15
WITHIN_S = 60
"""The time limit for applying, or reverting, all revisions."""
LONGEST_S = 1.0
"""The longest time that a migration may block a writer."""
INSERTS = (
    "INSERT INTO mesh_state (key, value) VALUES ({number}, '')",
    "INSERT INTO mesh_runtime_config (key, value) VALUES ({number}, '1')",
    "INSERT INTO mesh_routing_table (destination, route) VALUES ({number}, '1')",
    "INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp) VALUES ({number}, 'a', 'b', '', 1)",
    "INSERT INTO nodes (node_id, node_name, ip_address) VALUES ('node_' || lpad({number}, 26, '0'), {number}, '::1')",
    "INSERT INTO mesh (mesh_id, mesh_name) VALUES ('mesh_' || lpad({number}, 26, '0'), {number})",
)
"""Inserts in the style of the legacy Go service, which are valid at every revision."""


def timed(connection: psycopg.Connection[Any], sql: str) -> float:
    """Execute a statement, and return its server-side duration in seconds, including triggers."""
    # Both statements are sent in one message, and statement_timestamp() is the time when that message arrived.
    [(took,)] = connection.execute(f"{sql}; SELECT clock_timestamp() - statement_timestamp()".encode()).set_result(1)
    return took.total_seconds()


class Writers:
    """Threads that write to six tables in each transaction, starting at different tables."""

    def __init__(self, url: str) -> None:
        self._url, self._numbers, self._over = url, count(), threading.Event()
        self._waits: SimpleQueue[tuple[int, float]] = SimpleQueue()
        """The server-side duration of each transaction's statements, which excludes client-side delays."""

    def write(self, turn: int) -> int:
        """Write until stopped, and return the number of transactions."""
        with psycopg.connect(self._url, prepare_threshold=None) as connection:
            for written in count():
                if self._over.is_set():
                    return written
                waited, number = 0.0, f"'{next(self._numbers)}'"
                for insert in (*INSERTS[turn % 6 :], *INSERTS[: turn % 6]):
                    waited += timed(connection, insert.format(number=number))
                    time.sleep(HOLD_S / 6)
                self._waits.put((turn, waited + timed(connection, "COMMIT")))
                time.sleep(HOLD_S / 4)
        raise AssertionError("it is never over by itself")

    def longest_wait(self) -> float:
        """Wait for each writer to finish its current transaction, then return the longest wait since the last call."""
        waits = [self._waits.get()[1] for _ in range(self._waits.qsize())]
        unfinished = set(range(WRITERS))
        while unfinished:
            turn, waited = self._waits.get(timeout=WITHIN_S)
            unfinished.discard(turn)
            waits.append(waited)
        return max(waits)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the writers for the duration of the block."""
        with ThreadPoolExecutor(WRITERS) as threads:
            running = [threads.submit(self.write, turn) for turn in range(WRITERS)]
            try:
                yield
            finally:
                self._over.set()
                self.written = sum(each.result() for each in running)


@pytest.mark.heavy
@needs_posix("its time limits, which Wine exceeds")
def test_migrations_block_concurrent_writers_for_less_than_one_second(url: str) -> None:
    """Run this test with `-rP` to see the measurements."""
    schema.upgrade(url, "0001")
    writers = Writers(url)
    up = [(former, revision, partial(schema.upgrade, url)) for former, revision in pairwise(schema.revisions())]
    down = [(revision, former, partial(schema.downgrade, url=url)) for former, revision, _ in reversed(up)]
    with writers.running():
        for steps in (up, down):
            began = time.monotonic()
            for former, revision, migrate in steps:
                migrate(revision)
                longest = writers.longest_wait()
                print(
                    f"from {former} to {revision}: longest wait {longest:.2f} s, after {time.monotonic() - began:.1f} s"
                )
                assert longest < LONGEST_S, f"the revision after {min(former, revision)} holds writers up"
            assert time.monotonic() - began < WITHIN_S
    assert rows(url, "SELECT count(*) FROM mesh_state") == [(writers.written,)]
