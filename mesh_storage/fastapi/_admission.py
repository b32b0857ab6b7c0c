"""Limit the requests that hold connections, so that one connection stays free for their direct calls.

A pool has a `Line` with a fixed number of places. A request needs a place before its handler starts, but keeps it only
if it uses its unit of work at once. Otherwise, its first statement takes one again, ahead of the requests that have not
started.
"""

import asyncio
import math
import threading
from collections import OrderedDict
from contextlib import nullcontext
from typing import Any, Literal
from weakref import WeakKeyDictionary

from anyio import to_thread
from anyio.lowlevel import RunVar
from fastapi import Request
from fastapi.requests import HTTPConnection

from mesh_storage._postgres.transaction.error_mapping import RequestEndedError
from mesh_storage._postgres.transaction.options import TransactionOptions
from mesh_storage._util.clock import now
from mesh_storage.errors import UnavailableError
from mesh_storage.fastapi._disconnects import DisconnectListener

_RESERVED_S = 0.002
"""How long a request keeps a place that it has not used. Without this pause, a whole burst of sync requests would start
before the first one has reached its statement, and each would then wait in a thread."""
_THREAD_POLL_S = 0.01
_RECENT_S = 0.5

type _Turn = asyncio.Future[None]
type _State = Literal["none", "reserved", "used", "ended"]


class Line:
    """The places of one pool, and the requests that wait for them. It belongs to one event loop."""

    _by_pool = RunVar[WeakKeyDictionary[Any, "Line"]]("mesh_storage lines")

    def __init__(self, pool_size: int, *, in_threads: bool) -> None:
        self._threads = to_thread.current_default_thread_limiter() if in_threads else None
        # If all threads waited for a row lock, its holder would find no thread in which to finish.
        limit = pool_size if self._threads is None else min(pool_size, self._threads.total_tokens)
        self._free = max(1, int(limit) - 1)
        self._unused_at = -math.inf
        """The latest time at which a place belonged to a request that did not wait for the database."""
        self._started = OrderedDict[_Turn, None]()
        self._unstarted = OrderedDict[_Turn, None]()
        self.progress = 0
        """The number of requests that the database has served, minus those that ended in a timeout or an outage."""

    @classmethod
    def get(cls, pool: Any, *, in_threads: bool) -> Line:
        """Return the pool's line in the running event loop."""
        lines = cls._by_pool.get(None)
        if lines is None:
            cls._by_pool.set(lines := WeakKeyDictionary[Any, Line]())
        if pool not in lines:
            lines[pool] = cls(pool.size, in_threads=in_threads)
        return lines[pool]

    def try_take(self) -> bool:
        """Take a place if one is free, which implies that no request is waiting."""
        if not self._free:
            return False
        self._free -= 1
        return True

    def join(self, *, has_started: bool) -> _Turn:
        """Return a future that is done when the request has a place."""
        turn = asyncio.get_running_loop().create_future()
        queue = self._started if has_started else self._unstarted
        queue[turn] = None
        return turn

    def withdraw(self, turn: _Turn) -> None:
        self._started.pop(turn, None)
        self._unstarted.pop(turn, None)
        if turn.done():
            self.give_back()

    def lacks_threads(self) -> bool:
        """Return whether a further request would wait in FastAPI's queue for threads, which has no time limit."""
        return self._threads is not None and self._threads.available_tokens <= 0 and not self._started

    def note_unused_place(self) -> None:
        self._unused_at = now()

    def is_worth_waiting(self, earlier_progress: int) -> bool:
        """Return whether the line has moved, or waits for something other than the database."""
        if self.progress == earlier_progress:
            return now() - self._unused_at < _RECENT_S
        return self.progress > earlier_progress

    def count_request(self, *, has_failed: bool) -> None:
        self.progress += -1 if has_failed else 1

    def give_back(self) -> None:
        if queue := self._started or self._unstarted:
            turn, _ = queue.popitem(last=False)
            turn.set_result(None)
        else:
            self._free += 1


