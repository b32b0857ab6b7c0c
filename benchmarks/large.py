"""Measure the cost of storing, listing, purging and backing up messages as the message table grows.

    python -m benchmarks.large [--sizes N,N] [--batch N] [--purge N] [--wait S] [--ordered]
        [--server NAME=VALUE] [--set TABLE:NAME=VALUE] [--json FILE]

Message ids are random UUIDs, or time-ordered ULIDs with --ordered. The messages have 50 senders and 47 recipients. The
client and the server share one machine. The benchmark needs about 1 GB of space in the temporary directory per million
messages.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TypeAlias
from uuid import uuid4

from ulid import ULID

from benchmarks.harness import processes
from benchmarks.harness.database import Database, durable_database
from benchmarks.harness.samples import CONTENT
from mesh_storage import Message

_SENDERS = 50
_RECEIVERS = 47
_NODE = "node-7"
_BEGINNING = 1_700_000_000
_MESSAGES_PER_SECOND = 100
_PAGES = 50
_MIB = 2**20


@dataclass
class Cost:
    """The time and memory used by an operation."""

    seconds: float = 0.0
    cpu: float = 0.0
    """CPU seconds used by the client and all server processes. On a shared machine, this varies less than elapsed time.
    """
    peak: int = 0
    """The client's peak memory in bytes. For a backup, this is the peak of the command and its child processes."""


@dataclass(frozen=True)
class Point:
    """The measurements at one table size. Times are in seconds and sizes are in bytes."""

    messages: int
    part: int
    """The number of messages in the most recently stored chunk. The chunk size equals the smallest table size."""
    store: Cost
    """The cost of storing the last chunk of messages."""
    table: int
    indexes: int
    page_first: float
    """The time to fetch the first page of 100 messages. The next three fields also time pages of 100 messages."""
    page_deep: float
    page_to_node_first: float
    page_to_node_deep: float
    count: Cost
    stream: Cost
    backup: Cost
    backup_size: int
    purged: int
    purge: Cost
    purge_slowest: float
    """The duration of the slowest unit of work, each of which makes one `purge` call."""
    page_purged: float
    """The time to fetch the first page immediately after the purge. `page_later` repeats the measurement after a wait.
    """
    page_later: float


_Shown: TypeAlias = tuple[str, float, Callable[[Point], float]]
_ROWS: dict[str, _Shown] = {
    "store_many, last chunk, per message": ("{:.1f} µs", 1e-6, lambda point: point.store.seconds / point.part),
    "store_many, CPU time per message": ("{:.1f} µs", 1e-6, lambda point: point.store.cpu / point.part),
    "store_many, client memory": ("{:,.0f} MiB", _MIB, lambda point: point.store.peak),
    "table": ("{:,.0f} MiB", _MIB, lambda point: point.table),
    "indexes": ("{:,.0f} MiB", _MIB, lambda point: point.indexes),
    "first page": ("{:.2f} ms", 1e-3, lambda point: point.page_first),
    "page at 90% depth": ("{:.2f} ms", 1e-3, lambda point: point.page_deep),
    "first page to one node": ("{:.2f} ms", 1e-3, lambda point: point.page_to_node_first),
    "page to one node at 90% depth": ("{:.2f} ms", 1e-3, lambda point: point.page_to_node_deep),
    "count": ("{:.2f} s", 1, lambda point: point.count.seconds),
    "stream, per message": ("{:.2f} µs", 1e-6, lambda point: point.stream.seconds / point.messages),
    "stream, CPU time per message": ("{:.2f} µs", 1e-6, lambda point: point.stream.cpu / point.messages),
    "stream, client memory": ("{:,.0f} MiB", _MIB, lambda point: point.stream.peak),
    "backup": ("{:.1f} s", 1, lambda point: point.backup.seconds),
    "backup, CPU time": ("{:.1f} s", 1, lambda point: point.backup.cpu),
    "backup, memory of all processes": ("{:,.0f} MiB", _MIB, lambda point: point.backup.peak),
    "backup, size": ("{:,.1f} MiB", _MIB, lambda point: point.backup_size),
    "purge, messages deleted": ("{:,.0f}", 1, lambda point: point.purged),
    "purge": ("{:.1f} s", 1, lambda point: point.purge.seconds),
    "purge, CPU time": ("{:.1f} s", 1, lambda point: point.purge.cpu),
    "purge, slowest unit of work": ("{:,.0f} ms", 1e-3, lambda point: point.purge_slowest),
    "purge, client memory": ("{:,.0f} MiB", _MIB, lambda point: point.purge.peak),
    "first page after the purge": ("{:.2f} ms", 1e-3, lambda point: point.page_purged),
    "first page after the wait": ("{:.2f} ms", 1e-3, lambda point: point.page_later),
}
"""The format string, the unit and the value function for each row of the result table."""


