"""Client-side timeouts and their errors, and the abort of a statement whose server does not respond.

Server-side timeouts such as `lock_timeout` are set in conninfo.py. Migration timeouts are set in schema/migrations/.
"""

import re
import socket
import time
from contextlib import suppress
from functools import partial

from psycopg import capabilities
from psycopg.pq import PollingStatus
from psycopg.pq.abc import PGcancelConn, PGconn

from mesh_storage._postgres.connect import session_settings
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.error_translation import connection_refused
from mesh_storage._util import clock, platforms
from mesh_storage._util.threads import in_thread
from mesh_storage.errors import ClosedError, MeshStorageError, StorageTimeoutError, UnavailableError
from mesh_storage.settings import Settings

GRACE_S = 0.4
"""Seconds the server has to respond to a cancel request before the connection is closed."""
POLL_S = 0.1
"""Interval in seconds at which psycopg checks for signals, such as SIGINT."""
_RESPONSE_GRACE_S = 5.0
_DURATION = re.compile(r"(\d+)(us|ms|s|min|h|d)?")
_UNITS_S = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86_400.0}

_CANCEL_TIMEOUT_MS = 5000
_IS_POOL_TIMEOUT = "_is_pool_timeout"


def response_timeout(settings: Settings, server: Server) -> float | None:
    """Return the number of seconds to wait for a response before giving up on the server.

    The result is longer than the connection's initial `statement_timeout`, so the server has time to cancel the
    statement itself. The result is None (no limit) if `statement_timeout` is 0 or has a format that this function
    cannot parse.
    """
    seconds = settings.statement_timeout
    if server.local_parameters is None:
        configured = session_settings.in_options(server.connect["options"]).get("statement_timeout", "")
        match = _DURATION.fullmatch(configured.replace(" ", ""))
        seconds = float(match[1]) * _UNITS_S[match[2] or "ms"] if match else 0.0
    return seconds + _RESPONSE_GRACE_S if seconds else None


def check_open(*, closed: bool) -> None:
    if closed:
        raise ClosedError("this storage is closed; open another one")


def mark_pool_timeout[E: MeshStorageError](error: E) -> E:
    """Record that a caller has waited for a connection for as long as it may, and return the error."""
    setattr(error, _IS_POOL_TIMEOUT, True)
    return error


def is_pool_timeout(error: BaseException | None) -> bool:
    """Return whether an error, or the caught error that has caused it, ended a wait for a connection."""
    return error is not None and (hasattr(error, _IS_POOL_TIMEOUT) or hasattr(error.__cause__, _IS_POOL_TIMEOUT))


def exhausted(
    size: int, pool_timeout: float, timeout: float | None, refusal: MeshStorageError | None
) -> UnavailableError | StorageTimeoutError:
    """Return the error to raise when no pooled connection became available in time.

    The time limit is `pool_timeout` or the unit of work's timeout, whichever is shorter. `refusal` is the reason why
    the pool could not grow.
    """
    is_timeout = timeout is not None and timeout < pool_timeout
    if refusal is not None:
        kind = StorageTimeoutError if is_timeout else UnavailableError
        return kind(f"timed out waiting for a pooled connection: {refusal}", sqlstate=refusal.sqlstate, retryable=True)
    if is_timeout:
        return StorageTimeoutError(
            f"timed out waiting for a pooled connection: all {size} were in use for {timeout:g} s, the timeout of the "
            "unit of work",
            retryable=True,
        )
    return UnavailableError(
        f"timed out waiting for a pooled connection: all {size} were in use for {pool_timeout:g} s (pool_timeout); "
        "end units of work sooner, or raise pool_size"
    )


def unreachable(
    error: Exception, deadline: float | None, refusal: MeshStorageError | None
) -> tuple[MeshStorageError, Exception | None]:
    """Return the exception to raise for a failed connection attempt, and the exception to chain as its cause.

    A timeout quotes the server's recent `refusal`, because a call at the connection limit may expire during a retry.
    """
    refused, cause = connection_refused(error)
    if deadline is not None and clock.now() >= deadline:
        earlier = "" if refusal is None else f"; it refused an earlier attempt: {refusal}"
        sqlstate = None if refusal is None else refusal.sqlstate
        message = f"the deadline passed before the server responded{earlier}"
        return StorageTimeoutError(message, sqlstate=sqlstate, retryable=True), cause
    return refused, cause


def abort_in_background(pgconn: PGconn, *, disconnect: bool) -> None:
    """Send a cancel request, and optionally shut the socket down after the grace period.

    The threads use copies of the cancel key and the socket, because the owner may close the connection at any time.
    """
    cancel = partial(_cancel, pgconn.cancel_conn()) if capabilities.has_cancel_safe() else pgconn.get_cancel().cancel
    if disconnect:
        in_thread(partial(_shut_down_later, socket.socket(fileno=socket.dup(pgconn.socket))), "mesh_storage cancel")
    in_thread(cancel, "mesh_storage cancel")


def _cancel(request: PGcancelConn) -> None:
    request.start()
    events = {PollingStatus.READING.value: platforms.POLLIN, PollingStatus.WRITING.value: platforms.POLLOUT}
    while event := events.get(request.poll()):
        poll = platforms.create_poll()
        poll.register(request.socket, event)
        if not poll.poll(_CANCEL_TIMEOUT_MS):
            return


def _shut_down_later(duplicate: socket.socket) -> None:
    with duplicate, suppress(OSError):
        time.sleep(GRACE_S)
        duplicate.shutdown(socket.SHUT_RDWR)
