"""Queue benchmarks, in which four processes drain a queue using the library, plain psycopg or another queue library."""

import asyncio
import importlib.util
import itertools
import multiprocessing
import random
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.synchronize import Barrier
from statistics import median
from threading import Event, Timer
from typing import Any

import psycopg

from benchmarks.baselines import queues
from benchmarks.harness.comparison import Baseline, Benchmark, Sample, Workload
from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from benchmarks.harness.processes import backend_cpu
from benchmarks.harness.samples import new_number
from benchmarks.workloads.single import new_message
from mesh_storage import Delivery, Message
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork

WORKERS = 4
_MESSAGES = {50: 20_000, 1: 5_000}
"""The number of messages to drain, by batch size."""
_QUICK_MESSAGES = 200
_QUICK_ROWS = 2_000


@dataclass(frozen=True)
class _Drained:
    """A queue that several processes drain in batches."""

    queue: queues.Queue
    url: str
    connect: dict[str, Any]
    batch: int

    def __call__(self, calls: int) -> Sample:
        """Fill the queue, and measure how long the processes take to empty it."""
        with psycopg.connect(**self.connect, autocommit=True) as connection:
            self.queue.fill(connection, self.url, calls)
            connection.execute("VACUUM ANALYZE")
            connection.execute("CHECKPOINT")
        context = multiprocessing.get_context("spawn")
        workers = WORKERS if calls > _QUICK_MESSAGES else 1
        ready = context.Barrier(workers + 1)
        results = context.Queue()
        processes = [context.Process(target=self.work, args=(ready, results)) for _ in range(workers)]
        for process in processes:
            process.start()
        ready.wait(120)
        started = time.perf_counter()
        done = [results.get(timeout=600) for _ in processes]
        wall = time.perf_counter() - started
        for process in processes:
            process.join()
        drained = sum(drained for drained, _ in done)
        assert drained == calls, f"{drained} of {calls} were drained"
        return Sample(sum(cpu for _, cpu in done), wall)

    def work(self, ready: Barrier, results: Any) -> None:
        """Drain the queue together with the other workers, and report the message count and the CPU seconds used."""
        with self.queue.open(self.url, self.connect, self.batch) as drain:
            ready.wait(120)
            started = time.process_time()
            number = drain()
            results.put((number, time.process_time() - started))


@contextmanager
def _benchmark(batch: int, database: Database) -> Generator[Benchmark]:
    def round_of(queue: queues.Queue) -> Callable[[int], Sample]:
        return _Drained(queue, database.url, database.connect_arguments, batch)

    baselines = [Baseline("plain psycopg", round_of(queues.PLAIN))]
    for peer in queues.PEERS:
        if all(map(importlib.util.find_spec, peer.modules)) and (batch == 1 or peer.has_batches):
            with psycopg.connect(**database.connect_arguments, autocommit=True) as connection:
                peer.install(connection)
            baselines.append(Baseline(peer.name, round_of(peer)))
    yield Benchmark(round_of(queues.OURS), [*baselines, Baseline("its own consume", round_of(queues.CONSUMING))])


WORKLOADS = [
    Workload(
        f"queue: claim and acknowledge by {batch}, {WORKERS} processes",
        partial(_benchmark, batch),
        _MESSAGES[batch],
        _QUICK_MESSAGES,
        turns=1,
        max_rounds=3,
    )
    for batch in (50, 1)
]


def _claim_ms(database: Database, calls: int, receivers: str | list[str] = queues.RECEIVER) -> float:
    """Return the median time in milliseconds to claim and acknowledge one delivery."""
    times = []
    for _ in range(calls):
        started = time.perf_counter()
        with database.storage.begin() as uow:
            claimed = uow.messages.claim(receivers)
        with database.storage.begin() as uow:
            uow.messages.ack(claimed)
        times.append((time.perf_counter() - started) * 1000)
    return median(times)


