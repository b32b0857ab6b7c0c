"""Tests that each unit of work records a span and a duration, with its outcome, attempt number and calls."""

import logging
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.trace import SpanKind, StatusCode
from sqlalchemy import select

from mesh_storage import MeshStorage, Node, Telemetry, UnavailableError
from mesh_storage.sync._postgres.connection import ServerConnection
from tests.support.helpers import occupied, opened
from tests.telemetry.recorder import Recorder

DURATION = "mesh_storage.unit_of_work.duration"


def outcomes(recorder: Recorder) -> dict[tuple[str, str | None], int]:
    return recorder.by(DURATION, "mesh_storage.outcome", "error.type")


def test_unit_of_work_span_is_parent_of_repository_call_spans(measured: MeshStorage, recorder: Recorder) -> None:
    outer = recorder.tracer_provider.get_tracer("test")
    with outer.start_as_current_span("request") as request, measured.begin() as uow:
        uow.state.put("k", b"v")
        with outer.start_as_current_span("own"):
            uow.state.get("k")
    put, get, own, unit, _ = recorder.spans()
    assert [span.name for span in (put, get, own, unit)] == [
        "state.put mesh_state", "state.get mesh_state", "own", "unit_of_work",
    ]  # fmt: skip
    assert unit.kind is SpanKind.INTERNAL
    parents = [own.context, unit.context, request.get_span_context()]
    assert [span.parent.span_id for span in (get, put, unit)] == [parent.span_id for parent in parents]
    assert own.parent.span_id == unit.context.span_id
    attributes = dict(unit.attributes)
    assert attributes.pop("db.client.connection.pool.name")
    assert attributes == {"mesh_storage.attempt": 1, "mesh_storage.outcome": "committed"}
    assert not trace.get_current_span().is_recording()


def lose(driver: ServerConnection, _sql: bytes, _results: object = None) -> None:
    driver.pgconn.finish()
    raise psycopg.OperationalError("the connection is lost")


def interrupt(_: ServerConnection, _sql: bytes, _results: object = None) -> None:
    raise KeyboardInterrupt


def test_unit_of_work_telemetry_records_commit_rollback_or_unknown_outcome(
    measured: MeshStorage, recorder: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    with measured.begin() as uow:
        uow.state.put("a", b"v")
    with measured.unit_of_work() as uow:
        uow.state.put("b", b"v")
    with measured.unit_of_work() as uow:
        uow.state.put("c", b"v")
        uow.commit()
    with pytest.raises(ZeroDivisionError), measured.begin() as uow:
        raise ZeroDivisionError
    for commit, error in ((lose, UnavailableError), (interrupt, KeyboardInterrupt)):
        with monkeypatch.context() as patch, pytest.raises(error), measured.begin() as uow:
            uow.state.put("d", b"v")
            patch.setattr(ServerConnection, "command", commit)
    assert outcomes(recorder) == {
        ("committed", None): 2,
        ("rolled_back", None): 1,
        ("rolled_back", "ZeroDivisionError"): 1,
        ("unknown", "UnavailableError"): 1,
        ("unknown", "KeyboardInterrupt"): 1,
    }
    spans = recorder.spans("unit_of_work")
    assert [span.status.status_code for span in spans] == [StatusCode.UNSET] * 3 + [StatusCode.ERROR] * 3
    assert recorder.attributes("mesh_storage.outcome", "unit_of_work") == [
        "committed", "rolled_back", "committed", "rolled_back", "unknown", "unknown",
    ]  # fmt: skip


def test_pool_timeout_is_recorded_as_rolled_back_unit_of_work(mesh_storage_url: str, recorder: Recorder) -> None:
    with opened(mesh_storage_url, recorder.telemetry(), pool_size=1, pool_timeout=0.05) as storage, occupied(storage):
        with pytest.raises(UnavailableError), storage.begin() as uow:
            uow.state.count()
        assert outcomes(recorder) == {("rolled_back", "UnavailableError"): 1}
        (span,) = recorder.spans("unit_of_work")
        assert trace.get_current_span() is not span


def test_unit_of_work_span_can_end_in_different_thread(
    measured: MeshStorage, recorder: Recorder, caplog: pytest.LogCaptureFixture
) -> None:
    """The dependency injection of some frameworks enters and exits a context manager in different threads."""
    scope = measured.begin()
    with ThreadPoolExecutor(1) as one:
        uow = one.submit(scope.__enter__).result()
        one.submit(uow.state.put, "k", b"v").result()
    with ThreadPoolExecutor(1) as another:
        another.submit(scope.__exit__, None, None, None).result()
    assert outcomes(recorder) == {("committed", None): 1}
    assert not trace.get_current_span().is_recording()
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_unsampled_unit_of_work_still_records_metrics(mesh_storage_url: str, recorder: Recorder) -> None:
    telemetry = Telemetry(recorder.meter_provider, TracerProvider(sampler=ALWAYS_OFF))
    with MeshStorage.open(mesh_storage_url, telemetry=telemetry) as storage, storage.begin() as uow:
        uow.state.put("k", b"v")
    assert recorder.by("db.client.operation.duration", "db.operation.name") == {"state.put": 1}


def test_slow_unit_of_work_log_lists_repository_calls(mesh_storage_url: str, caplog: pytest.LogCaptureFixture) -> None:
    with opened(mesh_storage_url, Recorder().telemetry(), slow_unit_of_work=1e-9) as storage, storage.begin() as uow:
        uow.state.put("a", b"v")
        uow.state.put("b", b"v")
        list(uow.messages.stream())
        uow.session.execute(select(1))
    (record,) = [vars(each) for each in caplog.records if getattr(each, "event", None) == "slow_unit_of_work"]
    assert record["calls"] == {"state.put": 2, "messages.stream": 1}
    assert record["repositories"] == ["state", "messages", "session"]
    assert record["message"].endswith("used state.put (2 times), messages.stream, session")


def test_model_repository_records_exhausted_stream_and_keeps_its_attributes(measured, recorder):
    with measured.begin() as uow:
        nodes = uow.repository(Node)
        assert nodes.fallback_reasons == ()
        assert [*nodes.stream()] == []
    assert recorder.attributes("error.type", "nodes.stream") == [None]
