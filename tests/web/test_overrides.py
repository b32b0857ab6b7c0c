"""A test that overrides a dependency never writes to the application's own database."""

from contextlib import asynccontextmanager
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI

from mesh_storage import ConfigurationError, MeshStorage
from mesh_storage.fastapi import get_storage, lifespan, unit_of_work
from mesh_storage.fastapi._storages import LIFESPAN_STORAGES
from tests.web.conftest import TestClient, call

WRAPPINGS = pytest.mark.parametrize("wrap", [lambda dependency: dependency, Depends], ids=["plain", "wrapped"])


@pytest.fixture
def substitute(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as opened:
        yield opened


def create_app(storage, dependency):
    app = FastAPI(lifespan=lifespan(storage))

    @app.post("/")
    async def write(uow: Annotated[Any, dependency]):
        await call(uow.state.put, "key", b"")

    return app


def count_entries(*storages):
    return [len(storage.state.list()) for storage in storages]


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("runs_lifespan", [False, True])
def test_override_of_get_storage_applies_to_units(open_lazily, mesh_storage, substitute, is_named, runs_lifespan):
    def provide_substitute():
        yield substitute

    storage = open_lazily()
    app = create_app(storage, unit_of_work(storage if is_named else None))
    app.dependency_overrides[get_storage] = provide_substitute
    if runs_lifespan:
        with TestClient(app) as client:
            client.post("/")
    else:
        TestClient(app).post("/")
    assert count_entries(mesh_storage, substitute) == [0, 1]


def test_override_of_get_storage_leaves_a_second_database_alone(open_lazily, mesh_storage, substitute):
    app = create_app(open_lazily(), unit_of_work(mesh_storage))
    app.dependency_overrides[get_storage] = lambda: substitute
    TestClient(app).post("/")
    with TestClient(app) as client:
        client.post("/")
    assert count_entries(mesh_storage, substitute) == [1, 0]


@WRAPPINGS
@pytest.mark.parametrize("is_named", [False, True])
def test_dependency_can_be_overridden(mesh_storage, substitute, wrap, is_named):
    def open_unit():
        with substitute.begin() as uow:
            yield uow

    storage = mesh_storage if is_named else None
    app = create_app(mesh_storage, wrap(unit_of_work(storage)))
    app.dependency_overrides[unit_of_work(storage, read_only=False)] = open_unit
    TestClient(app).post("/")
    assert count_entries(mesh_storage, substitute) == [0, 1]


def test_dependency_can_be_overridden_with_another(mesh_storage, substitute):
    app = create_app(mesh_storage, unit_of_work(mesh_storage))
    app.dependency_overrides[unit_of_work(mesh_storage)] = unit_of_work(substitute)
    TestClient(app).post("/")
    assert count_entries(mesh_storage, substitute) == [0, 1]


def test_unclear_or_invalid_override_raises(mesh_storage, substitute):
    LIFESPAN_STORAGES.clear()

    @asynccontextmanager
    async def start(app):
        async with lifespan(mesh_storage)(app):
            yield

    app = FastAPI(lifespan=start)
    app.post("/named", dependencies=[unit_of_work(mesh_storage)])(lambda: None)
    app.post("/unnamed", dependencies=[unit_of_work()])(lambda: None)
    app.dependency_overrides[get_storage] = lambda: substitute.with_options(timeout=1)
    with pytest.raises(ConfigurationError, match="override that dependency too"):
        TestClient(app).post("/named")
    with pytest.raises(ConfigurationError, match="not StorageView"):
        TestClient(app).post("/unnamed")


def test_override_runs_once_for_each_request(open_lazily, substitute):
    storage = open_lazily()
    calls = []
    app = create_app(storage, unit_of_work(storage))
    app.post("/all", dependencies=[unit_of_work(storage), unit_of_work(), Depends(get_storage)])(lambda: None)
    app.dependency_overrides[get_storage] = lambda: calls.append(None) or substitute
    TestClient(app).post("/all")
    assert len(calls) == 1
