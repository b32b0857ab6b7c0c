"""Count statements and round trips in libpq's protocol trace, which psycopg offers only on Linux."""

import gc
import os
import tempfile
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import psycopg


class Traffic(NamedTuple):
    """The statements and round trips that the server has completed."""

    statements: int
    round_trips: int


def find_connections() -> list[psycopg.BaseConnection[Any]]:
    """Return the open connections of this process, except those that `gc.freeze` hides."""
    # isinstance would read `__class__`, which makes lazy proxies load their targets.
    return [found for found in gc.get_objects() if psycopg.BaseConnection in type(found).__mro__ and not found.closed]


def trace[T](work: Callable[[], T], connections: Sequence[psycopg.BaseConnection[Any]]) -> tuple[T, Traffic]:
    """Call `work`, and return its result with the traffic on these connections."""
    with tempfile.TemporaryFile() as file:
        descriptors = [os.dup(file.fileno()) for _ in connections]
        for connection, descriptor in zip(connections, descriptors, strict=True):
            connection.pgconn.trace(descriptor)
        result = work()
        for connection, descriptor in zip(connections, descriptors, strict=True):
            connection.pgconn.untrace()
            os.close(descriptor)  # psycopg leaves it open, and all jobs together would exceed 1,024 files.
        file.seek(0)
        messages = file.read()
    return result, Traffic(messages.count(b"\tCommandComplete"), messages.count(b"\tReadyForQuery"))
