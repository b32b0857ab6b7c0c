"""Greenlet, thread and background task helpers for the async API. The sync API has its own version."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakMethod

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from mesh_storage._adapters.sqlalchemy import await_, greenlet_spawn
from mesh_storage._postgres.connect.client_timeouts import GRACE_S
from mesh_storage._util import clock
from mesh_storage._util.contexts import await_in_context

_TICK_S = 0.01
IS_CANCELLABLE = True
"""Whether a caller can be cancelled, as a task can and a thread cannot."""

run_in_context = await_in_context
running_loop = asyncio.get_running_loop
current_owner: Callable[[], object] = asyncio.current_task
"""Returns the identity of the running task."""
current_caller: Callable[[], object] = object
"""Returns a new identity for each call, because nothing can make a second call in the middle of a task's call."""


async def call_sqlalchemy[*Ts, T](function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call a synchronous SQLAlchemy function that may perform I/O, inside SQLAlchemy's greenlet."""
    return await greenlet_spawn(function, *args)


def call_back[T](work: Awaitable[T]) -> T:
    """Await a library coroutine from synchronous code that runs in SQLAlchemy's greenlet."""
    return await_(work)


def check_awaited() -> None:
    """Raise SQLAlchemy's `MissingGreenlet` if the caller cannot perform I/O, because it runs outside the greenlet."""

    async def do_nothing() -> None:
        pass

    await_(do_nothing())


def for_caller(session: Session, bind: Any) -> AsyncSession:
    """Wrap a `Session` in the `AsyncSession` that callers of the async API use."""

    def factory(**_: object) -> Session:
        return session

    # The SQLAlchemy documentation allows any callable as `sync_session_class`.
    return AsyncSession(bind, sync_session_class=cast("Any", factory))


async def call_blocking[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a CPU-bound function in a thread, without blocking the event loop."""
    return await asyncio.to_thread(function, *args, **kwargs)


def start[*Ts, T](owner: object, work: Callable[[*Ts], Coroutine[Any, Any, T]], *args: *Ts) -> asyncio.Task[T]:
    """Start a background task, which keeps running even if no caller awaits it.

    Use `join_owned` to wait for the task.
    """
    task = _in_background(work(*args))
    unfinished = _unfinished.setdefault(owner, set())
    unfinished.add(task)
    task.add_done_callback(unfinished.discard)
    return task


def start_or_undo[T](
    owner: object, work: Callable[[], Coroutine[Any, Any, T]], _undo: Callable[[T], Awaitable[None]]
) -> asyncio.Task[T]:
    """Like `start`. Only the sync API can be interrupted before it returns, and then has to undo the work."""
    return start(owner, work)


def start_detached(work: Callable[[], Coroutine[Any, Any, None]], clean_up: Callable[[], None]) -> None:
    """Start a background task that serves many callers, and therefore inherits no context variables.

    `clean_up` is called when the task ends, even if the task is cancelled before its first step.
    """
    Context().run(_in_background, work()).add_done_callback(lambda _: clean_up())


def for_other_threads[T](callback: Callable[[T], object]) -> Callable[[T], object]:
    """Return a function with which any thread can call `callback` in the running event loop."""
    loop = running_loop()
    return lambda argument: loop.call_soon_threadsafe(callback, argument)


def outside_event_loop(_wait: Callable[[], None]) -> None:
    """Skip an optional wait that would block the event loop. The sync API performs it."""


async def wait_at_most(started: asyncio.Task[Any], seconds: float) -> None:
    """Wait up to `seconds` for a background task, which keeps running afterward."""
    await asyncio.wait([started], timeout=seconds)


async def shielded_result[T](started: asyncio.Future[T]) -> T:
    """Wait for the result of a background task. Cancelling the wait does not cancel that task."""
    # `asyncio.shield` logs a traceback if the task fails after the wait was cancelled.
    if not started.done():  # Cleanup code relies on getting a finished result without a chance of cancellation.
        await asyncio.wait([started])
    return started.result()


async def join_owned(owner: object) -> None:
    """Wait for all background tasks that were started for `owner`."""
    while unfinished := _unfinished.get(owner):
        await asyncio.wait(unfinished)


async def join_all(started: Sequence[asyncio.Task[Any]], *, is_interrupted: bool) -> None:
    """Wait for all tasks and raise the first error. If the caller is or was cancelled, cancel the tasks too."""
    if is_interrupted:
        for task in started:
            task.cancel()
    for result in await asyncio.gather(*started, return_exceptions=True):
        if isinstance(result, BaseException) and not is_interrupted:
            raise result


async def result_within[T](future: Future[T], seconds: float | None) -> T:
    """Wait for the result of a thread's future, and raise `TimeoutError` after `seconds`."""
    async with asyncio.timeout(seconds):
        return await asyncio.wrap_future(future)


async def uninterrupted[*Ts, T](owner: object, work: Callable[[*Ts], Coroutine[Any, Any, T]], *args: *Ts) -> T:
    """Run `work` shielded from cancellation. If the caller is cancelled, `work` gets `GRACE_S` seconds to finish."""
    task = start(owner, work, *args)
    try:
        return await shielded_result(task)
    except asyncio.CancelledError:
        asyncio.get_running_loop().call_later(GRACE_S, task.cancel)
        raise


async def run_gracefully[T](work: Callable[[], Coroutine[Any, Any, T]], ending: Callable[[], None]) -> T:
    """Await `work` until it finishes. If the caller is cancelled, call `ending` to request a graceful stop.

    A second cancellation cancels `work` itself.
    """
    task = _in_background(work())
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            if cancellation is not None:
                task.cancel()
            cancellation = error
            ending()
    if cancellation is not None:
        raise cancellation
    return task.result()


async def run_cancellable[T](
    work: Callable[[], Coroutine[Any, Any, T]],
    reasons: Sequence[Callable[[], bool]],
    interval: float,
    ending: Callable[[], None],
) -> T | None:
    """Await `work` until it has ended, and cancel it once for each of the `reasons` that comes true.

    The reasons are checked every `interval` seconds, and the result is None if one of them has cancelled `work`. If the
    caller is cancelled, this calls `ending` and cancels `work`, but still waits for it.
    """
    task = _in_background(work())
    remaining = list(reasons)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task], timeout=interval)
        except asyncio.CancelledError as error:
            cancellation = error
            ending()
            task.cancel()
            remaining = []  # `ending` makes a reason true, which must not interrupt the cleanup of `work`.
        if met := [reason for reason in remaining if reason()]:
            remaining = [reason for reason in remaining if reason not in met]
            task.cancel()
    if cancellation is not None and (task.cancelled() or task.exception() is None):
        raise cancellation
    if task.cancelled() and len(remaining) < len(reasons):
        return None
    return task.result()


