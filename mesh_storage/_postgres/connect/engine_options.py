"""What the SQLAlchemy engines of both APIs share: options, connection deadlines, and a stand-in that cannot connect."""

import math
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NoReturn

from sqlalchemy import URL, Engine
from sqlalchemy.exc import MissingGreenlet
from sqlalchemy.pool import NullPool

from mesh_storage._postgres import jsonb
from mesh_storage._util import clock

_connect_deadline: ContextVar[float | None] = ContextVar("connect_deadline", default=None)

_NO_CONNECTION = (
    "greenlet_spawn has not been called, so uow.session has no connection here. Load attributes eagerly, and use "
    "`await uow.session.connection()` instead of the result of get_bind()"
)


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


class OfflineEngine:
    """Describes an engine, and refuses every other use.

    It is the result of `uow.session.get_bind()` under asyncio, where a call without `await` cannot get the connection.
    Packages make that call to find the dialect. The pool's engine would let them write outside the transaction, and any
    other real `Engine` would silently ignore their listeners and options, such as those that select a tenant.
    """

    def __init__(self, engine: Engine) -> None:
        vars(self).update(dialect=engine.dialect, driver=engine.driver, name=engine.name, url=engine.url, engine=self)
        vars(self)["sync_engine"] = self  # An `AsyncSession` requires this of its `bind`.

    def __getattr__(self, name: str) -> NoReturn:
        # `hasattr` must not hide the error if the caller, or SQLAlchemy's `listen`, looks for a method of an engine.
        raise MissingGreenlet(_NO_CONNECTION) if hasattr(Engine, name) else AttributeError(f"{name}: {_NO_CONNECTION}")

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise MissingGreenlet(_NO_CONNECTION)
