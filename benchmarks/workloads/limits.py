"""Measurements with absolute limits: streaming memory, time to open a database, and CPU share of a single module."""

from __future__ import annotations

import cProfile
import pstats
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import mesh_storage
from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from benchmarks.workloads.single import new_message
from mesh_storage import MeshStorage

_PROFILED_CALLS = 500


def stream_memory(database: Database) -> Measurement:
    """Measure the peak memory of streaming all messages, in a separate, untimed pass."""
    with database.storage.unit_of_work(read_only=True) as uow:
        tracemalloc.start()
        try:
            for _ in uow.messages.stream():
                pass
            _, largest = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    return Measurement("memory of streaming all messages", largest / 2**20, "MiB", limit=16)


def open_memory(_database: Database) -> Measurement:
    """Measure the time from opening a temporary database to receiving the first query result."""
    started = time.perf_counter()
    with MeshStorage.open("memory:") as storage, storage.unit_of_work(read_only=True) as uow:
        uow.messages.count()
        seconds = time.perf_counter() - started
    return Measurement("open memory: to the first answer", seconds, "s", limit=2.5)


def largest_layer(database: Database) -> Measurement:
    """Measure the share of CPU time that the most expensive library module uses while storing a message."""

    def store(calls: int) -> None:
        for _ in range(calls):
            with database.storage.begin() as uow:
                uow.messages.store(new_message())

    store(20)
    profile = cProfile.Profile(time.process_time)  # Profile CPU time, which excludes waiting.
    profile.runcall(store, _PROFILED_CALLS)
    package = Path(mesh_storage.__file__).parent
    layers: Counter[Path] = Counter()
    statistics: Any = pstats.Stats(profile)
    for (file, _, _), (_, _, own_time, _, _) in statistics.stats.items():
        layers[Path(file)] += own_time
    whole = sum(layers.values())
    name, largest = max(
        ((path, time) for path, time in layers.items() if package in path.parents), key=lambda layer: layer[1]
    )
    return Measurement(
        f"largest layer of storing one message ({name.relative_to(package)})", 100 * largest / whole, "%", limit=15
    )


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    "memory of streaming": stream_memory,
    "open memory:": open_memory,
    "largest layer": largest_layer,
}
