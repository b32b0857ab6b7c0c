"""Measure the overhead of metrics and spans per call, using the in-memory reader of the OpenTelemetry SDK."""

from __future__ import annotations

import time
from collections.abc import Callable

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import NoOpTracerProvider

from benchmarks.harness.database import Database
from benchmarks.harness.measurement import Measurement
from mesh_storage import MeshStorage, Telemetry

_ROUNDS = 40
_QUICK_ROWS = 2_000
_CALLS = 200
_LIMIT_US = 8.0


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


def _measure(
    database: Database, work: Callable[[MeshStorage], None], *, collecting: bool = False, spans: bool = False
) -> float:
    """Return the CPU overhead of telemetry per call in microseconds, including metric collection if `collecting`.

    The overhead is the difference between the fastest rounds with and without telemetry, because other load on the
    machine can only add time. The result is 0 if the overhead is lost in that noise.
    """
    reader = InMemoryMetricReader()
    tracers = TracerProvider() if spans else NoOpTracerProvider()
    telemetry = Telemetry(MeterProvider([reader]), tracers, statistics=False)
    with_it = list[float]()
    without = list[float]()
    with MeshStorage.open(database.url, telemetry=telemetry) as storage:
        for _ in range(_ROUNDS if database.rows > _QUICK_ROWS else 2):
            for side, costs in ((storage, with_it), (database.storage, without)):
                started = time.process_time()
                work(side)
                if collecting and side is storage:
                    reader.get_metrics_data()
                costs.append(time.process_time() - started)
            reader.get_metrics_data()
    return max(0.0, min(with_it) - min(without)) / _CALLS * 1e6


def call(database: Database) -> Measurement:
    """Measure the overhead of metrics per call."""
    return Measurement("telemetry: metrics of a call", _measure(database, _calls), "µs", _LIMIT_US)


def unit_of_work(database: Database) -> Measurement:
    """Measure the overhead of metrics for a single-call unit of work, which records three additional durations."""
    return Measurement(
        "telemetry: metrics of a unit of work of one call", _measure(database, _units), "µs", 4 * _LIMIT_US
    )


def collected_call(database: Database) -> Measurement:
    """Measure the overhead of metrics per call, including the cost of collecting the metrics.

    In production, the collection normally runs outside the call.
    """
    added = _measure(database, _calls, collecting=True)
    return Measurement("telemetry: metrics of a call, and recording them", added, "µs", 3 * _LIMIT_US)


def call_with_span(database: Database) -> Measurement:
    """Measure the per-call overhead of metrics plus a span that is created but not exported."""
    return Measurement(
        "telemetry: metrics and span of a call", _measure(database, _calls, spans=True), "µs", 8 * _LIMIT_US
    )


MEASUREMENTS: dict[str, Callable[[Database], Measurement]] = {
    "telemetry: call": call,
    "telemetry: unit of work": unit_of_work,
    "telemetry: collected": collected_call,
    "telemetry: span": call_with_span,
}