def _queued(database: Database, number: int) -> None:
    """Queue `number` messages using plain SQL."""
    with database.connection(autocommit=True) as connection:
        connection.execute("TRUNCATE mesh_deliveries, mesh_delivery_lanes")
        connection.execute("DELETE FROM mesh_messages WHERE id LIKE 'queued-%'")
        connection.execute(
            "INSERT INTO mesh_messages (id, from_node, to_node, content, queued) "
            "SELECT 'queued-' || lpad(n::text, 8, '0'), 'a', %s, %s, true FROM generate_series(1, %s) AS n",
            [queues.RECEIVER, b"x" * 128, number],
        )
        connection.execute(
            "INSERT INTO mesh_deliveries (message_id, receiver, available_at) "
            "SELECT 'queued-' || lpad(n::text, 8, '0'), %s, clock_timestamp() FROM generate_series(1, %s) AS n",
            [queues.RECEIVER, number],
        )
        connection.execute("VACUUM ANALYZE mesh_messages, mesh_deliveries")
        connection.execute("CHECKPOINT")


def _claim_of_many_ms(database: Database, calls: int) -> float:
    """Return the median time of a claim for 1,000 receivers, only one of which has messages."""
    return _claim_ms(database, calls, [queues.RECEIVER, *(f"nobody-{number}" for number in range(999))])


def _page_ms(database: Database, calls: int) -> float:
    """Return the median time to fetch each successive page of unacknowledged deliveries."""
    times = []
    after = None
    for _ in range(calls):
        started = time.perf_counter()
        with database.storage.begin(read_only=True) as uow:
            after = uow.messages.deliveries(queues.RECEIVER, after=after, limit=10).next
        times.append((time.perf_counter() - started) * 1000)
    return median(times)


def growth(what: str, measure: Callable[[Database, int], float], database: Database) -> Measurement:
    """Measure how much slower a call gets when the queue grows from 10,000 to 1,000,000 deliveries.

    A quick run uses 200 and 2,000 deliveries instead.
    """
    times = []
    for number in (10_000, 1_000_000) if database.rows > _QUICK_ROWS else (200, 2_000):
        _queued(database, number)
        measure(database, 20)
        times.append(measure(database, 100 if number < _QUICK_ROWS else 500))
    return Measurement(f"queue: growth of {what}, 1,000,000 queued against 10,000", times[1] / times[0], "x")


def idle(database: Database) -> Measurement:
    """Measure the CPU usage of an idle consumer for 1,000 receivers."""
    seconds = 10.0 if database.rows > _QUICK_ROWS else 0.5
    stop = Event()
    started = time.process_time()
    Timer(seconds, stop.set).start()
    database.storage.consume([f"nobody-{number}" for number in range(1000)], lambda *_: None, stop=stop)
    used = time.process_time() - started
    return Measurement("queue: CPU of a worker for 1,000 receivers without messages", 100 * used / seconds, "%")


def waiting(database: Database) -> Measurement:
    """Measure the server CPU used by an idle process with a five-table mirror, two leases and three consumers."""
    seconds = 30.0 if database.rows > _QUICK_ROWS else 0.5
    stop = Event()
    storage = database.storage
    _queued(database, 0)

    def wait_for_lease() -> None:
        with storage.lease("leader", b"next", ttl=10):
            pass

    mirror = storage.mirror("meshes", "nodes", "routes", "runtime_config", "routing_table", prefix="none")
    with database.connection(autocommit=True) as connection, ThreadPoolExecutor(4) as threads, mirror:
        with storage.lease("leader", b"first", ttl=10):
            others = [threads.submit(storage.consume, f"nobody-{n}", lambda *_: None, stop=stop) for n in range(3)]
            others.append(threads.submit(wait_for_lease))
            stop.wait(seconds / 10)
            before = backend_cpu(connection)
            stop.wait(seconds)
            after = backend_cpu(connection)
            stop.set()
        for each in others:
            each.result()
    # The pool may replace a connection during the measurement, which starts a new server process. The CPU time is
    # therefore computed separately for each process.
    spent = sum(after[pid] - before.get(pid, 0) for pid in after)
    return Measurement("queue: CPU of the server for a process that waits", 100 * spent / seconds, "%")


