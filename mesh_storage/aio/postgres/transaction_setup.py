"""How a transaction begins that has a timeout, or a pooler between it and the server (PgBouncer's transaction mode).

SET takes no snapshot, so the first statement after these determines what the transaction sees.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import psycopg

from mesh_storage.aio.postgres.connection import AsyncServerConnection
from mesh_storage.errors import StorageTimeoutError, UnavailableError
from mesh_storage.settings import Settings
from mesh_storage.util.clock import now

_LIMITS = b"""
    SELECT extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000,
        extract(epoch FROM current_setting('transaction_timeout', true)::interval) * 1000
"""
"""The session's own limits on transactions in milliseconds, 0 for none; the second is NULL before PostgreSQL 17."""
_CALLER_GRACE_MS = 1000
_LONGEST_LIMIT_MS = 2**31 - 1
"""About 24 days: PostgreSQL stores its timeouts as 32-bit milliseconds."""
_SHORTEST_WAIT_S = 2.0
"""Minimum wait for a pooler's server connection, the same as libpq's for connections, since a busy machine may respond
late."""


class Pooler(NamedTuple):
    """What each transaction must set itself, since it has no dedicated session."""

    parameters: bytes
    """The SET LOCAL statements for the session parameters."""
    idle_ms: int
    """The limit on an idle transaction among them."""
    wait_s: float
    """How long a server connection is waited for."""

    @classmethod
    def of(cls, settings: Settings, parameters: str) -> Pooler:
        idle_ms = math.ceil(settings.idle_in_transaction_timeout * 1000)
        return cls(parameters.encode(), idle_ms, max(_SHORTEST_WAIT_S, settings.pool_timeout))


async def local_settings(connection: AsyncServerConnection, pooler: Pooler | None) -> tuple[bytes, ...]:
    """Return the statements that follow BEGIN and set what holds for this transaction alone."""
    deadline = connection.deadline
    if pooler is not None:
        return pooler.parameters, *(() if deadline is None else _limits(deadline, pooler.idle_ms, None))
    if deadline is None:
        return ()
    if connection.limits is None:
        (connection.limits,) = await (await connection.execute(_LIMITS)).fetchall()
    return _limits(deadline, *connection.limits)


async def begin_through(pooler: Pooler, connection: AsyncServerConnection, statements: tuple[bytes, ...]) -> None:
    """Begin through a pooler, which may make us wait for a server connection on which no limit is set yet."""
    usual, connection.response_timeout = connection.response_timeout, pooler.wait_s
    begun = now()
    try:
        await connection.command(b"; ".join(statements))
    except psycopg.OperationalError as error:
        if not connection.silent:
            raise
        if connection.deadline is not None and now() - begun < pooler.wait_s:
            raise StorageTimeoutError("the deadline passed before the pooler assigned a server connection") from error
        raise UnavailableError(
            f"the pooler assigned no server connection within {pooler.wait_s:g} s (pool_timeout); end units of work "
            "sooner, or raise the pooler's pool size"
        ) from error
    finally:
        connection.response_timeout = usual


def _limits(deadline: float, idle_ms: int, transaction_ms: int | None) -> tuple[bytes, ...]:
    """Return the statements that make the server end the transaction of an unresponsive caller.

    The server does so a little after the deadline, so that a late caller gets our timeout error. Stricter limits set by
    an operator are kept.
    """
    limit = max(1, min(math.ceil((deadline - now()) * 1000) + _CALLER_GRACE_MS, _LONGEST_LIMIT_MS))
    if transaction_ms is None:
        return () if 0 < idle_ms <= limit else (b"SET LOCAL idle_in_transaction_session_timeout = %d" % limit,)
    if 0 < transaction_ms <= limit:
        return ()
    # One that runs since BEGIN ignores another value, but 0 ends it.
    return (b"SET LOCAL transaction_timeout = 0",) * bool(transaction_ms) + (
        b"SET LOCAL transaction_timeout = %d" % limit,
    )
