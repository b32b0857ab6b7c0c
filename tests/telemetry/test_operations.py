"""Tests that each repository call records a span and a duration, following OpenTelemetry's database conventions."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.trace import SpanKind, StatusCode
from sqlalchemy import Engine, event

from mesh_storage import AlreadyExistsError, InvalidInputError, MeshStorage, Message, NotFoundError, UnavailableError
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.connect.url import parse_url
from mesh_storage.telemetry.pool_metrics import PoolMetrics
from mesh_storage.testing import MeshFactory, MessageFactory, NodeFactory, RouteFactory
from tests.support.helpers import end_session, message
from tests.telemetry.recorder import Recorder

DURATION = "db.client.operation.duration"


def test_repository_call_records_span_and_duration_metric(
    measured: MeshStorage, recorder: Recorder, mesh_storage_url: str
) -> None:
    with measured.begin() as uow:
        uow.messages.store(message(1))
    (span,) = recorder.spans("messages.store")
    expected = {
        "db.system.name": "postgresql",
        "db.namespace": mesh_storage_url.partition("?")[0].rpartition("/")[2],
        "db.collection.name": "mesh_messages",
        "db.operation.name": "messages.store",
        "server.address": parse_url(mesh_storage_url)["host"],
    }
    assert span.name == "messages.store mesh_messages"
    assert span.kind is SpanKind.CLIENT
    assert span.status.status_code is StatusCode.UNSET
    assert dict(span.attributes or {}) == expected | {"db.query.summary": span.name}
    metric = recorder.metrics()[DURATION]
    assert metric.unit == "s"
    (point,) = metric.data.data_points
    assert dict(point.attributes or {}) == expected
    assert point.explicit_bounds == (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)
    assert point.count == 1
    assert (span.end_time - span.start_time) / 1e9 == pytest.approx(point.sum, abs=2e-9)


@pytest.mark.parametrize(
    ("connect", "address", "port", "pool"),
    [
        ({"host": "db", "port": 5432}, "db", None, "db/mesh"),
        ({"host": "db", "port": "6432"}, "db", 6432, "db:6432/mesh"),
        ({"host": "db"}, "db", None, "db/mesh"),
        ({"hostaddr": "10.0.0.1"}, "10.0.0.1", None, "10.0.0.1/mesh"),
        ({"host": "/run/postgresql", "port": ""}, "/run/postgresql", None, "/run/postgresql/mesh"),
        ({"host": "a,b", "port": "6432,6432"}, "a,b", 6432, "a,b:6432/mesh"),
        ({"host": "a,b", "port": ",6432"}, "a:5432,b:6432", None, "a:5432,b:6432/mesh"),
        ({"host": "::1,b", "port": "1,2"}, "[::1]:1,b:2", None, "[::1]:1,b:2/mesh"),
        ({}, None, None, "mesh"),
        ({"host": "db", "options": '-csearch_path="two",public'}, "db", None, "db/mesh.two"),
    ],
)
def test_telemetry_derives_server_address_attributes_from_connection_parameters(
    recorder: Recorder, connect: dict[str, Any], address: str | None, port: int | None, pool: str
) -> None:
    observed = PoolMetrics(recorder.telemetry(), Server({**connect, "dbname": "mesh", "password": "secret"}))
    assert [observed.attributes.get(f"server.{name}") for name in ("address", "port")] == [address, port]
    assert observed.attributes["db.namespace"] == pool.rpartition("/")[2]
    assert observed.pool_attributes == {"db.client.connection.pool.name": pool}


def test_nested_repository_calls_record_no_extra_spans(measured: MeshStorage, recorder: Recorder) -> None:
    with measured.begin() as uow:
        uow.state.put("k", b"v")
        uow.state.get("k")
        uow.consensus_log.append(1, 1, {})
    assert recorder.by(DURATION, "db.operation.name") == {"state.put": 1, "state.get": 1, "consensus_log.append": 1}
    assert len(recorder.spans()) == 4


@pytest.mark.parametrize(("number", "size"), [(0, 0), (1, None), (3, 3)])
def test_batch_write_span_records_batch_size(
    measured: MeshStorage, recorder: Recorder, number: int, size: int | None
) -> None:
    messages = [message(each) for each in range(number)]
    with measured.begin() as uow:
        uow.messages.store_many(messages)
        uow.messages.store_many(messages=messages)
        uow.state.put_many({each.id: b"v" for each in messages}, ttl=None)
        uow.state.get_many([each.id for each in messages])
    # A multi-key read and a unit of work have no batch size.
    assert recorder.attributes("db.operation.batch.size") == [size, size, size, None, None]
    assert all("db.operation.batch.size" not in attributes for attributes, _ in recorder.points(DURATION))


def test_span_omits_batch_size_for_generator_input(measured: MeshStorage, recorder: Recorder) -> None:
    with measured.begin() as uow:
        assert uow.messages.store_many(message(each) for each in range(3)) == 3
    assert recorder.attributes("db.operation.batch.size", "messages.store_many") == [None]


def test_span_of_multi_table_call_omits_collection_name(measured: MeshStorage, recorder: Recorder) -> None:
    with measured.begin() as uow:
        assert list(uow.nodes.with_state()) == []
        assert uow.changes.since(None, ["state"]).changes == []
    names = [span.name for span in recorder.spans()]
    assert names == ["nodes.with_state nodes mesh_node_state", "changes.since", "unit_of_work"]
    assert recorder.attributes("db.collection.name") == [None] * 3


def test_failed_repository_call_records_error_type(measured: MeshStorage, recorder: Recorder) -> None:
    with pytest.raises(AlreadyExistsError), measured.begin() as uow:
        with pytest.raises(NotFoundError):
            uow.messages.get("nobody")
        with pytest.raises(InvalidInputError):
            uow.state.put("", b"")
        NodeFactory.create(uow=uow, name="taken")
        NodeFactory.create(uow=uow, name="taken")
    assert recorder.by(DURATION, "db.operation.name", "error.type", "db.response.status_code") == {
        ("messages.get", "NotFoundError", None): 1,
        ("state.put", "InvalidInputError", None): 1,
        ("nodes.add", None, None): 1,
        ("nodes.add", "AlreadyExistsError", "23505"): 1,
    }
    assert recorder.attributes("error.type") == [
        "NotFoundError", "InvalidInputError", None, "AlreadyExistsError", "AlreadyExistsError",
    ]  # fmt: skip
    for span in recorder.spans():
        failed = "error.type" in span.attributes
        assert span.status.status_code is (StatusCode.ERROR if failed else StatusCode.UNSET)
        assert span.status.description is None
        assert span.events == ()


def test_stream_records_one_span_covering_whole_iteration(measured: MeshStorage, recorder: Recorder) -> None:
    with measured.begin() as uow:
        outside = trace.get_current_span()
        uow.messages.store_many(message(each) for each in range(5))
        rows = uow.messages.stream(batch_size=2)
        for _ in range(5):
            assert recorder.spans("messages.stream") == []
            next(rows)
            assert trace.get_current_span() is outside, "what its consumer does is not inside of it"
        assert list(rows) == []
        (span,) = recorder.spans("messages.stream")
    assert recorder.by(DURATION, "db.operation.name", "error.type")["messages.stream", None] == 1
    assert span.parent.span_id == recorder.spans("unit_of_work")[0].context.span_id


def test_failed_stream_records_error_status_on_span(measured: MeshStorage, recorder: Recorder) -> None:
    with pytest.raises(UnavailableError), measured.begin() as uow:
        uow.messages.store_many(message(each) for each in range(5))
        rows = uow.messages.stream(batch_size=2)
        next(rows)
        end_session(measured, uow)
        list(rows)
    assert recorder.by(DURATION, "db.operation.name", "error.type")["messages.stream", "UnavailableError"] == 1
    (span,) = recorder.spans("messages.stream")
    assert span.status.status_code is StatusCode.ERROR


def test_duration_metric_counts_every_call_from_concurrent_threads(measured: MeshStorage, recorder: Recorder) -> None:
    calls, threads = 700, 3

    def work(_: int) -> None:
        with measured.begin(read_only=True) as uow:
            for _ in range(calls):
                uow.state.find("k")

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, range(threads)))
    assert recorder.by(DURATION, "db.operation.name") == {"state.find": calls * threads}
    assert recorder.by("mesh_storage.unit_of_work.duration") == {(): threads}


def test_duration_metric_exemplar_links_to_span(measured: MeshStorage, recorder: Recorder) -> None:
    with measured.begin() as uow:
        uow.state.put("k", b"v")
    metrics = recorder.metrics()
    for name, start in ((DURATION, "state.put"), ("mesh_storage.unit_of_work.duration", "unit_of_work")):
        (point,) = metrics[name].data.data_points
        (span,) = recorder.spans(start)
        assert [exemplar.span_id for exemplar in point.exemplars] == [span.context.span_id]


def test_sql_statement_spans_are_children_of_repository_call_span(measured: MeshStorage, recorder: Recorder) -> None:
    """OpenTelemetry's SQLAlchemy instrumentation starts and ends its spans in these two events."""
    tracer = recorder.tracer_provider.get_tracer("statements")

    def before(_c: Any, _cursor: Any, statement: str, _p: Any, context: Any, _e: bool) -> None:
        context.span = tracer.start_span(f"statement {statement.split(maxsplit=1)[0]}", kind=SpanKind.CLIENT)

    def after(_c: Any, _cursor: Any, _statement: str, _p: Any, context: Any, _e: bool) -> None:
        context.span.end()

    event.listen(Engine, "before_cursor_execute", before)
    event.listen(Engine, "after_cursor_execute", after)
    try:
        with measured.begin() as uow:
            uow.messages.store(message(1))
            RouteFactory.create(uow=uow)
    finally:
        event.remove(Engine, "before_cursor_execute", before)
        event.remove(Engine, "after_cursor_execute", after)
    calls = {span.context.span_id: span.name for span in recorder.spans()}
    parents = [calls[span.parent.span_id] for span in recorder.spans("statement")]
    assert parents == [
        "messages.store mesh_messages",
        *("nodes.find nodes", "nodes.add nodes") * 2,
        "routes.add routes",
    ]


