"""How a task waits for the server: its connection stays registered with the event loop from one wait to the next.

psycopg registers it for each wait, which takes as long as all else that a statement costs on asyncio.
"""

from __future__ import annotations

import asyncio
import math
import os
from typing import Any, TypeVar

import psycopg
from psycopg import waiting
from psycopg.abc import PQGen
from psycopg.waiting import READY_R, READY_W, WAIT_R, WAIT_W, Ready, Wait

from mesh_storage.postgres.connect.client_timeouts import POLL_S
from mesh_storage.util import clock

T = TypeVar("T")

MAY_BLOCK_MS = 0
"""A task never waits by itself, which would hold up the others."""
_LONGEST_TURN_S = 0.005
"""For how long a task that never has to wait may keep the others from running."""


class AsyncSocketWaiter:
    """Waits for one connection."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._socket = -1
        """A duplicate, so that its number belongs to no other connection before it is taken from the event loop."""
        self._generator: PQGen[Any] | None = None
        """What somebody waits for; it goes on as soon as the connection is ready."""
        self._waiter: asyncio.Future[Any] | None = None
        self._writes = False
        """Whether it goes on when there is room to write, too."""
        self._due = math.inf
        """When the wait must end, by `clock.now()`."""
        self._alarm: asyncio.TimerHandle | None = None
        """Rings at `_rings`: one for many waits, since most end long before."""
        self._rings = math.inf
        self._turn = 0.0

    async def wait(self, gen: PQGen[T], fileno: int, interval: float = POLL_S, timeout: float | None = None) -> T:
        """Run a generator of psycopg, and wait whenever it has to; the arguments are those of `psycopg.waiting`.

        Raises:
            psycopg.OperationalError: The timeout in seconds is over, or the connection is closed or lost.
        """
        if interval != POLL_S:  # somebody who wants to look at other things in between
            return await waiting.wait_async(gen, fileno, interval=interval, timeout=timeout)
        now = clock.now()
        try:
            state = next(gen)
        except StopIteration as end:
            if now - self._turn >= _LONGEST_TURN_S:
                await asyncio.sleep(0)
                self._turn = clock.now()
            result: T = end.value
            return result
        loop = self._register(fileno) if self._loop is None else self._loop
        self._due = math.inf if timeout is None else now + timeout
        if self._alarm is None or self._due < self._rings:
            self._set_alarm(loop)
        self._generator, self._waiter = gen, loop.create_future()
        try:
            self._follow(state)
            result = await self._waiter
        finally:
            self._generator = self._waiter = None
            self._turn = clock.now()
            self._follow(WAIT_R)
        return result

    def close(self) -> None:
        """Take the connection from the event loop, until somebody waits for it again."""
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm, self._rings = None, math.inf
        if self._loop is not None:
            self._follow(WAIT_R)
            if not self._loop.is_closed():
                self._loop.remove_reader(self._socket)
            os.close(self._socket)
            self._loop = None
        self._give_up("the connection was closed")

    def _register(self, fileno: int) -> asyncio.AbstractEventLoop:
        loop = asyncio.get_running_loop()
        self._socket = os.dup(fileno)
        loop.add_reader(self._socket, self._go_on, READY_R)
        self._loop = loop
        return loop

    def _go_on(self, ready: Ready) -> None:
        """Let the generator read or write, and tell who waits once it is done."""
        if self._waiter is None or self._generator is None:
            self.close()  # the server says something of itself, or is gone: whoever waits next will learn it
        elif not self._waiter.done():
            try:
                self._follow(self._generator.send(ready))
            except StopIteration as end:
                self._waiter.set_result(end.value)
            except Exception as error:  # noqa: BLE001 - raised where somebody waits
                self._waiter.set_exception(error)

    def _follow(self, state: Wait) -> None:
        """Also watch for room to write, or no longer."""
        writes = bool(state & WAIT_W)
        if writes != self._writes and self._loop is not None:
            self._writes = writes
            if writes:
                self._loop.add_writer(self._socket, self._go_on, READY_W)
            elif not self._loop.is_closed():
                self._loop.remove_writer(self._socket)

    def _give_up(self, reason: str) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(psycopg.OperationalError(reason))

    def _set_alarm(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        now = clock.now()
        self._rings = min(self._due, now + POLL_S)
        self._alarm = loop.call_later(self._rings - now, self._ring, loop)

    def _ring(self, loop: asyncio.AbstractEventLoop) -> None:
        self._alarm, self._rings = None, math.inf
        if self._waiter is None:
            return
        if clock.now() >= self._due:
            self._give_up("the server did not respond in time")
        else:
            self._set_alarm(loop)
            self._go_on(Ready.NONE)  # the periodic wake-up that psycopg's wait functions provide; see postgres/tls.py
