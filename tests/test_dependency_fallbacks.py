"""OpenTelemetry has no version cap, so the library must work without its private names."""

import sys

import pytest
from opentelemetry.trace import ProxyTracer

from mesh_storage import MeshStorage, Telemetry
from mesh_storage._adapters.opentelemetry import Series
from tests.telemetry.recorder import Recorder
from tests.telemetry.test_bulk_recording import export
from tests.test_dependencies import USED, find_owner

SDK_NAMES = [name for name in USED if name.startswith(("Histogram", "ReaderStorage", "Stream", "Aggregation"))]


@pytest.fixture
def hide(monkeypatch):
    """Hide an attribute from all code but its own package, as a rename would, and return the failed lookups."""

    def hide_attribute(owner, hidden):
        package = owner.__module__.partition(".")[0]
        misses = []

        def look_up(self, name):
            if name == hidden and not sys._getframe(1).f_globals["__name__"].startswith(f"{package}."):
                misses.append(name)
                raise AttributeError(name)
            return object.__getattribute__(self, name)

        monkeypatch.setattr(owner, "__getattribute__", look_up)
        return misses

    return hide_attribute


@pytest.mark.parametrize("name", SDK_NAMES)
def test_metrics_are_the_same_without_sdk_attribute(hide, monkeypatch, name) -> None:
    sample, _, path = name.partition(":")
    owner = find_owner(sample)
    for attribute in path.split("."):
        misses = hide(type(owner), attribute)
        assert export({}, in_bulk=True) == export({}, in_bulk=False)
        assert misses
        monkeypatch.undo()
        owner = getattr(owner, attribute, None)


def test_global_meter_records_without_real_instrument_attribute(hide) -> None:
    recorder = Recorder()
    proxy = find_owner("ProxyHistogram")
    proxy.on_meter_set(recorder.meter_provider.get_meter("mesh_storage"))
    misses = hide(type(proxy), "_real_instrument")
    series = Series(proxy, {"name": "a"})
    for value in range(10):
        series.add(value)
    series.flush()
    assert misses
    assert recorder.by("time", "name") == {"a": 10}


def test_global_tracer_records_without_tracer_attribute(mesh_storage_url, hide, monkeypatch) -> None:
    recorder = Recorder()
    misses = hide(ProxyTracer, "_tracer")
    with MeshStorage.open(mesh_storage_url, telemetry=Telemetry(recorder.meter_provider, statistics=False)) as storage:
        storage.state.find("key")
        monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", recorder.tracer_provider)
        storage.state.find("key")
    assert misses
    assert len(recorder.spans()) == 2
