"""Direct calls on the sync side, in place of the functions of `mesh_storage/aio/concurrency.py`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any, ParamSpec, TypeVar, TypeVarTuple
from weakref import WeakMethod

from sqlalchemy.orm import Session

from mesh_storage.postgres.connect.multihost import in_thread

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")


def running_loop() -> object:
    """Return None: no event loop has a say in where a storage is used."""
    return None


def call_sqlalchemy(function: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call a function of SQLAlchemy that may wait for the server; asyncio does it in a greenlet."""
    return function(*args)


def call_back(result: T) -> T:
    """Return the result of a call of ours from within a function of SQLAlchemy; asyncio has yet to await it."""
    return result


def for_caller(session: Session) -> Session:
    """Return a session as it is; asyncio wraps it."""
    return session


def call_blocking(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that takes long; asyncio does it in a thread."""
    return function(*args, **kwargs)


def start(_owner: object, work: Callable[[*Ts], T], *args: *Ts) -> Future[T]:
    """Start work that goes on whether or not anybody waits for its `shielded_result`, and that no signal interrupts."""
    return in_thread(partial(work, *args))


def shielded_result(started: Future[T]) -> T:
    """Wait for what was started."""
    return started.result()


def join_owned(_owner: object) -> None:
    """Wait for nothing: threads need nobody to go on, where tasks need their event loop."""


def join_all(started: Sequence[Future[Any]], *, is_interrupted: bool) -> None:
    """Wait for all that was started, and raise its first error unless the caller was interrupted."""
    wait(started)
    for future in () if is_interrupted else started:
        future.result()


def result_within(future: Future[T], seconds: float | None) -> T:
    """Wait for what another thread does, and raise `TimeoutError` after so many seconds."""
    return future.result(seconds)


def run_to_end(work: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call a function that asyncio runs to completion in the background even if the task is cancelled."""
    return work(*args)


def wait_for_event(event: threading.Event, timeout: float | None) -> bool:
    """Wait until an event is set, for so many seconds at most, and return whether it is."""
    return event.wait(timeout)


def together(first: Callable[[], T], others: Sequence[Callable[[], S]]) -> tuple[T, list[S]]:
    """Call functions at the same time, so that one which waits holds up no other."""
    if not others:
        return first(), []
    with ThreadPoolExecutor(len(others)) as executor:
        answers = [executor.submit(call) for call in others]
        return first(), [answer.result() for answer in answers]


def uninterrupted(_owner: object, work: Callable[[*Ts], T], *args: *Ts) -> T:
    """Call a function that asyncio runs to completion even if the task is cancelled."""
    return work(*args)


def run_gracefully(work: Callable[[], T], _ending: Callable[[], None]) -> T:
    """Call a function that asyncio tells to end soon if the task is cancelled."""
    return work()


class Turn:
    """What one thread waits for, and another gives it once: by a bare lock, so that a signal handler may give it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()
        self.give = self._lock.release

    def wait(self, timeout: float) -> bool:
        """Return whether it was given within so many seconds."""
        return self._lock.acquire(timeout=timeout)


class PeriodicTask:
    """Calls a method in a thread, after the seconds that its call before returned, until that is None or it is gone."""

    def __init__(self, method: WeakMethod[Callable[[], float | None]], pause: float) -> None:
        self._stopped = threading.Event()
        # A daemon, so that it does not keep the process alive.
        self._thread = threading.Thread(
            target=self._repeat, args=(method, pause, self._stopped), name="mesh_storage renewal", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """End it, after a call that is in progress."""
        self._stopped.set()
        self._thread.join()

    @staticmethod
    def _repeat(method: WeakMethod[Callable[[], float | None]], pause: float, stopped: threading.Event) -> None:
        following: float | None = pause
        while following is not None and not stopped.wait(following):
            call = method()
            following = None if call is None else call()
            del call  # or the object would live as long as the thread
