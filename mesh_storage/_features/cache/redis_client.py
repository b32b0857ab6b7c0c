"""Create redis-py clients for the sync and async APIs."""

import asyncio
from importlib.util import find_spec
from pathlib import Path
from typing import Any

lazy from redis import Redis
lazy from redis.asyncio import Redis as AsyncRedis
lazy from redis.asyncio.retry import Retry as AsyncRetry
lazy from redis.backoff import NoBackoff
lazy from redis.exceptions import MovedError, RedisError
lazy from redis.retry import Retry

from mesh_storage._util.extras import describe_extra
from mesh_storage.errors import ConfigurationError, InvalidInputError

_TIMEOUT_S = 0.1
"""Default timeout in seconds for a Redis response. The sync client also uses this value as its connect timeout."""
_MAX_TIMEOUT_S = 86_400.0
_CONNECTIONS = 1000
_IGNORED_PARAMETERS = ("protocol", "encoding", "encoding_errors", "decode_responses")
"""URL parameters that are ignored, because cache entries must always be written and read in the same format."""
_SUPPORTED_PARAMETERS = (
    *("db", "username", "password", "client_name", "max_connections", "health_check_interval"),
    *("socket_timeout", "socket_connect_timeout", "socket_keepalive", "retry_on_timeout"),
)
"""Supported URL parameters, in addition to `ssl_*`. Other redis-py parameters need objects that a URL cannot express.
"""


type Address = tuple[str, int]
"""The host and port of a Redis Cluster node."""


def connect(url: str, node: Address | None = None) -> Any:
    """Return a Redis client that connects on first use.

    If `node` is given, the client connects to that cluster node.
    """
    _check(url)
    return _new_client(Redis, Retry, url, node)


def connect_async(url: str, node: Address | None = None) -> Any:
    _check(url)
    return _Timed(_new_client(AsyncRedis, AsyncRetry, url, node))


class _Timed:
    """An asyncio Redis client with one timeout per command. redis-py's own timeouts apply to each of its steps."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.connection_pool = client.connection_pool
        self._timeout: float | None = client.connection_pool.connection_kwargs["socket_timeout"]
        client.connection_pool.connection_kwargs.update(socket_timeout=None, socket_connect_timeout=None)

    async def get(self, name: str) -> Any:
        async with asyncio.timeout(self._timeout):
            return await self._client.get(name)

    async def eval(self, script: str, *arguments: Any) -> Any:
        async with asyncio.timeout(self._timeout):
            return await self._client.eval(script, *arguments)


def moved_to(error: Exception) -> Address | None:
    """Return the address of the cluster node named in a MOVED error, or None for any other error."""
    moved: Any = error
    return (str(moved.host), int(moved.port)) if isinstance(error, MovedError) else None


def _check(url: object) -> None:
    if find_spec("redis") is None:
        raise ConfigurationError(f"a cache needs {describe_extra('redis')}")
    if not isinstance(url, str):
        raise InvalidInputError(f"redis_url must be a str, not {type(url).__name__}", field="redis_url")


def _new_client(client_class: Any, retry_class: Any, url: str, node: Address | None) -> Any:
    """Create a Redis client. If the URL is invalid, the error names the parameter but does not include the URL."""
    address, _, query = url.partition("?")
    parameters = [
        parameter
        for parameter in query.split("&")
        if parameter and parameter.partition("=")[0] not in _IGNORED_PARAMETERS
    ]
    names = [parameter.partition("=")[0] for parameter in parameters]
    try:
        _check_names(names)
        client = client_class.from_url(
            f"{address}?{'&'.join(parameters)}",
            max_connections=_CONNECTIONS,
            retry=retry_class(NoBackoff(), 0),  # The default retry policy waits for seconds between attempts.
            socket_timeout=_TIMEOUT_S,
            socket_connect_timeout=_TIMEOUT_S,
            # Use RESP2. With RESP3, Redis can send maintenance notifications, after which redis-py waits for 10 s.
            protocol=2,
        )
        # redis-py checks most parameters only when it connects, so create a connection object now to detect errors
        # early.
        arguments = client.connection_pool.connection_kwargs
        client.connection_pool.connection_class(**arguments)
        _check_timeouts(arguments)
    except (ValueError, TypeError, AttributeError, RedisError) as error:
        # A query string that contains "@" may be the end of a password that was not percent-encoded, so do not quote it
        # in the error.
        names = [] if "@" in query else [name for name in names if f"'{name}'" in str(error)]
        problem = f"has an unsupported or invalid parameter: {names[0]}" if names else "is not accepted by redis-py"
    else:
        _check_files(arguments)
        if node is not None:
            host, port = node
            arguments.update({"host": host} if host else {}, port=port)
        return client
    raise ConfigurationError(f"redis_url {problem}; write redis://user:password@host:6379/0, or rediss:// for TLS")


def _check_names(names: list[str]) -> None:
    if unsupported := [name for name in names if name not in _SUPPORTED_PARAMETERS and not name.startswith("ssl_")]:
        raise ValueError(unsupported)


def _check_timeouts(arguments: dict[str, Any]) -> None:
    for name in ("socket_timeout", "socket_connect_timeout"):
        if not 0 < arguments[name] <= _MAX_TIMEOUT_S:  # This comparison also rejects NaN.
            raise ValueError([name])


def _check_files(arguments: dict[str, Any]) -> None:
    """Check that the certificate files exist, because redis-py reads them only when it connects."""
    for name in ("ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile"):
        if arguments.get(name) and not Path(arguments[name]).exists():
            raise ConfigurationError(f"redis_url has a parameter that points to a missing file: {name}")