class Admission:
    """One request's claim to the connections of one pool. A sync storage calls `admit` in a handler's thread."""

    def __init__(self, connection: HTTPConnection, pool: Any, *, in_threads: bool) -> None:
        self._connection = connection
        self._pool = pool
        self._in_threads = in_threads
        self._line = Line.get(pool, in_threads=in_threads)
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._state: _State = "none"
        self._state_lock = threading.Lock()
        self._wait_lock = asyncio.Lock()
        """Keeps two units of work that connect concurrently from taking two places."""
        self._patience: float = pool.timeout
        """The seconds that the request may still wait before it checks whether the line has moved."""
        self._progress: int | None = None
        self._departure = self._loop.create_future()
        self._listener: DisconnectListener | None = None
        self._has_failed = False

    async def wait_to_start(self, timeout: float | None) -> None:
        """Wait until a place is free, and reserve it for a moment."""
        await self._take_place(timeout, has_started=False)
        self._state = "reserved"
        self._loop.call_later(_RESERVED_S, self._end_reservation)

    def admit(self, options: TransactionOptions) -> Any:
        """Wait until the request has a place, and return the options with the remaining timeout."""
        return self._admit_thread(options) if self._in_threads else self._admit_task(options)

    def note_connection(self) -> None:
        with self._state_lock:
            if self._state != "ended":
                self._pool.reserve.add_request(self)

    async def _admit_task(self, options: TransactionOptions) -> TransactionOptions:
        if self._use_place("reserved"):
            return options
        started = now()
        async with self._wait_lock:
            if self._state != "used":
                await self._take_place(options.timeout, has_started=True)
                if not self._use_place("none"):
                    self._line.give_back()
                    raise RequestEndedError
        return options.after(now() - started)

    def _admit_thread(self, options: TransactionOptions) -> TransactionOptions:
        if self._use_place("reserved"):
            return options
        if threading.get_ident() != self._loop_thread:
            return asyncio.run_coroutine_threadsafe(self._admit_lending_thread(options), self._loop).result()
        # An `async def` handler makes a blocking call. It cannot wait, because only the event loop frees places.
        if self._line.try_take() and not self._use_place("none"):
            self._line.give_back()
        return options

    def note_failure(self) -> None:
        """Record that a unit of work has met a timeout or an outage."""
        self._has_failed = True

    def end(self) -> None:
        """Give up the place. A thread of a cancelled request may still be waiting for one."""
        with self._state_lock:
            state = self._state
            self._state = "ended"
        self._pool.reserve.remove_request(self)
        if state == "used" or self._has_failed:
            self._line.count_request(has_failed=self._has_failed)
        elif state == "reserved":
            self._line.note_unused_place()
        if state in ("reserved", "used"):
            self._line.give_back()
        self._depart()
        if self._listener is not None:
            self._listener.close()

    def _use_place(self, expected: _State) -> bool:
        with self._state_lock:
            if self._state == expected:
                self._state = "used"
            return self._state == "used"

    def _end_reservation(self) -> None:
        with self._state_lock:
            if self._state != "reserved":
                return
            self._line.note_unused_place()
            if self._line.lacks_threads():
                self._loop.call_later(_THREAD_POLL_S, self._end_reservation)
                return
            self._state = "none"
        self._line.give_back()

    def _depart(self) -> None:
        if not self._departure.done():
            self._departure.set_result(None)

    async def _admit_lending_thread(self, options: TransactionOptions) -> TransactionOptions:
        """Let FastAPI start one more thread meanwhile, because the requests that have places need threads to finish."""
        threads = to_thread.current_default_thread_limiter()
        threads.total_tokens += 1
        try:
            return await self._admit_task(options)
        finally:
            threads.total_tokens -= 1

    async def _take_place(self, timeout: float | None, *, has_started: bool) -> None:
        if self._line.try_take():
            return
        if self._listener is None and self._state != "ended" and isinstance(self._connection, Request):
            self._listener = DisconnectListener(self._connection, self._depart)
        turn = self._line.join(has_started=has_started)
        observer = self._pool.observer
        try:
            with nullcontext() if observer is None else observer.waiting:
                await self._wait_for_turn(turn, timeout)
        except BaseException:
            self._line.withdraw(turn)
            raise

    async def _wait_for_turn(self, turn: _Turn, timeout: float | None) -> None:
        """Wait for `pool_timeout`, and for as long again each time that the line has made progress meanwhile."""
        end = now() + (timeout or math.inf)
        if self._progress is None:
            self._progress = self._line.progress
        while True:
            started = now()
            seconds = min(self._patience, end - started)
            await asyncio.wait([turn, self._departure], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            if self._departure.done():
                raise UnavailableError("the client left while its request was waiting for a pooled connection")
            if turn.done():
                self._patience -= now() - started
                return
            if seconds < self._patience or not self._line.is_worth_waiting(self._progress):
                break
            self._progress = self._line.progress
            self._patience = self._pool.timeout
        if self._pool.observer is not None:
            self._pool.observer.timed_out()
        raise self._pool.timeout_error(timeout if seconds < self._patience else None)
