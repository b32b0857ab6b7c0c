"""The undocumented parts of psycopg with which a connection sends, waits and reads.

Its generators and wait functions are re-exported, because a wrapper costs a call. The cursors override the private
methods that begin transactions and drop prepared statements.
"""

import logging
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from psycopg import BaseConnection
from psycopg.abc import PQGen
from psycopg.errors import error_from_result
from psycopg.generators import execute
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.waiting import READY_R, READY_W, WAIT_R, WAIT_W, Ready, Wait, wait, wait_async, wait_poll

from mesh_storage._postgres.statement import Row, log_statement, sql_logger
from mesh_storage._util import clock

__all__ = ["READY_R", "READY_W", "WAIT_R", "WAIT_W", "PQGen", "Ready", "Wait"]
__all__ += ["error_from_result", "execute", "wait", "wait_async", "wait_poll"]
__all__ += ["HookedConnection", "observing_requests", "reading_buffered_data"]

_IDLE = TransactionStatus.IDLE.value
_ERROR = ExecStatus.FATAL_ERROR.value
_PROMPT_READS = 16
"""How many times a pipeline reads at once. A short one thus never pauses."""
_MAX_PAUSE_S = 0.004
"""A Unix-domain socket holds about 270 results, after which the server would have to wait."""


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


class HookedConnection(BaseConnection[Row]):
    """A sync or async connection whose cursors begin transactions as repositories do."""

    begin: bytes | None = None
    """The SQL that a cursor sends to begin a transaction. If empty, nothing is sent. If None, psycopg sends its own
    BEGIN."""
    is_reset = False
    """Whether the server session has been reset since a cursor last used it."""

    @property
    def owes_begin(self) -> bool:
        """Whether a cursor has to send `begin` before its next statement."""
        return bool(self.begin) and self.pgconn.transaction_status == _IDLE and not self.autocommit

    def forget_prepared(self) -> None:
        """A hook that is called when the connection's prepared statements have been deallocated or are outdated.

        The base class does nothing, because psycopg manages the statements that its cursors prepare.
        """

    def _send_command(self, sql: bytes) -> None:
        if sql_logger.isEnabledFor(logging.DEBUG):
            log_statement(sql)
        self.pgconn.send_query(sql)

    def _execute(self, sql: bytes) -> PQGen[None]:
        self._send_command(sql)
        for result in (yield from execute(self.pgconn)):
            if result.status == _ERROR:
                raise error_from_result(result)

    def _start_query(self) -> PQGen[None]:
        self.is_reset = False
        if self.begin is None:
            yield from super()._start_query()
        elif self.owes_begin:
            yield from self._execute(self.begin)

    def _deallocate(self, name: bytes | None) -> PQGen[None]:
        if name is None:  # DEALLOCATE ALL removes the library's prepared statements as well as psycopg's.
            self.forget_prepared()
        return super()._deallocate(name)


def reading_buffered_data[T](gen: PQGen[T], is_readable: Callable[[], object]) -> PQGen[T]:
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


def pausing_between_reads[T](gen: PQGen[T], pause: Callable[[float], None]) -> PQGen[T]:
    """Run the generator of a pipeline, and let results accumulate before each read.

    The server sends each result separately. Waking up for each would add much to the CPU time of a small update.
    """
    started = clock.now()
    reads = 0
    try:
        state = next(gen)
        while True:
            if state == WAIT_R:
                reads += 1
                if reads > _PROMPT_READS:
                    # The pause may outlast the last statement, so it is a small part of the time so far.
                    pause(min((clock.now() - started) / 4, _MAX_PAUSE_S))
            state = gen.send((yield state) or Ready.NONE)
    except StopIteration as end:
        result: T = end.value
        return result


def calling_while_idle[T](gen: PQGen[T], callback: Callable[[float], None]) -> PQGen[T]:
    """Run a psycopg generator. After each interval without data, pass the seconds since the last data to `callback`."""
    ready_at = clock.now()
    try:
        state = next(gen)
        while True:
            if ready := (yield state):
                ready_at = clock.now()
            else:
                callback(clock.now() - ready_at)
            state = gen.send(ready or Ready.NONE)
    except StopIteration as end:
        result: T = end.value
        return result
