"""Measure the overhead of metrics and spans per call, using the in-memory reader of the OpenTelemetry SDK."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from statistics import median

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider

from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from mesh_storage import MeshStorage, Telemetry
from mesh_storage.aio import AsyncMeshStorage

_ROUNDS = 21
_QUICK_ROWS = 2_000
_CALLS = 1_000


def _calls(storage: MeshStorage) -> None:
    """Make many calls in one unit of work."""
    with storage.begin(read_only=True) as uow:
        for _ in range(_CALLS):
            uow.state.get("key-1")


def _units(storage: MeshStorage) -> None:
    """Run many units of work with one call each."""
    for _ in range(_CALLS):
        with storage.begin(read_only=True) as uow:
            uow.state.get("key-1")


def _direct_calls(storage: MeshStorage) -> None:
    """Make direct calls one after another, so that none is batched."""
    for _ in range(_CALLS):
        storage.state.get("key-1")


async def _batched_calls(storage: AsyncMeshStorage) -> None:
    await asyncio.gather(*(storage.state.get("key-1") for _ in range(_CALLS)))


def _compare(
    database: Database, plain: Callable[[], None], observed: Callable[[], None], reader: InMemoryMetricReader
) -> float:
    """Return the CPU time that telemetry adds to a call in microseconds, including a collection after each round.

    The result is the median difference between adjacent rounds, because the machine's speed drifts.
    """
    differences = list[float]()
    for _ in range(_ROUNDS if database.rows > _QUICK_ROWS else 1):
        started = time.process_time()
        plain()
        switched = time.process_time()
        observed()
        reader.get_metrics_data()
        differences.append((time.process_time() - switched) - (switched - started))
    return max(0.0, median(differences)) / _CALLS * 1e6


def _measure(database: Database, work: Callable[[MeshStorage], None], *, spans: bool = False) -> float:
    reader = InMemoryMetricReader()
    telemetry = Telemetry(MeterProvider([reader]), TracerProvider() if spans else None, statistics=False)
    with MeshStorage.open(database.url) as plain, MeshStorage.open(database.url, telemetry=telemetry) as observed:
        return _compare(database, lambda: work(plain), lambda: work(observed), reader)


def call(database: Database) -> Measurement:
    """Measure the overhead of metrics per call in a unit of work."""
    return Measurement("telemetry: metrics of a call", _measure(database, _calls), "µs")


def unit_of_work(database: Database) -> Measurement:
    """Measure the overhead of metrics for a single-call unit of work, which records three additional durations."""
    return Measurement("telemetry: metrics of a unit of work of one call", _measure(database, _units), "µs")


def direct_call(database: Database) -> Measurement:
    """Measure the overhead of metrics for a direct call that runs alone."""
    return Measurement("telemetry: metrics of a direct call", _measure(database, _direct_calls), "µs")


def batched_call(database: Database) -> Measurement:
    """Measure the overhead of metrics for a direct call in a full batch."""
    reader = InMemoryMetricReader()
    telemetry = Telemetry(MeterProvider([reader]), statistics=False)
    storages = AsyncExitStack()
    with asyncio.Runner() as runner:
        run = runner.run
        try:
            plain = run(storages.enter_async_context(AsyncMeshStorage.open(database.url)))
            observed = run(storages.enter_async_context(AsyncMeshStorage.open(database.url, telemetry=telemetry)))
            added = _compare(
                database, lambda: run(_batched_calls(plain)), lambda: run(_batched_calls(observed)), reader
            )
        finally:
            run(storages.aclose())
    return Measurement("telemetry: metrics of a batched call", added, "µs")


def call_with_span(database: Database) -> Measurement:
    """Measure the per-call overhead of metrics plus a span that is created but not exported."""
    return Measurement("telemetry: metrics and span of a call", _measure(database, _calls, spans=True), "µs")


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    "telemetry: call": call,
    "telemetry: unit of work": unit_of_work,
    "telemetry: direct": direct_call,
    "telemetry: batched": batched_call,
    "telemetry: span": call_with_span,
}
