"""Present a connection of the library's pool to SQLAlchemy, and emit its pool events."""

from __future__ import annotations

from typing import Any

import psycopg
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.pool import PoolProxiedConnection, PoolResetState

from mesh_storage._postgres.adapters.sqlalchemy_events import emit_connect_error

_WAS_RESET = PoolResetState(transaction_was_reset=True, terminate_only=False, asyncio_safe=True)


class PoolEntry(PoolProxiedConnection):
    """The DBAPI connection that a SQLAlchemy `Connection` exposes as its `connection` attribute.

    `Engine.connect` would emit `checkout` only once, in the thread that opens the connection. The library therefore
    takes only the connection record from SQLAlchemy, and emits `checkout`, `reset` and `checkin` for each use. Under
    asyncio, the constructor and methods must run in SQLAlchemy's greenlet.
    """

    def __init__(self, engine: Any) -> None:
        """Open a connection, which emits `first_connect` and `connect`."""
        self._events = engine.pool.dispatch
        try:
            self._connection_record = engine.pool._create_connection()
        except psycopg.Error as error:
            emit_connect_error(engine, error)
            raise
        self.dbapi_connection = self._connection_record.dbapi_connection
        self.driver_connection = self._connection_record.driver_connection

    def emit_checkout(self) -> None:
        self._events.checkout(self.dbapi_connection, self._connection_record, self)

    def emit_reset(self) -> None:
        self._events.reset(self.dbapi_connection, self._connection_record, _WAS_RESET)

    def emit_checkin(self, *, is_usable: bool) -> None:
        self._events.checkin(self.dbapi_connection if is_usable else None, self._connection_record)

    # The interface of `PoolProxiedConnection`

    @property
    def info(self) -> dict[Any, Any]:
        return self._connection_record.info  # type: ignore[no-any-return]

    @property
    def record_info(self) -> dict[Any, Any]:
        return self._connection_record.record_info  # type: ignore[no-any-return]

    @property
    def is_valid(self) -> bool:
        return self._connection_record.dbapi_connection is not None

    @property
    def is_detached(self) -> bool:
        return False

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:  # noqa: FBT001, FBT002 - SQLAlchemy's signature
        self._connection_record.invalidate(e, soft)

    def detach(self) -> None:
        raise InvalidRequestError("the connection of a unit of work cannot be detached; open one with storage.url")

    def close(self, **_: object) -> None:
        self._connection_record.close()

    _close_special = close  # `Connection.close` calls this method instead if a transaction was open.

    def __getattr__(self, key: str) -> Any:
        return getattr(object.__getattribute__(self, "dbapi_connection"), key)


def forbid_reconnection(connection: Any) -> None:
    """Keep an invalidated `Connection` from reconnecting. Unlike `close`, this lets a Session roll it back."""
    connection._Connection__can_reconnect = False
