"""The extra `redis`: nothing but `cached` needs it, and that names it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from mesh_storage import ConfigurationError, MeshStorage
from mesh_storage.cache import redis_client
from tests.support.processes import python
from tests.support.redis_server import RedisServer


@pytest.mark.slow
def test_nothing_imports_redis_before_a_cache_is_made() -> None:
    made = python("import sys, mesh_storage, mesh_storage.aio; mesh_storage.Cached; print('redis' in sys.modules)")
    assert made == "False"


@pytest.mark.slow
def test_without_redis_only_a_cache_fails_and_names_the_extra(mesh_storage_url: str) -> None:
    code = f"""
import sys
sys.modules["redis"] = None
from mesh_storage import ConfigurationError, MeshStorage
with MeshStorage.open({mesh_storage_url!r}) as storage:
    with storage.begin() as uow:
        uow.state.put("a", b"")
    try:
        storage.cached("redis://:hush@localhost")
    except ConfigurationError as error:
        print(error)
"""
    words = python(code)
    assert "pip install 'mesh-storage[redis]'" in words
    assert "hush" not in words


@pytest.mark.parametrize("connect", [redis_client.connect, redis_client.connect_async])
@pytest.mark.parametrize(
    ("url", "named"),
    [
        ("redis://:hush@127.0.0.1:1/0?ssl_cert_reqs=none", "ssl_cert_reqs"),  # it needs rediss://
        ("redis://:hush@127.0.0.1:1/0?socket_timeout=0.5&timeout=20", "timeout"),
        ("redis://127.0.0.1:1/0?socket_timeout=0", "socket_timeout"),
        ("redis://127.0.0.1:1/0?socket_connect_timeout=nan", "socket_connect_timeout"),
        ("redis://127.0.0.1:1/0?retry=3", "retry"),
        ("rediss://:hush@127.0.0.1:1/0?ssl_ca_certs=/nowhere.pem", "ssl_ca_certs"),
        ("rediss://:hush@127.0.0.1:1/0?ssl_cert_reqs=hush", "redis_url"),
        ("redis://:not?hush=percent-encoded@127.0.0.1:1/0", "redis_url"),
    ],
)
def test_invalid_redis_url_is_refused_at_once(connect: Callable[[str], object], url: str, named: str) -> None:
    with pytest.raises(ConfigurationError, match=rf"\b{named}\b") as refused:
        connect(url)
    assert "hush" not in str(refused.value)


@pytest.mark.parametrize("connect", [redis_client.connect, redis_client.connect_async])
def test_no_maintenance_of_redis_makes_a_read_wait(connect: Callable[[str], Any]) -> None:
    made = connect("redis://127.0.0.1:1/0?protocol=3&socket_timeout=0.5")
    assert made.connection_pool.connection_kwargs["protocol"] == 2  # which has no announcements


def test_what_a_url_says_for_other_readers_changes_no_entry(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(f"{redis.url}&decode_responses=true&encoding=utf-16&encoding_errors=none")
    assert cached.runtime_config.find("\u00e9") is None
    with redis.client as client:
        (name,) = client.keys()
        assert client.get(name)[20:] == b"[]"
