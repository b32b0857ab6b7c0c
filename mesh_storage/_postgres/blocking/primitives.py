"""The sync counterparts of the helpers in `mesh_storage/aio/_concurrency/primitives.py`. Most are direct calls."""

import math
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextvars import Context, copy_context
from functools import partial
from typing import Any
from weakref import WeakMethod

from sqlalchemy.orm import Session

from mesh_storage._util import clock
from mesh_storage._util.platforms import LOCKS_IGNORE_SIGNALS
from mesh_storage._util.threads import in_thread

_SLICE_S = 0.1
IS_CANCELLABLE = False


def current_caller() -> object:
    """Identify the current thread. The function is looked up each time, because gevent may patch it later."""
    return threading.get_ident()


current_owner = current_caller


def running_loop() -> object:
    """Return None, because a sync storage is not bound to an event loop."""
    return None


def call_sqlalchemy[*Ts, T](function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call a SQLAlchemy function directly. The async API calls it in a greenlet."""
    return function(*args)


def call_back[T](result: T) -> T:
    """Return `result` unchanged. The async API awaits it from inside SQLAlchemy's greenlet."""
    return result


def check_awaited() -> None:
    """Do nothing, because the sync API can perform I/O anywhere."""


def for_caller(session: Session, _bind: object) -> Session:
    """Return the session unchanged. The async API wraps it in an `AsyncSession`."""
    return session


def call_blocking[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a slow function directly. The async API calls it in a thread."""
    return function(*args, **kwargs)


def start[*Ts, T](_owner: object, work: Callable[[*Ts], T], *args: *Ts) -> Future[T]:
    """Start `work` in a background thread, where signals cannot interrupt it. It runs even if no caller waits."""
    return in_thread(partial(work, *args))


def start_or_undo[T](_owner: object, work: Callable[[], T], undo: Callable[[T], None]) -> Future[T]:
    """Like `start`, but pass the result to `undo` if a signal interrupts this call, because no caller can get it."""
    return in_thread(work, undo=undo)


def start_detached(work: Callable[[], None], clean_up: Callable[[], None]) -> None:
    """Start a background thread that serves many callers, and therefore inherits no context variables."""

    def run() -> None:
        try:
            work()
        finally:
            clean_up()

    threading.Thread(target=Context().run, args=(run,), name="mesh_storage direct calls", daemon=True).start()


def for_other_threads[T](callback: Callable[[T], object]) -> Callable[[T], object]:
    """Return `callback` itself. Only the async API has to pass a call to an event loop."""
    return callback


def outside_event_loop(wait: Callable[[], None]) -> None:
    """Call `wait`. The async API skips it."""
    wait()


def wait_at_most(started: Future[Any], seconds: float) -> None:
    """Wait up to `seconds` for background work, which keeps running afterward."""
    _wait_for_all([started], seconds)


def shielded_result[T](started: Future[T]) -> T:
    """Wait for the result of background work."""
    return result_within(started, None)


def join_owned(_owner: object) -> None:
    """Do nothing, because background threads, unlike asyncio tasks, finish without an event loop."""


def join_all(started: Sequence[Future[Any]], *, is_interrupted: bool) -> None:
    """Wait for all futures, and raise the first error unless the caller was interrupted."""
    _wait_for_all(started, None)
    if not is_interrupted:
        for future in started:
            future.result()


def result_within[T](future: Future[T], seconds: float | None) -> T:
    """Wait for the result of another thread's future, and raise `TimeoutError` after `seconds`."""
    if LOCKS_IGNORE_SIGNALS:
        _wait_for_all([future], seconds)
        seconds = 0
    return future.result(seconds)


def run_to_end[*Ts, T](work: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call `work` directly. The async API runs it to completion even if the calling task is cancelled."""
    return work(*args)


def wait_for_event(event: threading.Event, timeout: float | None) -> bool:
    """Wait up to `timeout` seconds for an event, and return whether the event is set."""
    return _wait_in_slices(event.wait, timeout) if LOCKS_IGNORE_SIGNALS else event.wait(timeout)


def _wait_for_all(futures: Sequence[Future[Any]], seconds: float | None) -> None:
    if LOCKS_IGNORE_SIGNALS:
        _wait_in_slices(lambda part: not wait(futures, part).not_done, seconds)
    else:
        wait(futures, seconds)


def _wait_in_slices(wait_up_to: Callable[[float], bool], seconds: float | None) -> bool:
    """Repeat a short wait until it succeeds or the time is up, so that Python can handle signals in between."""
    end = math.inf if seconds is None else clock.now() + seconds
    while not wait_up_to(min(_SLICE_S, max(0.0, end - clock.now()))):
        if clock.now() >= end:
            return False
    return True


def together[T, S](first: Callable[[], T], others: Sequence[Callable[[], S]]) -> tuple[T, list[S]]:
    """Run the functions concurrently, so that a slow call does not delay the other calls."""
    if not others:
        return first(), []
    with ThreadPoolExecutor(len(others)) as executor:
        futures = [executor.submit(copy_context().run, call) for call in others]
        return first(), [future.result() for future in futures]


def uninterrupted[*Ts, T](_owner: object, work: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call `work` directly. The async API shields it from cancellation."""
    return work(*args)


def run_in_context[*Ts, T](context: Context, work: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call `work` with a copy of other context variables, such as those that select a tenant."""
    return context.copy().run(work, *args)


def run_gracefully[T](work: Callable[[], T], _ending: Callable[[], None]) -> T:
    """Call `work` directly. The async API asks it to stop gracefully if the calling task is cancelled."""
    return work()


def run_cancellable[T](
    work: Callable[[], T], _reasons: Sequence[Callable[[], bool]], _interval: float, _ending: Callable[[], None]
) -> T | None:
    """Call `work` with a copy of the context, as the async API does. Only that API can cancel it for the reasons."""
    return copy_context().run(work)


class Wakeup:
    """A one-shot signal between threads. It uses a plain lock, so that a signal handler can safely send it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()
        self.give = self._lock.release

    def wait(self, timeout: float | None) -> bool:
        """Wait up to `timeout` seconds for the signal, and return whether it was sent."""
        if LOCKS_IGNORE_SIGNALS:
            return _wait_in_slices(partial(self._lock.acquire, True), timeout)
        return self._lock.acquire(timeout=-1 if timeout is None else timeout)


class Alarms:
    """A placeholder for the async API's shared timers. A waiting thread needs no timer."""


class Signal:
    """A reusable signal for one waiting thread. Threads that give the signal must hold a common lock."""

    __slots__ = ("_pending",)

    def arm(self) -> None:
        """Prepare for one wait. A signal that is given from now on is not lost."""
        self._pending = threading.Lock()
        self._pending.acquire()

    def wait(self, _alarms: Alarms, until: float | None) -> None:
        """Wait for the signal, or until a `clock.now()` time."""
        if LOCKS_IGNORE_SIGNALS:
            _wait_in_slices(partial(self._pending.acquire, True), None if until is None else until - clock.now())
        else:
            self._pending.acquire(timeout=-1 if until is None else max(0.0, until - clock.now()))

    def give(self) -> None:
        """End the wait."""
        if self._pending.locked():
            self._pending.release()


class PeriodicTask:
    """Calls a method repeatedly in a background thread, with the context variables of the creator.

    Each call returns the seconds until the next call. The thread ends when a call returns None or the method's object
    is garbage collected.
    """

    def __init__(self, method: WeakMethod[Callable[[], float | None]], pause: float) -> None:
        self._stopped = threading.Event()
        # A daemon thread does not keep the process alive.
        self._thread = threading.Thread(
            target=copy_context().run,
            args=(self._repeat, method, pause, self._stopped),
            name="mesh_storage renewal",
            daemon=True,
        )
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, waiting for any call in progress to finish."""
        self._stopped.set()
        self._thread.join()

    @staticmethod
    def _repeat(method: WeakMethod[Callable[[], float | None]], pause: float, stopped: threading.Event) -> None:
        delay: float | None = pause
        while delay is not None and not wait_for_event(stopped, delay):
            call = method()
            delay = None if call is None else call()
            del call  # Drop the bound method, so that the thread does not keep the method's object alive.
