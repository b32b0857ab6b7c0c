"""The statements that begin a transaction with a timeout, or behind a pooler such as PgBouncer in transaction mode.

SET takes no snapshot, so the first query after these statements determines what the transaction sees.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import psycopg

from mesh_storage._util.clock import now
from mesh_storage.aio._postgres.connection import AsyncServerConnection
from mesh_storage.errors import StorageTimeoutError, UnavailableError
from mesh_storage.settings import Settings

_LIMITS = b"""
    SELECT extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000,
        extract(epoch FROM current_setting('transaction_timeout', true)::interval) * 1000
"""
"""Reads the session's two transaction timeout settings in milliseconds, where 0 means no timeout. `transaction_timeout`
is NULL before PostgreSQL 17."""
_CALLER_GRACE_MS = 1000
_MAX_TIMEOUT_MS = 2**31 - 1
"""The largest timeout that PostgreSQL accepts, which is about 24 days (a 32-bit number of milliseconds)."""
_MIN_WAIT_S = 2.0
"""The minimum time in seconds to wait for a pooler to assign a server connection. The value equals libpq's minimum
connect timeout, because a busy host may respond slowly."""


class Pooler(NamedTuple):
    """The settings that each transaction must apply behind a pooler, because it has no dedicated server session."""

    parameters: bytes
    """The SET LOCAL statements for the session parameters."""
    idle_ms: int
    """The `idle_in_transaction_session_timeout` that `parameters` sets, in milliseconds."""
    wait_s: float
    """Seconds to wait for the pooler to assign a server connection."""

    @classmethod
    def of(cls, settings: Settings, parameters: str) -> Pooler:
        idle_ms = math.ceil(settings.idle_in_transaction_timeout * 1000)
        return cls(parameters.encode(), idle_ms, max(_MIN_WAIT_S, settings.pool_timeout))


async def local_settings(connection: AsyncServerConnection, pooler: Pooler | None) -> tuple[bytes, ...]:
    """Return the SET LOCAL statements to send after BEGIN."""
    deadline = connection.deadline
    if pooler is not None:
        return pooler.parameters, *(() if deadline is None else _limits(deadline, pooler.idle_ms, None))
    if deadline is None:
        return ()
    if connection.limits is None:
        result = await connection.command(_LIMITS)
        limits = (result.get_value(0, column) for column in range(result.nfields))
        connection.limits = tuple(None if limit is None else float(limit) for limit in limits)
    return _limits(deadline, *connection.limits)


async def begin_through(pooler: Pooler, connection: AsyncServerConnection, statements: tuple[bytes, ...]) -> None:
    """Begin a transaction through a pooler. Server-side timeouts do not cover the wait for a server connection."""
    usual, connection.response_timeout = connection.response_timeout, pooler.wait_s
    started = now()
    try:
        await connection.command(b"; ".join(statements))
    except psycopg.OperationalError as error:
        if not connection.silent:
            raise
        if connection.deadline is not None and now() - started < pooler.wait_s:
            raise StorageTimeoutError("the deadline passed before the pooler assigned a server connection") from error
        raise UnavailableError(
            f"the pooler assigned no server connection within {pooler.wait_s:g} s (pool_timeout); end units of work "
            "sooner, or raise the pooler's pool size"
        ) from error
    finally:
        connection.response_timeout = usual


def _limits(deadline: float, idle_ms: int, transaction_ms: int | None) -> tuple[bytes, ...]:
    """Return the statements that make the server end the transaction of an unresponsive caller.

    The server timeout expires shortly after the deadline, so that a slow caller gets the library's timeout error first.
    Stricter limits set by an operator are kept.
    """
    limit = max(1, min(math.ceil((deadline - now()) * 1000) + _CALLER_GRACE_MS, _MAX_TIMEOUT_MS))
    if transaction_ms is None:
        return () if 0 < idle_ms <= limit else (b"SET LOCAL idle_in_transaction_session_timeout = %d" % limit,)
    if 0 < transaction_ms <= limit:
        return ()
    # Changing `transaction_timeout` does not affect a timer that is already running, so stop the timer first by setting
    # the timeout to 0.
    start = b"SET LOCAL transaction_timeout = %d" % limit
    return (b"SET LOCAL transaction_timeout = 0", start) if transaction_ms else (start,)
