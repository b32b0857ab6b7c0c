"""Tests that the documented metrics and the dashboard queries match the metrics that the library emits."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, NamedTuple

import psycopg
import pytest
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import Histogram, InMemoryMetricReader, Metric, Sum
from prometheus_client import CollectorRegistry
from pydantic import SecretStr

from mesh_storage import AlreadyExistsError, MeshStorage, SerializationError, Settings, Telemetry, UnavailableError
from mesh_storage.telemetry.server_gauges import Gauge, Statistics
from mesh_storage.testing import Databases, NodeFactory
from tests.docs.conftest import DOCS
from tests.support.helpers import occupied
from tests.support.processes import eventually

DASHBOARD: dict[str, Any] = json.loads((DOCS / "telemetry-dashboard.json").read_text())
ROW = re.compile(r"^\| `([a-z_.]+)` \| (\w+), (\S+) \| ([^|]*) \| ([^|]+) \|$", re.MULTILINE)
NAME = re.compile(r"\b(?:db_client|mesh_storage)_\w+")
MATCHER = re.compile(r"(\w+) *(?:=~|!=|=) *\"")
GROUPED = re.compile(r"\b(?:by|label_values) ?\(([^)]*)\)")
COLUMN = re.compile(r"{{(\w+)}}")


class Emitted(NamedTuple):
    """The metrics of a storage on which every instrumented event has occurred."""

    metrics: dict[str, Metric]
    labels: dict[str, set[str]]
    """The label names of each sample, as exported to Prometheus."""


@pytest.fixture(scope="module")
def emitted(mesh_storage_databases: Databases) -> Iterator[Emitted]:
    registry, memory = CollectorRegistry(), InMemoryMetricReader()
    telemetry = Telemetry(MeterProvider([PrometheusMetricReader(registry=registry), memory]))
    failures: list[Exception] = [SerializationError(sqlstate="40001")]

    def work(uow: Any) -> None:
        uow.state.put("k", b"v")
        if failures:
            raise failures.pop()

    def take(_statistics: Statistics, gauge: Gauge) -> list[tuple[str | None, float]]:
        return [("label" if gauge.attribute else None, 1.0)]

    with pytest.MonkeyPatch.context() as patch, mesh_storage_databases.fresh() as url:
        # Fake the gauges, because not every server has standbys or has been updated.
        patch.setattr(Statistics, "take", take)
        settings = Settings(url=SecretStr(url), pool_size=1, pool_timeout=0.05)
        with MeshStorage.open(settings=settings, telemetry=telemetry) as storage:
            storage.run(work)
            storage.state.get("k")
            with occupied(storage), pytest.raises(UnavailableError), storage.begin() as uow:
                uow.state.count()
            with pytest.raises(AlreadyExistsError), storage.begin() as uow:
                NodeFactory.create_batch(2, uow=uow, name="taken")
            assert storage._pool.observer is not None
            storage._pool.observer.count_cache_lookup("state.get", hit=True)
            storage._pool.observer.count_delivery_failure(ValueError(), "dead")
            storage._replicas.fall_back("behind")
            with storage.lease("leader", b"a", ttl=timedelta(seconds=0.3)) as lease:
                with psycopg.connect(url, autocommit=True) as raw:
                    raw.execute("DELETE FROM mesh_state")
                assert eventually(lambda: not lease.held)
            batches = storage.watch("state")
            next(batches)
            collected = memory.get_metrics_data()
            assert collected is not None
            metrics = {
                metric.name: metric
                for resource in collected.resource_metrics
                for scope in resource.scope_metrics
                for metric in scope.metrics
                if scope.scope.name == "mesh_storage"
            }
            labels: dict[str, set[str]] = defaultdict(set)
            for sample in (sample for family in registry.collect() for sample in family.samples):
                labels[sample.name].update(sample.labels)
            del labels["target_info"]
            yield Emitted(metrics, labels)


def kind(metric: Metric) -> str:
    if isinstance(metric.data, Sum):
        return "counter" if metric.data.is_monotonic else "updowncounter"
    return "histogram" if isinstance(metric.data, Histogram) else "gauge"


def test_telemetry_docs_list_every_metric_with_its_attributes(emitted: Emitted) -> None:
    rows = {row[0]: row[1:4] for row in ROW.findall((DOCS / "telemetry.md").read_text())}
    assert rows.keys() == emitted.metrics.keys()
    for name, metric in emitted.metrics.items():
        documented_kind, unit, attributes = rows[name]
        assert (documented_kind, unit) == (kind(metric), metric.unit), name
        # `server.port` is omitted for the default port.
        documented = set(re.findall(r"`([\w.]+)`", attributes)) - {"server.port"}
        if name != "db.client.operation.duration":  # The page names this attribute once, above the table.
            documented.add("db.client.connection.pool.name")
        assert documented == {key for point in metric.data.data_points for key in point.attributes or {}}, name


def queries() -> list[str]:
    panels = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", [])]
    return panels + [each["definition"] for each in DASHBOARD["templating"]["list"] if each["type"] == "query"]


def labels(query: str) -> set[str]:
    """Return the labels used in a query. The first argument of `label_values` is a metric, not a label."""
    listed = [label.strip() for group in GROUPED.findall(query) for label in group.split(",")]
    return {*listed[query.startswith("label_values") :], *MATCHER.findall(query)}


def test_dashboard_queries_exactly_the_emitted_metrics(emitted: Emitted) -> None:
    asked: set[str] = set()
    for query in queries():
        samples = {name for name in NAME.findall(query) if name in emitted.labels}
        assert samples, query
        wanted = labels(query)
        for sample in samples:
            assert wanted <= emitted.labels[sample] | {"le"}, query
        # Every name with a library prefix must be a metric or one of its labels.
        assert set(NAME.findall(query)) <= samples | wanted, query
        asked |= samples
    families = {re.sub(r"_(bucket|count|sum|created|total)$", "", name) for name in emitted.labels}
    assert {re.sub(r"_(bucket|count|sum|total)$", "", name) for name in asked} == families


def test_dashboard_panels_have_unique_ids_and_valid_legend_labels() -> None:
    panels = DASHBOARD["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels) > 20
    for target in (target for panel in panels for target in panel.get("targets", [])):
        assert set(COLUMN.findall(target["legendFormat"])) <= labels(target["expr"]), target
