"""The clients of redis-py, for either side."""

from __future__ import annotations

import asyncio
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeAlias

from mesh_storage.errors import ConfigurationError, InvalidInputError

_TIMEOUT_S = 0.1
"""How long Redis may take to answer, and in a thread, to connect, unless the URL says otherwise."""
_LONGEST_TIMEOUT_S = 86_400.0
_CONNECTIONS = 1000
_OURS = ("protocol", "encoding", "encoding_errors", "decode_responses")
"""What the URL of a service may say for its own reads; an entry is written and read in one way."""
_TAKEN = (
    *("db", "username", "password", "client_name", "max_connections", "health_check_interval"),
    *("socket_timeout", "socket_connect_timeout", "socket_keepalive", "retry_on_timeout"),
)
"""The parameters that text can give, besides those of TLS; redis-py would miss the object that others want."""


Address: TypeAlias = tuple[str, int]
"""The host and the port of a node."""


def connect(url: str, node: Address | None = None) -> Any:
    """Return a client, which connects when it is first used, to a node of a cluster if one is given."""
    _check(url)
    from redis import Redis
    from redis.retry import Retry

    return _new_client(Redis, Retry, url, node)


def connect_async(url: str, node: Address | None = None) -> Any:
    _check(url)
    from redis.asyncio import Redis
    from redis.asyncio.retry import Retry

    return _Timed(_new_client(Redis, Retry, url, node))


class _Timed:
    """A client for asyncio with one timeout for a whole command; redis-py makes a task for each step, up to 3.11."""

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
    """Return which node of a cluster has the entries, if Redis has answered that."""
    from redis.exceptions import MovedError

    moved: Any = error
    return (str(moved.host), int(moved.port)) if isinstance(error, MovedError) else None


def _check(url: object) -> None:
    if find_spec("redis") is None:
        raise ConfigurationError("a cache needs the extra redis: pip install 'mesh-storage[redis]'")
    if not isinstance(url, str):
        raise InvalidInputError(f"redis_url must be a str, not {type(url).__name__}", field="redis_url")


def _new_client(client_class: Any, retry_class: Any, url: str, node: Address | None) -> Any:
    """Make a client; the refusal of a URL names the parameter, and does not repeat the URL."""
    from redis.backoff import NoBackoff
    from redis.exceptions import RedisError

    address, _, query = url.partition("?")
    parameters = [each for each in query.split("&") if each and each.partition("=")[0] not in _OURS]
    names = [each.partition("=")[0] for each in parameters]
    try:
        _check_names(names)
        client = client_class.from_url(
            f"{address}?{'&'.join(parameters)}",
            max_connections=_CONNECTIONS,
            retry=retry_class(NoBackoff(), 0),  # the default waits for seconds between its attempts
            socket_timeout=_TIMEOUT_S,
            socket_connect_timeout=_TIMEOUT_S,
            protocol=2,  # with 3, Redis can announce its maintenance, and redis-py then waits for 10 s
        )
        # redis-py looks at most parameters when it connects, in each read.
        arguments = client.connection_pool.connection_kwargs
        client.connection_pool.connection_class(**arguments)
        _check_timeouts(arguments)
    except (ValueError, TypeError, AttributeError, RedisError) as error:
        # With an "@", it is the rest of a password that is not percent-encoded.
        names = [] if "@" in query else [name for name in names if f"'{name}'" in str(error)]
        wrong = f"has a parameter that cannot be used there: {names[0]}" if names else "is not accepted by redis-py"
    else:
        _check_files(arguments)
        if node is not None:
            host, port = node
            arguments.update({"host": host} if host else {}, port=port)
        return client
    raise ConfigurationError(f"redis_url {wrong}; write redis://user:password@host:6379/0, or rediss:// for TLS")


def _check_names(names: list[str]) -> None:
    if strange := [name for name in names if name not in _TAKEN and not name.startswith("ssl_")]:
        raise ValueError(strange)


def _check_timeouts(arguments: dict[str, Any]) -> None:
    for name in ("socket_timeout", "socket_connect_timeout"):
        if not 0 < arguments[name] <= _LONGEST_TIMEOUT_S:  # also refuses NaN
            raise ValueError([name])


def _check_files(arguments: dict[str, Any]) -> None:
    """Check that files of certificates are there, which redis-py reads when it connects."""
    for name in ("ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile"):
        if arguments.get(name) and not Path(arguments[name]).exists():
            raise ConfigurationError(f"redis_url has a parameter that names no file here: {name}")
