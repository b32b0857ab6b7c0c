"""Measure the latency of `watch`, and its time to catch up on many changes compared with a plain SELECT."""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable

from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement

_POLL_S = 0.1
_CHANGES = 200
_PER_SECOND = 200
_MANY = 200_000
_QUICK_ROWS = 2_000
_ROUNDS = 3


def latency(database: Database) -> Measurement:
    """Measure the median delay between a commit and the watcher seeing the change, at 200 writes per second."""
    sent: dict[str, float] = {}
    delays: list[float] = []

    def write() -> None:
        started = time.perf_counter()
        for number in range(_CHANGES):
            with database.storage.begin() as uow:
                uow.state.put(f"watched/{number}", b"x")
            sent[f"watched/{number}"] = time.perf_counter()
            time.sleep(max(0.0, started + (number + 1) / _PER_SECOND - time.perf_counter()))

    batches = database.storage.watch("state", prefix="watched/", poll=_POLL_S)
    next(batches)
    writer = threading.Thread(target=write)
    writer.start()
    for batch in batches:
        seen = time.perf_counter()
        delays += [max(0.0, seen - sent.get(change.key, seen)) for change in batch.changes]
        if len(delays) >= _CHANGES:
            break
    writer.join()
    median = statistics.median(delays) * 1000
    return Measurement("a change is seen, median at poll=0.1", median, "ms")


def catch_up(database: Database) -> Measurement:
    """Measure the time to catch up on many changes, relative to reading the same rows with a server-side cursor."""
    with database.storage.begin() as uow:
        cursor = uow.changes.cursor()
        many = _MANY if database.rows > _QUICK_ROWS else _QUICK_ROWS
        uow.state.put_many({f"many/{number}": b"x" * 16 for number in range(many)})
    ours, theirs = zip(*((_watch(database, cursor), _select(database)) for _ in range(_ROUNDS)), strict=True)
    return Measurement("catching up, against a SELECT", min(ours) / min(theirs), "x")


def _watch(database: Database, cursor: str) -> float:
    started = time.perf_counter()
    for batch in database.storage.watch("state", prefix="many/", after=cursor):
        if not batch.more:
            break
    return time.perf_counter() - started


def _select(database: Database) -> float:
    started = time.perf_counter()
    with database.connection() as connection, connection.cursor("rows") as rows:
        rows.itersize = 1000
        rows.execute(
            "SELECT mesh_state.* FROM mesh_changes JOIN mesh_state ON mesh_state.key = mesh_changes.key "
            "WHERE aggregate = 'state' AND mesh_changes.key LIKE 'many/%' ORDER BY number"
        )
        for _ in rows:
            pass
    return time.perf_counter() - started


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {"watch: latency": latency, "watch: catching up": catch_up}
