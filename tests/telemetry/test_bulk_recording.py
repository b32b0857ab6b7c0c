"""Recording in bulk uses the SDK's private attributes, and must export the same data as its public `record`."""

import random
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.metrics import AlwaysOnExemplarFilter, Histogram, MeterProvider
from opentelemetry.sdk.metrics.export import AggregationTemporality, InMemoryMetricReader
from opentelemetry.sdk.metrics.view import (
    DropAggregation,
    ExplicitBucketHistogramAggregation,
    ExponentialBucketHistogramAggregation,
    SumAggregation,
    View,
)

from mesh_storage import MeshStorage, Telemetry
from mesh_storage._adapters import opentelemetry as adapter
from mesh_storage._adapters.opentelemetry import Series
from tests.support.helpers import at_once

DELTA = {Histogram: AggregationTemporality.DELTA}
VIEWS = [
    View(instrument_name="time", name="buckets", aggregation=ExplicitBucketHistogramAggregation([0.1, 1, 2])),
    View(instrument_name="time", name="exponential", aggregation=ExponentialBucketHistogramAggregation()),
    View(instrument_name="time", name="sum", aggregation=SumAggregation()),
    View(instrument_name="time", name="filtered", attribute_keys={"port"}),
    View(instrument_name="time", name="dropped", aggregation=DropAggregation()),
]


@pytest.fixture
def recorded(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return the calls of the SDK's public `record`."""
    calls: list[Any] = []
    record = Histogram.record
    monkeypatch.setattr(Histogram, "record", lambda *args: (calls.append(args), record(*args)))
    return calls


def collect(reader: InMemoryMetricReader) -> list[dict[str, Any]]:
    return [
        {name: value for name, value in vars(point).items() if "time" not in name}
        | {"name": metric.name, "exemplars": [exemplar.value for exemplar in point.exemplars]}
        for scope in reader.get_metrics_data().resource_metrics[0].scope_metrics
        if scope.scope.name == "mesh_storage"
        for metric in scope.metrics
        for point in metric.data.data_points
    ]


def export(options: dict[str, Any], *, in_bulk: bool) -> list[Any]:
    readers = [InMemoryMetricReader(), InMemoryMetricReader(DELTA)]
    histogram = MeterProvider(readers, **options).get_meter("mesh_storage").create_histogram("time")
    numbers = random.Random(0)
    collections = []
    for name in "aba":
        attributes = {"name": name, "port": 1}
        series = Series(histogram, attributes)
        for value in (0, 1, *(numbers.lognormvariate(0, 2) for _ in range(598))):
            if in_bulk:
                series.add(value)
            else:
                histogram.record(value, attributes)
        series.flush()
        collections += map(collect, readers)
    return collections


@pytest.mark.parametrize("views", [[], VIEWS])
def test_bulk_recording_exports_the_same_points_for_every_view_and_reader(recorded: list[Any], views) -> None:
    exported = export({"views": views}, in_bulk=True)
    assert len(recorded) < 30, "the SDK's private attributes have changed; adapt _adapters/opentelemetry.py"
    assert exported == export({"views": views}, in_bulk=False)


def test_exemplar_filter_that_needs_no_span_sees_every_value(recorded: list[Any]) -> None:
    export({"exemplar_filter": AlwaysOnExemplarFilter()}, in_bulk=True)
    assert len(recorded) >= 1800


def test_unknown_sdk_gets_every_value_through_the_public_api(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesh_storage._adapters.opentelemetry._find_aggregation", lambda stream, _: stream.renamed)
    assert export({}, in_bulk=True) == export({}, in_bulk=False)


def test_collection_of_deltas_during_bulk_recording_loses_no_value(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_during_collections(*args: Any) -> Any:
        aggregation = find(*args)
        collector.start()
        collector.join(0.1)
        return aggregation

    def collect_twice() -> None:
        for _ in range(2):
            histogram.record(0)  # A collection without points would return None.
            points.extend(collect(reader))

    points: list[dict[str, Any]] = []
    reader = InMemoryMetricReader(DELTA)
    histogram = MeterProvider([reader]).get_meter("mesh_storage").create_histogram("time")
    collector = threading.Thread(target=collect_twice)
    find = adapter._find_aggregation
    monkeypatch.setattr(adapter, "_find_aggregation", find_during_collections)
    series = Series(histogram, {"name": "a"})
    for _ in range(100):
        series.add(1)
    series.flush()
    collector.join()
    collect_twice()
    assert sum(point["sum"] for point in points) == 100


def test_concurrent_collections_count_every_untraced_call_once(mesh_storage_url: str, recorded: list[Any]) -> None:
    def work() -> list[dict[str, Any]]:
        for _ in range(300):
            storage.state.find("key")
        return collect(reader)

    reader = InMemoryMetricReader(DELTA)
    with MeshStorage.open(mesh_storage_url, telemetry=Telemetry(MeterProvider([reader]), statistics=False)) as storage:
        points = [point for collection in (*at_once(8, work), collect(reader)) for point in collection]
    for name, field in (
        ("db.client.operation.duration", "count"),
        ("mesh_storage.unit_of_work.duration", "count"),
        ("mesh_storage.batch.size", "sum"),
    ):
        assert sum(point[field] for point in points if point["name"] == name) == 2400
    assert len(recorded) < 1000


@pytest.mark.heavy
def test_global_providers_apply_when_set_after_the_first_calls(mesh_storage_url: str) -> None:
    program = """if True:
        import sys
        from opentelemetry import metrics, trace
        from mesh_storage import MeshStorage, Telemetry
        from tests.telemetry.recorder import Recorder

        recorder = Recorder()
        with MeshStorage.open(sys.argv[1], telemetry=Telemetry(statistics=False)) as storage:
            for _ in range(300):
                storage.runtime_config.find("key")
            metrics.set_meter_provider(recorder.meter_provider)
            for _ in range(300):
                storage.state.find("key")
            trace.set_tracer_provider(recorder.tracer_provider)
            storage.state.find("key")
        assert recorder.by("db.client.operation.duration", "db.operation.name")["state.find"] == 301
        assert len(recorder.spans()) == 2
    """
    subprocess.run([sys.executable, "-c", program, mesh_storage_url], check=True, cwd=Path(__file__).parents[2])
