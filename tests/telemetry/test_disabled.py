"""Tests that telemetry is optional, and that the library works without OpenTelemetry installed."""

import sys
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider

from mesh_storage import ConfigurationError, MeshStorage, Telemetry
from tests.support.helpers import refused
from tests.support.processes import python


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("hidden", "telemetry", "then", "printed"),
    [
        ("", "None", "[name for name in sys.modules if 'opentelemetry' in name and sys.modules[name]]", "[]"),
        ("opentelemetry", "None", "'it works'", "it works"),
        ("opentelemetry.sdk", "Telemetry()", "'it works'", "it works"),
    ],
    ids=["nothing of it is imported", "without the extra", "with the API alone"],
)
def test_opentelemetry_is_required_only_when_telemetry_is_enabled(
    mesh_storage_url: str, hidden: str, telemetry: str, then: str, printed: str
) -> None:
    code = f"""
import sys
sys.modules[{hidden!r}] = None
from mesh_storage import MeshStorage, Telemetry
with MeshStorage.open(sys.argv[1], telemetry={telemetry}) as storage, storage.begin() as uow:
    uow.state.put("k", b"v")
    assert (uow.state.get("k").value, len(list(uow.state.stream()))) == (b"v", 1)
print({then})
"""
    assert python(code, mesh_storage_url, measured=True) == printed


def test_telemetry_without_opentelemetry_names_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ConfigurationError, match='pip install "opentelemetry-api'):
        Telemetry()


@pytest.mark.heavy
def test_telemetry_uses_global_providers_even_when_set_after_open(mesh_storage_url: str) -> None:
    code = """
import sys
from opentelemetry import metrics, trace
from mesh_storage import MeshStorage, Telemetry
from tests.telemetry.recorder import Recorder
recorder = Recorder()
with MeshStorage.open(sys.argv[1], telemetry=Telemetry()) as before:
    metrics.set_meter_provider(recorder.meter_provider)
    trace.set_tracer_provider(recorder.tracer_provider)
    with MeshStorage.open(sys.argv[1], telemetry=Telemetry(recorder.meter_provider)) as after:
        for storage in (before, after):
            with storage.begin() as uow:
                uow.state.put("k", b"v")
        print(len(recorder.spans("state.put")))
        print(list(recorder.by("db.client.operation.duration", "db.operation.name").values()))
        print(list(recorder.by("db.client.connection.count", "db.client.connection.state").values()))
"""
    assert python(code, mesh_storage_url, measured=True).splitlines() == ["2", "[2]", "[2, 0]"]


@pytest.mark.parametrize("given", [True, {}, Telemetry, TracerProvider()])
def test_open_rejects_invalid_telemetry_argument_before_connecting(given: Any) -> None:
    with refused("telemetry", match="telemetry"):
        MeshStorage.open("postgresql://nowhere.invalid/none", telemetry=given)


@pytest.mark.parametrize("name", ["meter_provider", "tracer_provider"])
def test_telemetry_rejects_invalid_meter_or_tracer_provider(name: str) -> None:
    wrong: Any = {name: object()}
    with refused(name, match=name):
        Telemetry(**wrong)
