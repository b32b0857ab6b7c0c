"""End a statement that another thread or task is waiting for, even if the server does not respond."""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from functools import partial

from psycopg import capabilities, generators, waiting
from psycopg.pq.abc import PGcancelConn, PGconn

from mesh_storage.postgres.connect.client_timeouts import GRACE_S, POLL_S
from mesh_storage.postgres.connect.multihost import in_thread


def abort_in_background(pgconn: PGconn) -> None:
    """Send a cancel request, and shut the socket down after the grace period.

    The threads use copies of the cancel key and the socket, because the owner may close the connection at any time.
    """
    cancel = partial(_cancel, pgconn.cancel_conn()) if capabilities.has_cancel_safe() else pgconn.get_cancel().cancel
    in_thread(partial(_shut_down_later, socket.socket(fileno=os.dup(pgconn.socket))), "mesh_storage cancel")
    in_thread(cancel, "mesh_storage cancel")


def _cancel(request: PGcancelConn) -> None:
    request.start()
    waiting.wait_conn(generators.cancel(request, timeout=GRACE_S), interval=POLL_S)


def _shut_down_later(duplicate: socket.socket) -> None:
    with duplicate, suppress(OSError):
        time.sleep(GRACE_S)
        duplicate.shutdown(socket.SHUT_RDWR)