async def run_to_end[*Ts, T](work: Callable[[*Ts], Coroutine[Any, Any, T]], *args: *Ts) -> T:
    """Run a coroutine to completion in the background, even if this task is cancelled."""
    return await shielded_result(_in_background(work(*args)))


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> bool:
    """Wait up to `timeout` seconds for an event, and return whether the event is set."""
    end = None if timeout is None else clock.now() + timeout
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await event.wait()
        # Check the clock, and wait again if time remains. With uvloop, the timeout may fire slightly early, because its
        # timers have millisecond resolution.
        if event.is_set() or end is None or (timeout := end - clock.now()) <= 0:
            return event.is_set()


async def together[T, S](
    first: Callable[[], Awaitable[T]], others: Sequence[Callable[[], Awaitable[S]]]
) -> tuple[T, list[S]]:
    """Run the functions concurrently, so that a slow call does not delay the other calls."""
    results = asyncio.gather(*(call() for call in others))
    result, rest = await asyncio.gather(first(), results)
    return result, rest


class AsyncWakeup:
    """A one-shot signal that one task waits for and another task sends."""

    _is_given = False
    _waiting: asyncio.Future[None] | None = None

    def give(self) -> None:
        self._is_given = True
        self._wake()

    async def wait(self, timeout: float | None) -> bool:
        """Wait up to `timeout` seconds for the signal, and return whether it was sent."""
        loop = running_loop()
        end = math.inf if timeout is None else clock.now() + timeout
        # With uvloop, a timer may fire slightly early, because its timers have millisecond resolution.
        while not self._is_given and (timeout is None or (timeout := end - clock.now()) > 0):
            self._waiting = loop.create_future()
            timer = None if timeout is None else loop.call_later(timeout, self._wake)
            try:
                await self._waiting
            finally:
                if timer is not None:
                    timer.cancel()
        return self._is_given

    def _wake(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)


