"""Workloads that run in eight concurrent threads."""

from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg

from benchmarks.baselines import plain
from benchmarks.harness.comparison import Baseline, Benchmark, Workload, last_a_second
from benchmarks.harness.database import Database
from benchmarks.harness.samples import CONTENT, new_number
from benchmarks.workloads.single import new_message

THREADS = 8


@contextmanager
def store_message_in_threads(database: Database) -> Generator[Benchmark]:
    """Store one message per transaction in eight threads, which share a storage or each use a psycopg connection."""
    with ThreadPoolExecutor(THREADS) as executor, ExitStack() as stack:
        connections = [stack.enter_context(database.connection()) for _ in range(THREADS)]
        cursors = [stack.enter_context(connection.cursor(binary=True)) for connection in connections]

        def ours(calls: int) -> None:
            in_all(executor, lambda _: store_by_library(database, calls // THREADS))

        def theirs(calls: int) -> None:
            in_all(executor, lambda number: store_by_psycopg(cursors[number], calls // THREADS))

        yield Benchmark(last_a_second(ours), [Baseline("psycopg, 8 threads", last_a_second(theirs))])


def in_all(executor: ThreadPoolExecutor, work: Callable[[int], None]) -> None:
    """Run `work` in every thread, and wait for all threads to finish."""
    for _ in executor.map(work, range(THREADS)):
        pass


def store_by_library(database: Database, calls: int) -> None:
    """Store messages with the library, using one unit of work per message."""
    for _ in range(calls):
        with database.storage.begin() as uow:
            uow.messages.store(new_message())


def store_by_psycopg(cursor: psycopg.Cursor[Any], calls: int) -> None:
    """Store messages with plain psycopg, using one transaction per message."""
    for _ in range(calls):
        assert cursor.execute(plain.STORE_MESSAGE, (f"new-{next(new_number)}", "node-a", "node-b", CONTENT)).fetchone()
        cursor.connection.commit()


WORKLOADS = [
    Workload("store one message, 8 threads", store_message_in_threads, calls=1600, quick_calls=80, turns=1),
]