def test_telemetry_never_exports_keys_values_or_passwords(mesh_storage_url: str, recorder: Recorder) -> None:
    canary = "canary-7f3a"
    url = mesh_storage_url.replace("://postgres@", f"://postgres:{canary}-password@", 1)
    assert canary in url
    with MeshStorage.open(url, telemetry=recorder.telemetry(statistics=True)) as storage:
        with pytest.raises(AlreadyExistsError), storage.begin() as uow:
            uow.state.put(f"{canary}-key", canary.encode())
            uow.state.get_many([f"{canary}-key"])
            uow.runtime_config.put("c", {canary: canary})
            uow.node_states.put(f"{canary}-node", {"k": canary})
            uow.consensus_log.append(1, 1, {canary: canary})
            uow.routing_table.replace_all({f"{canary}-to": {"via": canary}})
            mesh = MeshFactory.create(uow=uow, name=f"{canary}-name", description=canary, allow_join=True)
            uow.meshes.set_join_key(mesh.id, canary)
            assert uow.meshes.admits(mesh.id, canary)
            for missing in (uow.messages.get, uow.state.get, uow.nodes.get_by_name):
                with pytest.raises(NotFoundError):
                    missing(f"{canary}-missing")
            MessageFactory.create(uow=uow, id=f"{canary}-id", content=canary.encode())
            list(uow.messages.stream(to_node=f"{canary}-node"))
            uow.messages.store(Message(id=f"{canary}-id", from_node="a", to_node="b", content=b"another"))
        with pytest.raises(ZeroDivisionError), storage.begin() as uow:
            raise ZeroDivisionError(canary)
        seen = [str(metric.to_json()) for metric in recorder.metrics().values()]
    seen += [span.to_json() for span in recorder.spans()]
    assert len(seen) > 20
    assert [each for each in seen if canary in each] == []
