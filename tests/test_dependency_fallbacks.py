"""Alembic and OpenTelemetry have no version cap, so the library must work without their private names."""

import io
import sys

import pytest
from alembic import command
from alembic.runtime.environment import EnvironmentContext
from alembic.runtime.migration import MigrationContext
from opentelemetry.trace import ProxyTracer

from mesh_storage import MeshStorage, Telemetry, schema
from mesh_storage._adapters.alembic import get_command
from mesh_storage._adapters.opentelemetry import Series
from mesh_storage.schema import deploy
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.schema_helpers import rows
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


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (MigrationContext, "as_sql"),
        (MigrationContext, "environment_context"),
        (MigrationContext, "opts"),
        (EnvironmentContext, "context_opts"),
        (EnvironmentContext, "_remove_proxy"),
    ],
)
def test_migrations_work_without_alembic_attribute(mesh_storage_databases, tmp_path, hide, owner, name) -> None:
    def write_script():
        config = deploy.alembic_config()
        config.output_buffer = io.StringIO()
        command.upgrade(config, "head", sql=True)
        return config.output_buffer.getvalue()

    script = write_script()
    hide(owner, name)
    assert write_script() == script
    environment = Environment(tmp_path)
    environment.revise()
    with mesh_storage_databases.fresh(with_schema=False) as url:
        with engine_of(url).begin() as connection:
            command.upgrade(environment.config(connection=connection), "head")
        assert rows(url, "SELECT version_num FROM mesh_revision") == [(schema.head(),)]
        assert rows(url, "TABLE alembic_version") == [("0001",)]
        environment.check(url)


@pytest.mark.parametrize("name", ["upgrade", "downgrade", "stamp"])
def test_alembic_command_is_recognized_if_its_callback_is_renamed(tmp_path, name) -> None:
    config = Environment(tmp_path).config()
    (tmp_path / "env.py").write_text(
        "from alembic import context\n"
        "context.configure(dialect_name='postgresql')\n"
        "context.config.attributes['migration'] = context.get_context()\n"
    )
    getattr(command, name)(config, "head")
    migration = config.attributes["migration"]
    callback = migration.opts["fn"]
    callback.__qualname__ = callback.__qualname__.removesuffix(callback.__name__) + "renamed"
    callback.__name__ = "renamed"
    assert get_command(migration) == name
    assert migration.opts["destination_rev"] in ("head", ("head",))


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
