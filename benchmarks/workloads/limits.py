"""The memory of streaming, and the time to open a database."""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable

from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from mesh_storage import MeshStorage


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
    return Measurement("memory of streaming all messages", largest / 2**20, "MiB")


def open_memory(_database: Database) -> Measurement:
    """Measure the time from opening a temporary database to receiving the first query result."""
    started = time.perf_counter()
    with MeshStorage.open("memory:") as storage, storage.unit_of_work(read_only=True) as uow:
        uow.messages.count()
        seconds = time.perf_counter() - started
    return Measurement("open memory: to the first answer", seconds, "s")


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    "memory of streaming": stream_memory,
    "open memory:": open_memory,
}
