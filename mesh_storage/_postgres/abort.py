"""End a statement that another thread or task is waiting for, even if the server does not respond."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from functools import partial

from psycopg import capabilities
from psycopg.pq import PollingStatus
from psycopg.pq.abc import PGcancelConn, PGconn

from mesh_storage._postgres.connect.client_timeouts import GRACE_S
from mesh_storage._postgres.connect.multihost import in_thread
from mesh_storage._util import platforms

_CANCEL_TIMEOUT_MS = 5000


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
