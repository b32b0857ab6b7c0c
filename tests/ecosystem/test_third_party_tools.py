"""Integration tests with real third-party tools. See docs/listeners.md for their setup."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy
from fastapi import FastAPI
from sqlalchemy import inspect

from mesh_storage import Mesh, MeshStorage, Node, Route, StateEntry

ROOT = Path(__file__).parents[2]

USED = """
import asyncio, re, sys
from mesh_storage import AlreadyExistsError, Mesh, MeshStorage, Node
from mesh_storage.aio import AsyncMeshStorage

def use(url):
    with MeshStorage.open(url) as storage:
        assert storage.health().ok
        with storage.begin() as uow:
            uow.nodes.add(Node(name="a", ip_address="10.0.0.1"))
        try:
            with storage.begin() as uow:
                uow.nodes.add(Node(name="a", ip_address="10.0.0.1"))
        except AlreadyExistsError:
            pass

async def use_async(url):
    async with AsyncMeshStorage.open(url) as storage, storage.begin() as uow:
        assert await uow.nodes.count() == 1
"""
SENTRY = """
import sentry_sdk

class Kept(sentry_sdk.transport.Transport):  # sends nothing
    envelopes = []
    def capture_envelope(self, envelope):
        self.envelopes.append(envelope)

sentry_sdk.init(dsn="http://key@127.0.0.1/1", transport=Kept, traces_sample_rate=1.0)
with sentry_sdk.start_span(name="request"):
    use(sys.argv[1])
    asyncio.run(use_async(sys.argv[1]))
sentry_sdk.flush()
items = [item for envelope in Kept.envelopes for item in envelope.items if item.type == "span"]
spans = [span for item in items for span in item.payload.json["items"] if "db.query.text" in span["attributes"]]
statements = [re.findall("[A-Za-z_']+", span["name"]) for span in spans]
print([words[0] for words in statements if "nodes" in words])
"""
OPENTELEMETRY = """
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

kept, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(kept))
SQLAlchemyInstrumentor().instrument(tracer_provider=provider, skip_dep_check=True)
use(sys.argv[1])
asyncio.run(use_async(sys.argv[1]))
spans = kept.get_finished_spans()
statements = [span for span in spans if "nodes" in re.findall("[A-Za-z_']+", span.attributes.get("db.statement", ""))]
print([(span.name.split()[0], span.status.status_code.name) for span in statements])
"""
FLUSH = """
def flush(url):
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        uow.session.add_all([Mesh(name="m"), Node(name="a", ip_address="10.0.0.1")])
"""
SENTRY_PARENTS = (
    SENTRY.replace("    use(", "    flush(").replace("    asyncio.run(use_async(sys.argv[1]))\n", "")
    + """
inserts = [span for span in spans if span["name"].startswith("INSERT")]
print(len(inserts), len({span["parent_span_id"] for span in inserts}))
"""
)
COMMENTER = """
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from mesh_storage._postgres.adapters.prepared import Prepared