class _Alarm(dict["asyncio.Future[None]", None]):
    """One timer, with the futures that it completes."""

    __slots__ = ("_alarms", "_tick", "_timer")

    def __init__(self, alarms: AsyncAlarms, tick: int) -> None:
        self._alarms = alarms
        self._tick = tick
        # With uvloop, a timer may fire slightly early, because its timers have millisecond resolution.
        self._timer = running_loop().call_later(tick * _TICK_S + 0.002 - clock.now(), self.ring, context=Context())

    def ring(self) -> None:
        self._timer.cancel()
        if self._alarms.get(self._tick) is self:
            del self._alarms[self._tick]
        for future in self:
            if not future.done():
                future.set_result(None)


class AsyncAlarms(dict[int, _Alarm]):
    """Timers that many signals share. A timer per wait would take more memory and CPU time than the wait itself."""

    def __missing__(self, tick: int) -> _Alarm:
        return self.setdefault(tick, _Alarm(self, tick))


class AsyncSignal:
    """A reusable signal for one waiting task, whose timeouts are rounded up to 10 ms."""

    __slots__ = ("_alarm", "_future")

    def arm(self) -> None:
        """Prepare for one wait. A signal that is given from now on is not lost."""
        self._future: asyncio.Future[None] = running_loop().create_future()
        self._alarm: _Alarm | None = None

    def wait(self, alarms: AsyncAlarms, until: float | None) -> Awaitable[None]:
        """Wait for the signal, or until a `clock.now()` time."""
        if until is not None and not self._future.done():
            self._alarm = alarms[math.ceil(until / _TICK_S)]
            self._alarm[self._future] = None
        return self._future

    def give(self) -> None:
        """End the wait, or clean up after it."""
        if not self._future.done():
            self._future.set_result(None)
        if (alarm := self._alarm) is not None:
            self._alarm = None
            del alarm[self._future]
            if not alarm:
                alarm.ring()


class AsyncPeriodicTask:
    """Calls a method repeatedly in a background task.

    Each call returns the seconds until the next call. The task ends when a call returns None or the method's object is
    garbage collected.
    """

    def __init__(self, method: WeakMethod[Callable[[], Coroutine[Any, Any, float | None]]], pause: float) -> None:
        self._task = _in_background(self._repeat(method, pause))

    async def stop(self) -> None:
        """Cancel the task, even in the middle of a call, and wait for it to end."""
        self._task.cancel()
        await asyncio.wait([self._task])

    @staticmethod
    async def _repeat(method: WeakMethod[Callable[[], Coroutine[Any, Any, float | None]]], pause: float) -> None:
        delay: float | None = pause
        while delay is not None:
            await asyncio.sleep(delay)
            call = method()
            delay = None if call is None else await call()
            del call  # Drop the bound method, so that the task does not keep the method's object alive.


_background: set[asyncio.Task[Any]] = set()
_unfinished = WeakKeyDictionary[object, set[asyncio.Task[Any]]]()


def _in_background[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Run a coroutine in a task to completion, whether or not anyone awaits it."""
    task = asyncio.create_task(work)
    _background.add(task)
    task.add_done_callback(_done)
    return task


def _done(task: asyncio.Task[Any]) -> None:
    _background.discard(task)
    if not task.cancelled():
        # Mark the exception as retrieved so that asyncio does not log it. Any awaiting caller raises it.
        task.exception()
