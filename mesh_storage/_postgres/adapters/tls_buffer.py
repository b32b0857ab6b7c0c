"""Read data that the TLS library has decrypted but libpq has not fetched."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from psycopg.abc import PQGen
from psycopg.waiting import READY_R, WAIT_R, Ready

T = TypeVar("T")


def reading_buffered_data(gen: PQGen[T], is_readable: Callable[[], object]) -> PQGen[T]:
    """Run a psycopg generator, and make it try one extra read before it waits on a socket that has no data.

    libpq reads only as much of a TLS record as fits into its buffer. The TLS library buffers the remainder, and
    buffered data does not make the socket readable. If the end of a response is in that buffer, waiting on the socket
    would block until the timeout.

    One extra read is enough, because a TLS record has at most 16 KiB and libpq provides at least 8 KiB of buffer space
    for each read. A new TLS record may arrive between the socket check and the extra read. In that case, the check and
    the read are repeated the next time the wait wakes up.
    """
    try:
        state = next(gen)
        while True:
            if state == WAIT_R and not is_readable():
                state = gen.send(READY_R)
            state = gen.send((yield state) or Ready.NONE)
    except StopIteration as end:
        result: T = end.value
        return result