def fleet(database: Database) -> Measurement:
    """Measure async delivery of two ordered commands to each of 1,000 devices that respond in 0.3 to 0.7 seconds."""
    names = [f"device-{number}" for number in range(1000 if database.rows > _QUICK_ROWS else 10)]
    _queued(database, 0)
    with database.storage.begin() as uow:
        for name in names * 2:
            command = Message(id=f"command-{next(new_number)}", from_node="hub", to_node=name, content=b"")
            uow.messages.send(command, key="commands")

    async def work() -> None:
        stop = asyncio.Event()
        answered = itertools.count(1)

        async def handle(uow: AsyncUnitOfWork, delivery: Delivery) -> None:
            await asyncio.sleep(random.uniform(0.3, 0.7))
            await uow.messages.ack(delivery, result=b"done")
            if next(answered) == 2 * len(names):
                stop.set()

        async with AsyncMeshStorage.open(database.url) as storage:
            await storage.consume(names, handle, concurrency=1000, stop=stop)

    started = time.perf_counter()
    asyncio.run(work())
    return Measurement("queue: two commands to each of 1,000 slow devices", time.perf_counter() - started, "s")


def old_snapshot(database: Database) -> Measurement:
    """Measure how much a claim slows down when an old snapshot prevents the cleanup of acknowledged deliveries."""
    dead = 100_000 if database.rows > _QUICK_ROWS else 500
    _queued(database, dead + 1_000)
    _claim_ms(database, 20)
    before = _claim_ms(database, 300 if dead > _QUICK_ROWS else 50)
    with database.connection() as holder:
        holder.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        holder.execute("SELECT count(*) FROM mesh_deliveries")
        done = 0
        while done < dead - 500:
            with database.storage.begin() as uow:
                claimed = uow.messages.claim(queues.RECEIVER, limit=500)
                uow.messages.ack(claimed)
            if not claimed:
                break
            done += len(claimed)
        after = _claim_ms(database, 300 if dead > _QUICK_ROWS else 20)
    return Measurement(f"queue: a claim behind {dead:,} dead rows", after / before, "x")


def send_against_store(database: Database) -> Measurement:
    """Measure the latency of `send` relative to `store`."""
    times: dict[str, list[float]] = {"store": [], "send": []}
    for _ in range(400):
        for call, found in times.items():
            started = time.perf_counter()
            with database.storage.begin() as uow:
                getattr(uow.messages, call)(new_message())
            found.append(time.perf_counter() - started)
    return Measurement("queue: send against store", median(times["send"]) / median(times["store"]), "x")


def wal(database: Database) -> Measurement:
    """Measure the WAL bytes per message for claiming and acknowledging queued deliveries in batches of 50."""
    number = 5_000 if database.rows > _QUICK_ROWS else 500
    _queued(database, number)
    with database.connection(autocommit=True) as connection:
        (started,) = connection.execute("SELECT pg_current_wal_insert_lsn()").fetchall()[0]
        while True:
            with database.storage.begin() as uow:
                claimed = uow.messages.claim(queues.RECEIVER, limit=50)
            if not claimed:
                break
            with database.storage.begin() as uow:
                uow.messages.ack(claimed)
        query = "SELECT pg_current_wal_insert_lsn() - %s::pg_lsn"
        (written,) = connection.execute(query, [started]).fetchall()[0]
    return Measurement("queue: WAL to claim and acknowledge a message", float(written) / number, "B")


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    "queue: growth": partial(growth, "a claim", _claim_ms),
    "queue: growth for many": partial(growth, "a claim for 1,000 receivers", _claim_of_many_ms),
    "queue: growth of pages": partial(growth, "a page of what is open", _page_ms),
    "queue: idle": idle,
    "queue: idle server": waiting,
    "queue: fleet": fleet,
    "queue: old snapshot": old_snapshot,
    "queue: send": send_against_store,
    "queue: WAL": wal,
}
