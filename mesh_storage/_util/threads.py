"""Run a function in a thread that its caller may abandon."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context


def in_thread[T](
    work: Callable[[], T], name: str = "mesh_storage connect", *, undo: Callable[[T], object] | None = None
) -> Future[T]:
    """Run a function in a new thread with the caller's context variables, and return a future for the result.

    The function keeps running even if the caller stops waiting. If a signal interrupts the start of the thread,
    the caller gets no future, so `undo` receives the result instead, for example to close a connection.
    """
    future = Future[T]()
    # Mark the future as running, so that a canceled waiter cannot cancel the future.
    future.set_running_or_notify_cancel()

    def call() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - re-raised by the future
            future.set_exception(error)

    try:
        threading.Thread(target=copy_context().run, args=[call], name=name, daemon=True).start()
    except BaseException:
        if undo is not None:
            future.add_done_callback(lambda done: done.exception() or undo(done.result()))
        raise
    return future