class Run:
    """A benchmark run that grows the message table to each size, measures it, and purges the oldest 10%."""

    def __init__(self, database: Database, new_id: Callable[[], str], batch: int, purge: int, wait: float) -> None:
        self._database = database
        self._storage = database.storage
        self._new_id = new_id
        self._batch = batch
        self._purge_by = purge
        self._wait = wait
        self._first = 0
        self._last = 0
        """The table contains the messages numbered from `_first` up to, but not including, `_last`."""
        pid_file = Path(database.url.removeprefix("embedded:")) / "data" / "postmaster.pid"
        self._server = int(pid_file.read_text().split()[0])

    def measure(self, size: int, part: int) -> Point:
        """Fill the table to `size` messages in chunks of `part`, timing the last chunk, and run the measurements."""
        parts = list[Cost]()
        while (missing := size - (self._last - self._first)) > 0:
            number = (missing - 1) % part + 1
            with self._measured() as cost:
                self._store(number)
            parts.append(cost)
            _report(f"{number:,} messages stored: {cost}")
        table, indexes = self._sizes()
        first, deep = self._pages(None)
        node_first, node_deep = self._pages(_NODE)
        with self._measured() as count, self._storage.begin(read_only=True) as uow:
            assert uow.messages.count() == size
        with self._measured() as stream, self._storage.begin(read_only=True) as uow:
            assert sum(1 for _ in uow.messages.stream()) == size
        with self._measured() as backup:
            backup_peak, backup_size = self._backup()
        backup.peak = backup_peak
        with self._measured() as purge:
            purged, slowest = self._purge(size // 10)
        page_purged = self._pages(None)[0]
        time.sleep(self._wait)
        point = Point(
            messages=size,
            part=part,
            store=parts[-1],
            table=table,
            indexes=indexes,
            page_first=first,
            page_deep=deep,
            page_to_node_first=node_first,
            page_to_node_deep=node_deep,
            count=count,
            stream=stream,
            backup=backup,
            backup_size=backup_size,
            purged=purged,
            purge=purge,
            purge_slowest=slowest,
            page_purged=page_purged,
            page_later=self._pages(None)[0],
        )
        _report(json.dumps(asdict(point)))
        return point

    @contextmanager
    def _measured(self) -> Generator[Cost]:
        """Yield a `Cost` object that is filled in when the block exits."""
        cost = Cost()
        started = time.perf_counter()
        cpu = self._cpu()
        processes.forget_peak()
        yield cost
        cost.seconds = time.perf_counter() - started
        cost.cpu = self._cpu() - cpu
        cost.peak = processes.peak()

    def _cpu(self) -> float:
        client = os.times()
        return client.user + client.system + client.children_user + client.children_system + processes.cpu(self._server)

    def _store(self, number: int) -> None:
        end = self._last + number
        for start in range(self._last, end, self._batch):
            with self._storage.begin() as uow:
                numbers = range(start, min(start + self._batch, end))
                uow.messages.store_many(_message(self._new_id(), number) for number in numbers)
        self._last = end

    def _sizes(self) -> tuple[int, int]:
        with self._database.connection(autocommit=True) as connection:
            query = "SELECT pg_table_size('mesh_messages'), pg_indexes_size('mesh_messages')"
            ((table, indexes),) = connection.execute(query).fetchall()
        return int(table), int(indexes)

    def _pages(self, to_node: str | None) -> tuple[float, float]:
        """Return the times to fetch the first page and a page that starts 90% of the way through the messages."""
        since = _timestamp(self._first + (self._last - self._first) * 9 // 10)
        with self._storage.begin(read_only=True) as uow:
            cursor = uow.messages.page(to_node=to_node, since=since, limit=1).next
        times: dict[str | None, list[float]] = {None: [], cursor: []}
        for _ in range(_PAGES):
            for after, took in times.items():
                started = time.perf_counter()
                with self._storage.begin(read_only=True) as uow:
                    assert uow.messages.page(to_node=to_node, after=after).items
                took.append(time.perf_counter() - started)
        first, deep = map(statistics.median, times.values())
        return first, deep

    def _backup(self) -> tuple[int, int]:
        """Run the backup command, and return the peak memory of its processes and the size of the backup."""
        with tempfile.TemporaryDirectory(prefix="mesh_storage-benchmark-") as name:
            path = Path(name) / "backup"
            command = [sys.executable, "-m", "mesh_storage", "backup", "--url", self._database.url, str(path)]
            return processes.run(command), sum(each.stat().st_size for each in path.rglob("*") if each.is_file())

    def _purge(self, number: int) -> tuple[int, float]:
        """Purge the oldest messages, and return the number deleted and the duration of the slowest unit of work."""
        before = _timestamp(self._first + number)
        slowest = 0.0
        purged = 0
        while True:
            started = time.perf_counter()
            with self._storage.begin() as uow:
                now = uow.messages.purge(before, limit=self._purge_by)
            slowest = max(slowest, time.perf_counter() - started)
            purged += now
            if not now:
                self._first += purged
                return purged, slowest


def _message(key: str, number: int) -> Message:
    return Message(
        id=key,
        from_node=f"node-{number % _SENDERS}",
        to_node=f"node-{number % _RECEIVERS}",
        content=CONTENT,
        timestamp=_timestamp(number),
    )


def _random() -> str:
    return uuid4().hex


def _ordered() -> str:
    return str(ULID())


def _timestamp(number: int) -> int:
    return _BEGINNING + number // _MESSAGES_PER_SECOND


def _report(words: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {words}", file=sys.stderr, flush=True)


def table(points: Sequence[Point]) -> str:
    """Return the results as a Markdown table, with a column per size and the ratio of the last size to the first."""
    sizes = " | ".join(f"{point.messages:,}" for point in points)
    growth = points[-1].messages / points[0].messages
    lines = [f"| messages | {sizes} | {growth:.2f} |", f"| --- |{' ---: |' * (len(points) + 1)}"]
    for words, (form, unit, of) in _ROWS.items():
        values = [of(point) for point in points]
        shown = " | ".join(form.format(value / unit) for value in values)
        # A CPU time is reported as 0 if it was shorter than one clock tick, so avoid dividing by zero.
        ratio = f"{values[-1] / values[0]:.2f}" if values[0] else ""
        lines.append(f"| {words} | {shown} | {ratio} |")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the measurements and print the result table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description="Benchmark large message tables.")
    parser.add_argument("--sizes", default="1000000,2000000,5000000,10000000", metavar="N,N", help="(%(default)s)")
    parser.add_argument("--batch", type=int, default=5_000, metavar="N", help="messages per store_many (%(default)s)")
    parser.add_argument("--purge", type=int, default=10_000, metavar="N", help="messages per purge (%(default)s)")
    parser.add_argument(
        "--wait", type=float, default=150.0, metavar="S", help="seconds to wait after a purge (%(default)s)"
    )
    parser.add_argument("--ordered", action="store_true", help="use time-ordered ids instead of random ids")
    parser.add_argument(
        "--server", action="append", default=[], metavar="NAME=VALUE", help="a server setting; may be repeated"
    )
    parser.add_argument(
        "--set", action="append", default=[], metavar="TABLE:NAME=VALUE", help="a storage parameter; may be repeated"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the measurements as JSON")
    given = parser.parse_args(arguments)
    sizes = sorted(int(size) for size in given.sizes.split(","))
    with durable_database(given.server) as database:
        database.set(given.set)
        run = Run(database, _ordered if given.ordered else _random, given.batch, given.purge, given.wait)
        points = [run.measure(size, sizes[0]) for size in sizes]
    print(table(points))
    if given.json is not None:
        given.json.write_text(json.dumps([asdict(point) for point in points], indent=2) + "\n")


if __name__ == "__main__":
    main()
