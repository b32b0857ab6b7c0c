"""Check whether `mesh-storage maintain` keeps the message table small under a sustained write load.

    python -m benchmarks.retention [--seconds S] [--rate N] [--keep S] [--every S] [--deliveries]
        [--server NAME=VALUE] [--set TABLE:NAME=VALUE] [--json FILE]

Writers store messages at a steady rate while the command deletes old messages. With `--deliveries`, the messages are
also queued, claimed and acknowledged. The clients and the server share one machine.
"""

from __future__ import annotations

import argparse
import itertools
import json
import multiprocessing
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from datetime import timedelta
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any
from uuid import uuid4

from benchmarks.harness import processes
from benchmarks.harness.database import Database, durable_database
from benchmarks.harness.samples import CONTENT
from mesh_storage import MeshStorage, Message

TABLES = ("mesh_messages", "mesh_deliveries")
_CLAIMED = 500
_LEASE = timedelta(minutes=5)
_MIB = 2**20
_HEAD = """\
| seconds | sent/s | median | p99 | slowest | overdue | messages | indexes | dead rows | vacuums | deliveries | total |
| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |"""
_SIZES = """
    SELECT relname, pg_table_size(relid), pg_indexes_size(relid), n_live_tup, n_dead_tup, autovacuum_count,
        total_autovacuum_time / 1000
    FROM pg_stat_user_tables WHERE relname = ANY(%s)
"""
_OVERDUE = "SELECT count(*) FROM mesh_messages WHERE timestamp < floor(extract(epoch FROM now()))::bigint - %s"


@dataclass(frozen=True)
class Table:
    """The statistics of a table at one point in time. Sizes are in bytes, and row counts are the server's estimates."""

    heap: int
    indexes: int
    live: int
    dead: int
    vacuums: int
    """The number of autovacuum runs completed since the benchmark started."""
    vacuum_seconds: float
    """The total time spent in autovacuum, which only PostgreSQL 18 reports."""


@dataclass(frozen=True)
class Sample:
    """The measurements for one sampling interval."""

    seconds: float
    """Seconds since the writers started."""
    sent: float
    """Messages sent per second."""
    median: float
    """The median latency in seconds of a unit of work that stores or sends one batch."""
    late: float
    """The 99th percentile latency in seconds."""
    slowest: float
    overdue: int
    """The number of messages that are older than the retention period."""
    maintain_memory: int
    """The peak memory of the `maintain` command, in bytes."""
    tables: dict[str, Table]

    @property
    def size(self) -> int:
        """The total size in bytes of all tables and their indexes."""
        return sum(each.heap + each.indexes for each in self.tables.values())


@dataclass(frozen=True)
class Load:
    """The workload of the writers and consumers."""

    rate: float
    """The total number of messages per second across all writers."""
    writers: int
    batch: int
    """The number of messages per unit of work."""
    deliveries: bool

    def write(self, url: str, number: int, stop: Event, latencies: Any) -> None:
        """Send batches at a steady rate until `stop` is set, catching up after delays, and report each latency."""
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        interval = self.batch * self.writers / self.rate
        with MeshStorage.open(url) as storage:
            due = time.monotonic() + interval * number / self.writers
            while not stop.wait(max(0.0, due - time.monotonic())):
                messages = [
                    Message(id=uuid4().hex, from_node=f"node-{number}", to_node=_receiver(number), content=CONTENT)
                    for _ in range(self.batch)
                ]
                started = time.perf_counter()
                with storage.begin() as uow:
                    if self.deliveries:
                        uow.messages.send_many(messages)
                    else:
                        uow.messages.store_many(messages)
                latencies.put(time.perf_counter() - started)
                due += interval

    def consume(self, url: str, number: int, stop: Event) -> None:
        """Claim and acknowledge the messages of one writer until `stop` is set."""
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        with MeshStorage.open(url) as storage:
            while not stop.is_set():
                with storage.begin() as uow:
                    claimed = uow.messages.claim(_receiver(number), limit=_CLAIMED, lease=_LEASE)
                if claimed:
                    with storage.begin() as uow:
                        uow.messages.ack(claimed)
                if len(claimed) < _CLAIMED:
                    stop.wait(0.1)


def _receiver(number: int) -> str:
    return f"receiver-{number}"


def measure(
    database: Database,
    load: Load,
    *,
    seconds: float,
    keep: int,
    every: int,
    interval: float,
    progress: Callable[[str], None] = lambda _: None,
) -> list[Sample]:
    """Run the writers and the `maintain` command concurrently, and sample the tables at regular intervals."""
    latencies = multiprocessing.get_context("spawn").Queue()
    samples = list[Sample]()
    progress(_HEAD)
    with _maintaining(database.url, keep, every) as maintaining, _processes(database.url, load, latencies):
        took = [latencies.get()]
        started = last = time.monotonic()
        for number in itertools.count(1):
            time.sleep(max(0.0, started + number * interval - time.monotonic()))
            now = time.monotonic()
            took = sorted([*took, *(latencies.get() for _ in range(latencies.qsize()))])
            tables, overdue = _sample_tables(database, keep)
            sample = Sample(
                seconds=now - started,
                sent=len(took) * load.batch / (now - last),
                median=_quantile(took, 0.5),
                late=_quantile(took, 0.99),
                slowest=_quantile(took, 1),
                overdue=overdue,
                maintain_memory=processes.peak(maintaining.pid),
                tables=tables,
            )
            last = now
            took = []
            samples.append(sample)
            progress(_line(sample))
            if now - started >= seconds:
                return samples
    raise AssertionError("unreachable: the loop always returns")


