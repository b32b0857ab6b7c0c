"""psycopg's undocumented APIs. Its generators and wait functions are re-exported, because a wrapper costs a call."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from psycopg.abc import PQGen
from psycopg.errors import error_from_result
from psycopg.generators import execute
from psycopg.waiting import READY_R, READY_W, WAIT_R, WAIT_W, Ready, Wait, wait, wait_async, wait_poll

__all__ = ["READY_R", "READY_W", "WAIT_R", "WAIT_W", "PQGen", "Ready", "Wait"]
__all__ += ["error_from_result", "execute", "wait", "wait_async", "wait_poll"]


@contextmanager
def observing_requests(connection: Any, observe: Callable[[], None]) -> Generator[None]:
    """Call a function before each use of a connection. Cursors of any class, and commits, go through its `wait`."""
    original = connection.wait

    def observed(*args: Any, **kwargs: Any) -> Any:
        observe()
        return original(*args, **kwargs)

    connection.wait = observed
    try:
        yield
    finally:
        del connection.wait
