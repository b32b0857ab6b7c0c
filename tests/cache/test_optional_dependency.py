"""Only `cached` needs the `redis` extra, and its error message names the extra."""

from collections.abc import Callable
from typing import Any

import pytest

from mesh_storage import ConfigurationError, MeshStorage
from mesh_storage._features.cache import redis_client
from tests.support.processes import python
from tests.support.redis_server import RedisServer


@pytest.mark.heavy
def test_importing_library_does_not_import_redis() -> None:
    made = python("import sys, mesh_storage, mesh_storage.aio; mesh_storage.Cached; print('redis' in sys.modules)")
    assert made == "False"


@pytest.mark.heavy
def test_cached_without_redis_package_suggests_installing_extra(mesh_storage_url: str) -> None:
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
    assert 'pip install "redis>=' in words
    assert "hush" not in words


@pytest.mark.parametrize("connect", [redis_client.connect, redis_client.connect_async])
@pytest.mark.parametrize(
    ("url", "named"),
    [
        ("redis://:hush@127.0.0.1:1/0?ssl_cert_reqs=none", "ssl_cert_reqs"),  # This option requires a rediss:// URL.
        ("redis://:hush@127.0.0.1:1/0?socket_timeout=0.5&timeout=20", "timeout"),
        ("redis://127.0.0.1:1/0?socket_timeout=0", "socket_timeout"),
        ("redis://127.0.0.1:1/0?socket_connect_timeout=nan", "socket_connect_timeout"),
        ("redis://127.0.0.1:1/0?retry=3", "retry"),
        ("rediss://:hush@127.0.0.1:1/0?ssl_ca_certs=/nowhere.pem", "ssl_ca_certs"),
        ("rediss://:hush@127.0.0.1:1/0?ssl_cert_reqs=hush", "redis_url"),
        ("redis://:not?hush=percent-encoded@127.0.0.1:1/0", "redis_url"),
    ],
)
def test_invalid_redis_url_option_is_rejected_before_connecting(
    connect: Callable[[str], object], url: str, named: str
) -> None:
    with pytest.raises(ConfigurationError, match=rf"\b{named}\b") as refused:
        connect(url)
    assert "hush" not in str(refused.value)


@pytest.mark.parametrize("connect", [redis_client.connect, redis_client.connect_async])
def test_redis_client_forces_protocol_2_to_avoid_maintenance_delays(connect: Callable[[str], Any]) -> None:
    made = connect("redis://127.0.0.1:1/0?protocol=3&socket_timeout=0.5")
    assert made.connection_pool.connection_kwargs["protocol"] == 2  # Protocol 2 has no maintenance notifications.


def test_redis_url_encoding_options_do_not_affect_cache_entries(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(f"{redis.url}&decode_responses=true&encoding=utf-16&encoding_errors=none")
    assert cached.runtime_config.find("\u00e9") is None
    with redis.client as client:
        (name,) = client.keys()
        assert client.get(name)[20:] == b"[]"
