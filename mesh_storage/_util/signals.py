"""React to SIGINT and SIGTERM, in a worker or in addition to the handlers of a server."""

import asyncio
import math
import signal
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic
from types import FrameType

from mesh_storage.errors import MeshStorageError

_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_LONGEST_WAIT_S = 1.0
"""A signal that reaches another thread does not wake the main thread, although only that one can run the handler."""


class _ReentrantEvent(threading.Event):
    """An event without a lock, because a signal handler may interrupt `set` or `wait` and then call `set` itself."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters = set[SimpleQueue[None]]()

    def __repr__(self) -> str:
        return f"<stop_on_signals event: {'set' if self._is_set else 'unset'}>"

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters.copy():
            waiter.put(None)  # This method is documented to be reentrant.

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        deadline = math.inf if timeout is None else monotonic() + timeout
        waiter = SimpleQueue[None]()
        self._waiters.add(waiter)
        try:
            while not self._is_set and (remaining := deadline - monotonic()) > 0:
                with suppress(Empty):
                    waiter.get(timeout=min(remaining, _LONGEST_WAIT_S))
                    return True
            return self._is_set
        finally:
            self._waiters.discard(waiter)


@contextmanager
def stop_on_signals() -> Generator[threading.Event]:
    """Yield an event that SIGTERM and SIGINT set, and restore the previous handlers at the end of the block.

    Pass it as the `stop` of `consume`, `every`, `lead` or `watch`, in either API. Unlike a plain `threading.Event`, it
    cannot deadlock in a signal handler. Further signals have no effect during the block.

    Raises:
        MeshStorageError: The caller is not the main thread.
    """
    if threading.current_thread() is not threading.main_thread():
        raise MeshStorageError(
            "stop_on_signals() works only in the main thread; enter it there, and pass its event to this thread"
        )
    stop = _ReentrantEvent()
    with ExitStack() as handlers:
        for number in _SIGNALS:
            previous = signal.signal(number, lambda _number, _frame: stop.set())
            handlers.callback(signal.signal, number, previous or signal.SIG_DFL)  # A handler in C appears as None.
        yield stop


def has_handler(number: signal.Signals) -> bool:
    """Return whether the caller's thread handles a signal, which otherwise is ignored or ends the process."""
    return threading.current_thread() is threading.main_thread() and callable(signal.getsignal(number))


@contextmanager
def announce_shutdown(callback: Callable[[], None]) -> Generator[None]:
    """Call `callback` in the event loop when the server gets a signal."""
    loop = asyncio.get_running_loop()

    def handle(previous: Callable[[int, FrameType | None], object], number: int, frame: FrameType | None) -> None:
        loop.call_soon_threadsafe(callback)
        previous(number, frame)

    with ExitStack() as handlers:
        for number in filter(has_handler, _SIGNALS):
            if callable(previous := signal.getsignal(number)):
                signal.signal(number, partial(handle, previous))
                handlers.callback(signal.signal, number, previous)
        yield
