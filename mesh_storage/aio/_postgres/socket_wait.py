"""Wait for the server under asyncio, keeping the socket registered with the event loop between waits.

psycopg registers the socket again for each wait, which costs as much as the rest of the statement's execution.
"""

import asyncio
import math
import socket
from typing import Any

import psycopg

from mesh_storage._postgres.adapters.psycopg_calls import (
    READY_R,
    READY_W,
    WAIT_R,
    WAIT_W,
    PQGen,
    Ready,
    Wait,
    wait_async,
)
from mesh_storage._postgres.connect.client_timeouts import POLL_S
from mesh_storage._util import clock

MAY_BLOCK_MS = 0
"""The async API never blocks on the socket, because that would stall the event loop."""
_MAX_RUN_S = 0.005
"""The maximum time in seconds that a task may keep running statements without yielding to the event loop."""


class AsyncSocketWaiter:
    """Waits for I/O on the socket of one connection."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._socket = -1
        """A duplicate of the socket's file descriptor. The duplicate keeps the descriptor number from being reused
        while it is registered with the event loop."""
        self._generator: PQGen[Any] | None = None
        """The psycopg generator being waited for. It is resumed whenever the socket is ready."""
        self._waiter: asyncio.Future[Any] | None = None
        self._writes = False
        """Whether the socket is also registered for writing."""
        self._due = math.inf
        """The `clock.now()` time at which the current wait times out."""
        self._timer: asyncio.TimerHandle | None = None
        """A timer that fires at `_timer_at`. Successive waits share it, because most waits end long before it fires."""
        self._timer_at = math.inf
        self._turn = 0.0

    async def wait[T](self, gen: PQGen[T], fileno: int, interval: float = POLL_S, timeout: float | None = None) -> T:
        """Run a psycopg generator, waiting for the socket as needed. The arguments match `psycopg.waiting`.

        Raises:
            psycopg.OperationalError: The timeout (in seconds) expired, or the connection was closed or lost.
        """
        if interval != POLL_S:  # The caller needs a custom wake-up interval, so use psycopg's implementation.
            return await wait_async(gen, fileno, interval=interval, timeout=timeout)
        now = clock.now()
        try:
            state = next(gen)
        except StopIteration as end:
            if now - self._turn >= _MAX_RUN_S:
                await asyncio.sleep(0)
                self._turn = clock.now()
            result: T = end.value
            return result
        loop = self._register(fileno) if self._loop is None else self._loop
        self._due = math.inf if timeout is None else now + timeout
        if self._timer is None or self._due < self._timer_at:
            self._set_timer(loop)
        self._generator = gen
        self._waiter = loop.create_future()
        try:
            self._watch_for(state)
            result = await self._waiter
        finally:
            self._generator = self._waiter = None
            self._turn = clock.now()
            self._watch_for(WAIT_R)
        return result

    def pause(self, seconds: float) -> None:
        """Ignore the socket for a moment. Only the generator of the current wait may call this."""
        if self._loop is not None:
            self._loop.remove_reader(self._socket)
            self._loop.call_later(seconds, self._end_pause, self._loop)

    def _end_pause(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._loop is loop:  # The connection may have been closed meanwhile.
            loop.add_reader(self._socket, self._resume, READY_R)

    def close(self) -> None:
        """Unregister the socket from the event loop. The next wait registers it again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._timer_at = math.inf
        if self._loop is not None:
            self._watch_for(WAIT_R)
            if not self._loop.is_closed():
                self._loop.remove_reader(self._socket)
            socket.close(self._socket)
            self._loop = None
        self._give_up("the connection was closed")

    def _register(self, fileno: int) -> asyncio.AbstractEventLoop:
        loop = asyncio.get_running_loop()
        self._socket = socket.dup(fileno)
        loop.add_reader(self._socket, self._resume, READY_R)
        self._loop = loop
        return loop

    def _resume(self, ready: Ready) -> None:
        """Resume the generator, and complete the waiting future when the generator finishes."""
        if self._waiter is None or self._generator is None:
            # The server either sent unsolicited data or disconnected. The next wait on the socket handles both cases.
            self.close()
        elif not self._waiter.done():
            try:
                self._watch_for(self._generator.send(ready))
            except StopIteration as end:
                self._waiter.set_result(end.value)
            except Exception as error:  # noqa: BLE001 - re-raised in the waiting task
                self._waiter.set_exception(error)

    def _watch_for(self, state: Wait) -> None:
        """Register or unregister the socket for writing, as the generator's state requires."""
        writes = bool(state & WAIT_W)
        if writes != self._writes and self._loop is not None:
            self._writes = writes
            if writes:
                self._loop.add_writer(self._socket, self._resume, READY_W)
            elif not self._loop.is_closed():
                self._loop.remove_writer(self._socket)

    def _give_up(self, reason: str) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(psycopg.OperationalError(reason))

    def _set_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._timer is not None:
            self._timer.cancel()
        now = clock.now()
        self._timer_at = min(self._due, now + POLL_S)
        self._timer = loop.call_later(self._timer_at - now, self._on_timer, loop)

    def _on_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer = None
        self._timer_at = math.inf
        if self._waiter is None:
            return
        if clock.now() >= self._due:
            self._give_up("the server did not respond in time")
        else:
            self._set_timer(loop)
            # psycopg's own wait functions also wake up periodically. See _postgres/adapters/psycopg_calls.py.
            self._resume(Ready.NONE)