def _quantile(ordered: Sequence[float], part: float) -> float:
    return ordered[int((len(ordered) - 1) * part)] if ordered else 0.0


@contextmanager
def _maintaining(url: str, keep: int, every: int) -> Generator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "mesh_storage", "maintain", "--url", url]
    command += ["--messages-older-than", str(keep), "--every", str(every)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
            assert process.poll() is None, "the maintain command exited early"
        finally:
            process.terminate()


@contextmanager
def _processes(url: str, load: Load, latencies: Any) -> Generator[None]:
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    made = [context.Process(target=load.write, args=(url, each, stop, latencies)) for each in range(load.writers)]
    if load.deliveries:
        made += [context.Process(target=load.consume, args=(url, each, stop)) for each in range(load.writers)]
    with ExitStack() as ending:
        for each in made:
            each.start()
            ending.callback(each.join)
        ending.callback(stop.set)
        yield


def _sample_tables(database: Database, keep: int) -> tuple[dict[str, Table], int]:
    with database.connection(autocommit=True) as connection:
        rows = connection.execute(_SIZES, [list(TABLES)]).fetchall()
        ((overdue,),) = connection.execute(_OVERDUE, [keep]).fetchall()
    return {name: Table(*figures) for name, *figures in rows}, int(overdue)


def _line(sample: Sample) -> str:
    messages, deliveries = (sample.tables[name] for name in TABLES)
    columns = [
        f"{sample.seconds:,.0f}",
        f"{sample.sent:,.0f}",
        *(f"{latency * 1e3:,.1f} ms" for latency in (sample.median, sample.late, sample.slowest)),
        f"{sample.overdue:,}",
        f"{messages.heap / _MIB:,.0f} MiB",
        f"{messages.indexes / _MIB:,.0f} MiB",
        f"{messages.dead:,}",
        f"{messages.vacuums} / {messages.vacuum_seconds:,.0f} s",
        f"{(deliveries.heap + deliveries.indexes) / _MIB:,.0f} MiB",
        f"{sample.size / _MIB:,.0f} MiB",
    ]
    return f"| {' | '.join(columns)} |"


def conclusion(samples: Sequence[Sample], settled: float) -> str:
    """Summarize how much the tables grew after the first `settled` seconds of the run.

    The summary gives the final size and the peak size in the second half of the run, both relative to the size at
    `settled` seconds.
    """
    first = next((each for each in samples if each.seconds >= settled), samples[-1])
    largest = max(each.size for each in samples[len(samples) // 2 :])
    return (
        f"Size after {first.seconds:.0f} s: {first.size / _MIB:,.0f} MiB. Final size: "
        f"{samples[-1].size / first.size:.2f}x. Peak size in the second half: {largest / first.size:.2f}x. Peak "
        f"memory of `maintain`: {max(each.maintain_memory for each in samples) / _MIB:,.0f} MiB."
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark, printing one line per sample and then a summary."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.retention", description="Retention under load.")
    parser.add_argument("--seconds", type=float, default=600.0, help="duration of the run in seconds (%(default)s)")
    parser.add_argument("--interval", type=float, default=10.0, help="seconds between samples (%(default)s)")
    parser.add_argument(
        "--settled", type=float, default=60.0, help="seconds until the size should be stable (%(default)s)"
    )
    parser.add_argument("--rate", type=float, default=5_000.0, help="messages per second (%(default)s)")
    parser.add_argument("--writers", type=int, default=4, help="number of writer processes (%(default)s)")
    parser.add_argument("--batch", type=int, default=100, help="messages per unit of work (%(default)s)")
    parser.add_argument("--keep", type=int, default=30, help="message retention in seconds (%(default)s)")
    parser.add_argument("--every", type=int, default=5, help="seconds between maintain runs (%(default)s)")
    parser.add_argument("--deliveries", action="store_true", help="also queue, claim and acknowledge the messages")
    parser.add_argument(
        "--server", action="append", default=[], metavar="NAME=VALUE", help="a server setting; may be repeated"
    )
    parser.add_argument(
        "--set", action="append", default=[], metavar="TABLE:NAME=VALUE", help="a storage parameter; may be repeated"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the measurements as JSON")
    given = parser.parse_args(arguments)
    load = Load(given.rate, given.writers, given.batch, given.deliveries)
    with durable_database(given.server) as database:
        database.set(given.set)
        samples = measure(
            database,
            load,
            seconds=given.seconds,
            keep=given.keep,
            every=given.every,
            interval=given.interval,
            progress=lambda words: print(words, flush=True),
        )
    print(f"\n{conclusion(samples, given.settled)}")
    if given.json is not None:
        given.json.write_text(json.dumps([asdict(sample) for sample in samples], indent=2) + "\n")


if __name__ == "__main__":
    main()
