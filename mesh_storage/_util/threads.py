"""Run a function in a thread that its caller may abandon."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context


def in_thread[T](work: Callable[[], T], name: str = "mesh_storage connect") -> Future[T]:
    """Run a function in a new thread with the caller's context variables, and return a future for the result.

    The function keeps running even if the caller stops waiting.
    """
    future = Future[T]()
    # Mark the future as running, so that a canceled waiter cannot cancel the future.
    future.set_running_or_notify_cancel()

    def call() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - re-raised by the future
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=[call], name=name, daemon=True).start()
    return future