sent, prepare = [], Prepared.__init__
Prepared.__init__ = lambda self, statement, *more: sent.append(statement.sql) or prepare(self, statement, *more)
SQLAlchemyInstrumentor().instrument(tracer_provider=TracerProvider(), skip_dep_check=True, enable_commenter=True)
flush(sys.argv[1])
print([b"traceparent" in sql for sql in sent if sql.startswith(b"INSERT")])
"""


def run(program: str, url: str) -> str:
    """Run a program in a subprocess, because these tools instrument every engine in the process."""
    command = [sys.executable, "-W", "ignore", "-c", USED + program, url]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.heavy
def test_default_sentry_integration_traces_sync_and_async_statements(mesh_storage_url: str) -> None:
    assert run(SENTRY, mesh_storage_url) == str(["INSERT", "INSERT", "SELECT"])


@pytest.mark.heavy
def test_opentelemetry_sqlalchemy_instrumentation_traces_sync_and_async_statements(mesh_storage_url: str) -> None:
    assert run(OPENTELEMETRY, mesh_storage_url) == str([("INSERT", "UNSET"), ("INSERT", "ERROR"), ("SELECT", "UNSET")])


@pytest.mark.heavy
def test_sentry_spans_of_one_pipeline_have_the_same_parent(mesh_storage_url: str) -> None:
    assert run(FLUSH + SENTRY_PARENTS, mesh_storage_url).splitlines()[-1] == "2 1"


@pytest.mark.heavy
def test_opentelemetry_commenter_reaches_each_statement_of_a_flush(mesh_storage_url: str) -> None:
    assert run(FLUSH + COMMENTER, mesh_storage_url) == str([True, True])


def columns_of(model: type) -> dict[str, list[str]]:
    """Limit the admin page to column attributes, because other tests define relationships to library models."""
    names = [each.key for each in inspect(model).column_attrs]
    return {"column_list": names, "column_details_list": names}


@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore")
def test_sqladmin_lists_shows_and_edits_library_models(mesh_storage: MeshStorage, mesh_storage_url: str) -> None:
    from sqladmin import Admin, ModelView
    from starlette.testclient import TestClient  # This import emits a warning.

    with mesh_storage.begin() as uow:
        a, b = uow.nodes.add_many([Node(name=name, ip_address="10.0.0.1") for name in "ab"])
        mesh = uow.meshes.add(Mesh(name="m", allow_join=True))
        uow.meshes.set_join_key(mesh.id, "secret")
        route = uow.routes.add(Route(source_node_id=a.id, target_node_id=b.id))
        uow.state.put("key-1", b"1")
    engine = sqlalchemy.create_engine(
        sqlalchemy.make_url(mesh_storage_url).set(drivername="postgresql+psycopg"), poolclass=sqlalchemy.NullPool
    )
    admin = Admin(app := FastAPI(), engine)
    stored = {"mesh": mesh.id, "node": a.id, "route": route.id, "state-entry": "key-1"}
    for model in (Mesh, Node, Route, StateEntry):
        admin.add_view(type(f"{model.__name__}Admin", (ModelView,), columns_of(model), model=model))
    with TestClient(app) as client:
        for page, key in stored.items():
            for answer in (client.get(f"/admin/{page}/list"), client.get(f"/admin/{page}/details/{key}")):
                assert (answer.status_code, key in answer.text, "scrypt" in answer.text) == (200, True, False), page

        address = f"/admin/mesh/edit/{mesh.id}"
        fields = re.findall(
            r'<(?:input|textarea)[^>]* name="(\w+)"[^>]*?(?: value="|>)([^"<]*)', client.get(address).text
        )
        form = {**dict(fields), "allow_join": "True", "description": "changed", "save": "Save"}
        assert client.post(address, data=form, follow_redirects=False).status_code == 302
    with mesh_storage.begin() as uow:
        assert uow.meshes.get(mesh.id).description == "changed"
        assert [uow.meshes.admits(mesh.id, key) for key in ("secret", "other")] == [True, False]


def test_marshmallow_and_column_attrs_serialization_omit_join_key_hash(mesh_storage: MeshStorage) -> None:
    from marshmallow_sqlalchemy import SQLAlchemyAutoSchema

    class MeshSchema(SQLAlchemyAutoSchema):  # type: ignore[misc]
        class Meta:
            model = Mesh

    with mesh_storage.begin() as uow:
        mesh = uow.meshes.add(Mesh(name="m", allow_join=True))
        uow.meshes.set_join_key(mesh.id, "secret")
        read = uow.meshes.get(mesh.id)
    by_recipe = {each.key: getattr(read, each.key) for each in inspect(read).mapper.column_attrs}
    for shown in (MeshSchema().dump(read), by_recipe):
        assert (shown["id"], shown["name"], shown["allow_join"]) == (mesh.id, "m", True)
        assert "scrypt" not in str(shown)


@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore")
def test_pandas_read_sql_sees_uncommitted_rows_through_session_connection(mesh_storage: MeshStorage) -> None:
    import pandas as pd

    with mesh_storage.begin() as uow:
        uow.nodes.add_many([Node(name=name, ip_address="10.0.0.1", port=port) for name, port in (("a", 1), ("b", 2))])
        frame = pd.read_sql(sqlalchemy.select(Node.name, Node.port), uow.session.connection())
    assert dict(zip(frame["node_name"], frame["port"], strict=True)) == {"a": 1, "b": 2}
