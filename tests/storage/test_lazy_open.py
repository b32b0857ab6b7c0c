"""Tests of `open(lazy=True)`."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from mesh_storage import (
    ClosedError,
    ConfigurationError,
    MeshStorage,
    MeshStorageError,
    SchemaMismatchError,
    StorageTimeoutError,
    Telemetry,
    UnavailableError,
    schema,
)
from mesh_storage.aio import AsyncMeshStorage
from tests.support.both_apis import Blocking, loop_in_a_thread
from tests.support.helpers import refused


@pytest.fixture(params=["sync", "asyncio"])
def open_lazily(request):
    """Yield a function that opens a storage outside any event loop, as a module would."""
    if request.param == "sync":
        yield lambda url, **options: MeshStorage.open(url, lazy=True, **options)
    else:
        with loop_in_a_thread(None) as loop:
            yield lambda url, **options: Blocking(AsyncMeshStorage.open(url, lazy=True, **options), loop)


def test_schema_is_checked_on_each_use_until_it_exists(open_lazily, mesh_storage_databases):
    with mesh_storage_databases.fresh(with_schema=False) as url:
        storage = open_lazily(url)
        state = storage.with_options(timeout=30).state
        for _ in range(2):
            with pytest.raises(SchemaMismatchError, match="upgrade"):
                state.find("k")
        schema.upgrade(url)
        with ThreadPoolExecutor(20) as threads:
            assert [*threads.map(state.find, "k" * 20)] == [None] * 20
        storage.close()


def test_unreachable_server_is_reported_on_first_use(open_lazily, tmp_path):
    storage = open_lazily(f"postgresql:///mesh?host={tmp_path}")
    with pytest.raises(UnavailableError), storage.begin():
        pass
    assert not storage.health().connected
    storage.close()


def test_invalid_url_is_rejected_at_once(open_lazily):
    with pytest.raises(ConfigurationError, match="url"):
        open_lazily("mysql://example")


def test_unused_storage_starts_no_server(open_lazily, tmp_path):
    storage = open_lazily(f"embedded:{tmp_path}/data")
    storage.close()
    with pytest.raises(ClosedError):
        storage.state.count()
    assert [*tmp_path.iterdir()] == []


def test_bundled_server_starts_on_first_use_and_stops_on_close(open_lazily):
    storage = open_lazily("memory:", telemetry=Telemetry())
    url = storage.url
    storage.state.put("k", b"v")
    with MeshStorage.open(url) as other:
        assert other.state.get("k").value == b"v"
    storage.close()
    with pytest.raises(UnavailableError):
        MeshStorage.open(url)


def test_lazy_async_storage_may_still_be_awaited(mesh_storage_url):
    async def count():
        async with await AsyncMeshStorage.open(mesh_storage_url, lazy=True) as storage:
            return await storage.state.count()

    assert asyncio.run(count()) == 0


def test_lazy_must_be_a_boolean():
    with refused("lazy"):
        MeshStorage.open("memory:", lazy="no")


def test_eager_open_needs_an_asyncio_loop():
    with pytest.raises(MeshStorageError, match="running asyncio event loop"):
        next(AsyncMeshStorage.open("memory:").__await__())


def test_timeout_covers_the_first_use(open_lazily):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        storage = open_lazily(f"postgresql://user@127.0.0.1:{silent.getsockname()[1]}/db")
        with pytest.raises(StorageTimeoutError, match="was opening"), storage.begin(timeout=0.01):
            pass
    storage.close()
