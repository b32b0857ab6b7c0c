"""Send a large statement in time proportional to its size.

On a non-blocking socket, libpq moves all unsent data to the front of its buffer after each partial write. A Unix-domain
socket accepts about 200 KiB per write, so libpq copies 160 GiB to send 256 MiB. The rest of a large statement is
therefore written to a blocking socket, by a separate thread that the caller can stop at any time.

Where libpq splits its writes, only libpq's own blocking mode helps. That mode can be entered only before a statement is
sent, so it serves the repositories' statements, whose size is known, but not those of cursors.
"""

import ctypes
import socket
import struct
import sys
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from enum import Enum
from functools import cache, partial
from typing import Any, Literal, cast

from psycopg import pq
from psycopg.abc import Buffer, PQGen
from psycopg.pq.abc import PGconn
from psycopg.waiting import WAIT_W, Ready

from mesh_storage._util.platforms import LIBPQ_SPLITS_WRITES
from mesh_storage._util.threads import in_thread

_PARTIAL_WRITES = 4
"""A statement counts as large if sending it has to wait for socket buffer space more than this number of times."""
LARGE_BYTES = 2**22
_WRITE_TIMEOUT = struct.pack("@ll", 0, 250_000)
"""The socket's send timeout, 250 ms.

The timeout lets libpq read pending input during a long write, because the server may itself be blocked on a write.
"""
_READ_TIMEOUT = struct.pack("@ll", 0, 1)
"""The shortest possible read timeout, because libpq expects reads not to block."""


class Send(Enum):
    """The value that `until_large_send` returns when it stops before the generator has finished."""

    LARGE = "large"


def until_large_send[T](
    gen: PQGen[T], has_unsent_data: Callable[[], object], *, resume: bool
) -> PQGen[T | Literal[Send.LARGE]]:
    """Run a psycopg generator until it finishes, or until it turns out to be sending a large statement."""
    writes = 0
    try:
        # The thread may have read results, which the socket will therefore not announce.
        state = gen.send(Ready.R) if resume else next(gen)
        while True:
            writes = writes + 1 if state & WAIT_W else 0
            if writes > _PARTIAL_WRITES and not LIBPQ_SPLITS_WRITES and has_unsent_data():
                return Send.LARGE
            state = gen.send((yield state) or Ready.NONE)
    except StopIteration as end:
        result: T = end.value
        return result


@contextmanager
def sending_in_thread(pgconn: PGconn, *, until_result: bool = False) -> Generator[Future[None]]:
    """Send the contents of libpq's output buffer in a thread, and yield the future to wait for.

    The `with` block must not use the connection. If the block exits before the future is done, the socket is shut down.
    With `until_result`, the thread also ends when an earlier statement of the pipeline has a result.
    """
    flush = _flush_without_gil(pgconn)

    def send() -> None:
        while flush() == 1:  # libpq reports any send error later, when the response is read.
            if until_result and not pgconn.is_busy():
                return

    with socket.socket(fileno=socket.dup(pgconn.socket)) as duplicate:
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _WRITE_TIMEOUT)
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _READ_TIMEOUT)
        duplicate.setblocking(True)
        try:
            yield from _stoppable(send, duplicate)
        finally:
            duplicate.setblocking(False)


def are_large(values: Sequence[Buffer | None]) -> bool:
    return sum(len(value) for value in values if value is not None) > LARGE_BYTES


@contextmanager
def sending_in_blocking_mode(pgconn: PGconn, send_statement: Callable[[], None]) -> Generator[Future[None]]:
    """Like `sending_in_thread`, but for a statement that has not been passed to libpq yet."""

    def send() -> None:
        pgconn.nonblocking = 0
        send_statement()
        pgconn.nonblocking = 1

    with socket.socket(fileno=socket.dup(pgconn.socket)) as duplicate:
        yield from _stoppable(send, duplicate)


def _stoppable(send: Callable[[], None], duplicate: socket.socket) -> Generator[Future[None]]:
    sent = in_thread(send, name="mesh_storage send")
    try:
        yield sent
    finally:
        if not sent.done():
            with suppress(OSError):  # The server may have closed the connection already.
                duplicate.shutdown(socket.SHUT_RDWR)
            wait([sent])


def _flush_without_gil(pgconn: PGconn) -> Callable[[], int]:
    """Return a function that calls `PQflush` without holding the GIL.

    psycopg's C implementation would hold the GIL while the call blocks.
    """
    if pq.__impl__ == "python":
        return pgconn.flush
    return partial(_libpq().PQflush, ctypes.c_void_p(cast("Any", pgconn).pgconn_ptr))


@cache
def _libpq() -> ctypes.CDLL:
    """Load psycopg's extension module with ctypes, to access the symbols of the libpq that psycopg is linked to."""
    return ctypes.CDLL(sys.modules[pq.PGconn.__module__].__file__)
