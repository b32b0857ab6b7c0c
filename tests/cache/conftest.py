"""Fixtures for sync and async storages and for a Redis server that tests may kill or freeze."""

from collections.abc import Iterator
from typing import Any

import pytest

from mesh_storage import MeshStorage
from tests.support.both_apis import Open, opener, unwrapped
from tests.support.redis_server import RedisServer, redis_server

POLL = 0.1
LATEST = POLL + 0.1
"""The documented maximum number of seconds until every process sees a commit."""
NEVER = 60.0


@pytest.fixture(params=["sync", "asyncio"])
def open_storage(request: pytest.FixtureRequest) -> Iterator[Open]:
    """Yield a function that opens a sync storage, or an async storage wrapped in the sync interface."""
    with opener(request.param) as opens:
        yield opens


@pytest.fixture
def storage(open_storage: Open, mesh_storage_url: str) -> Iterator[MeshStorage]:
    with open_storage(mesh_storage_url) as opened:
        yield opened


@pytest.fixture
def other(open_storage: Open, mesh_storage_url: str) -> Iterator[MeshStorage]:
    """Yield a second, independent storage on the same database, which simulates another process."""
    with open_storage(mesh_storage_url) as opened:
        yield opened


@pytest.fixture
def redis() -> Iterator[RedisServer]:
    with redis_server() as server:
        yield server


def put(storage: MeshStorage, value: Any, key: str = "a", **given: Any) -> None:
    with storage.begin() as uow:
        uow.runtime_config.put(key, value, **given)


def entries_of(cached: Any) -> Any:
    """Return the object that reads and writes a cache's Redis entries, unwrapping an async cache if needed."""
    return unwrapped(cached)._reader._entries
