"""A database with the sample aggregates, one mesh and one node, opened through both APIs."""

from collections import Counter

import psycopg
import pytest

from mesh_storage import Mesh, Node
from mesh_storage._util import callers
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.unit_of_work.tracking.models import SAMPLE, create_tables


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, create_tables)
        yield made


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def opened(request, url):
    with opener(request.param) as opens, opens(url) as storage:
        yield storage


@pytest.fixture
def raw(url):
    with psycopg.connect(url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def storage(opened, raw, monkeypatch):
    monkeypatch.setattr(callers, "_reported", Counter())
    raw.execute(SAMPLE)
    raw.execute("DELETE FROM nodes; DELETE FROM mesh; DELETE FROM reports; DELETE FROM notes")
    return opened


@pytest.fixture
def node(storage):
    mesh = storage.meshes.add(Mesh(name="office"))
    return storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", mesh_id=mesh.id, labels={"site": "ams"}))
