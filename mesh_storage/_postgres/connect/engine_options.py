"""Engine options and connection deadlines shared by the sync and async APIs."""

from __future__ import annotations

import math
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from sqlalchemy import URL
from sqlalchemy.pool import NullPool

from mesh_storage._postgres import jsonb
from mesh_storage._util import clock

_connect_deadline: ContextVar[float | None] = ContextVar("connect_deadline", default=None)


def engine_arguments(connect: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments shared by `create_engine` and `create_async_engine`, except the connection factory."""
    host, port = (str(connect.get(name) or "") for name in ("host", "port"))
    return {
        # The URL is not used to connect. It is only for tools that inspect `engine.url`, such as tracers.
        "url": URL.create(
            "postgresql+psycopg",
            host=host if "," not in host else None,
            port=int(port) if port.isdecimal() else None,
            database=connect.get("dbname"),
        ),
        "poolclass": NullPool,  # The library has its own connection pool.
        "pool_reset_on_return": None,  # Each unit of work ends its own transaction.
        "hide_parameters": True,
        "use_native_hstore": False,
        "json_serializer": jsonb.dumps,
        "json_deserializer": jsonb.loads,
    }


@contextmanager
def connect_before(deadline: float | None) -> Generator[None]:
    """Apply a deadline (a `clock.now()` value) to connections that are opened inside the block."""
    token = _connect_deadline.set(deadline)
    try:
        yield
    finally:
        _connect_deadline.reset(token)


def time_to_connect(parameters: Mapping[str, Any]) -> float | None:
    """Return the total time in seconds allowed for connecting, across all hosts, or None if there is no limit."""
    limits = [float(parameters.get("connect_timeout") or 0) or math.inf]
    deadline = _connect_deadline.get()
    if deadline is not None:
        limits.append(max(0.0, deadline - clock.now()))
    seconds = min(limits)
    return None if seconds == math.inf else seconds
