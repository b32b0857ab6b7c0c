"""Keep the background tasks of a lifespan running, or end the process if one of them cannot continue."""

import asyncio
import inspect
import logging
import os
import signal
import threading
import time
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial

from mesh_storage._features.kv.restarts import FATAL, Restarts, find_transient
from mesh_storage._features.queue.handlers import DEFAULT_STOP
from mesh_storage._util.arguments import check_done
from mesh_storage._util.callers import find_definition
from mesh_storage._util.clock import now
from mesh_storage._util.contexts import await_in_context
from mesh_storage._util.signals import has_handler
from mesh_storage._util.threads import in_thread
from mesh_storage.errors import ClosedError, InvalidInputError, MeshStorageError
from mesh_storage.fastapi._storages import Storage, call_storage
from mesh_storage.sync.storage import MeshStorage

logger = logging.getLogger("mesh_storage")

type Task = Callable[[], object] | Callable[[threading.Event], object] | Awaitable[object]

_BEFORE_CLOSE_S = 10.0
_AFTER_CLOSE_S = 3.0
_REQUEST_GRACE_S = 5.0
"""How long the requests may continue after a task has failed. The server itself would wait for them without a limit."""
_EXIT_S = 24.0
"""When the process is ended after a task has failed, if a request or a thread has kept it from exiting."""
_FLUSH_S = 0.5

_LOOPS = (MeshStorage.consume, MeshStorage.every, MeshStorage.lead, MeshStorage.watch)
_MISTAKES = {"task", "commit", *(name for method in _LOOPS for name in inspect.signature(method).parameters)}
"""The fields of an `InvalidInputError` that is about the task's own code or arguments, and so would only recur."""


class Supervisor:
    """Runs the tasks of one storage, and stops the server if one fails."""

    def __init__(self, storage: Storage, tasks: tuple[Task, ...]) -> None:
        self.failure: BaseException | None = None
        self._storage = storage
        self._stop = threading.Event()
        self._shutdown: asyncio.Task[None] | None = None
        self._has_ended = False
        self._in_thread = set[object]()
        self._heeding_stop = set[object]()
        """The tasks that have received `_stop`. Any other thread ends only when the storage is closed."""
        self._tasks = [asyncio.create_task(self._run(task)) for task in tasks]

    async def end(self) -> None:
        """End the tasks and close the storage, because the server has finished its requests."""
        try:
            await self._shut_down()
        finally:
            self._has_ended = True

    def _shut_down(self) -> asyncio.Task[None]:
        """Start to end the tasks and to close the storage, unless that has begun already."""
        self._stop.set()
        self._shutdown = self._shutdown or asyncio.create_task(self._end_tasks_and_close())
        return self._shutdown

    async def _end_tasks_and_close(self) -> None:
        in_loop = [task for task in self._tasks if task not in self._in_thread]
        for task in in_loop:
            task.cancel()  # `consume` and `every` finish their current work first.
        if ending := [task for task in self._tasks if task in in_loop or task in self._heeding_stop]:
            await asyncio.wait(ending, timeout=_BEFORE_CLOSE_S)
        for task in in_loop:
            task.cancel()
        await call_storage(self._storage, self._storage.close)
        if self._tasks and (await asyncio.wait(self._tasks, timeout=_AFTER_CLOSE_S))[1]:
            logger.warning("a background task has not ended, and is abandoned", extra={"event": "lifespan"})

    async def _run(self, task: Task) -> None:
        try:
            if callable(task):
                await self._repeat(task)
            else:
                check_done("task", await task)
        except (Exception, SystemExit) as error:
            if not (self._stop.is_set() and isinstance(error, ClosedError)):
                logger.critical("a background task failed", exc_info=error, extra={"event": "lifespan"})
                self._stop_server(error)

    async def _repeat(self, function: Callable[..., object]) -> None:
        """Call a function until it returns, or raises an error that another call would repeat."""
        restarts = Restarts(f"task {_name_task(function)}")
        while True:
            started = now()
            try:
                result = await await_in_context(copy_context(), self._call, function)  # It may select a tenant.
            except (MeshStorageError, ExceptionGroup) as error:
                transient = find_transient(error, _is_fatal)
            else:
                check_done("task", result)
                return
            restarts.note_duration(now() - started)
            restarts.log(transient)
            if self._stop.is_set():
                return
            await asyncio.sleep(restarts.next_pause())

    async def _call(self, function: Callable[..., object]) -> object:
        result = await self._start(function)
        return await result if inspect.isawaitable(result) else result

    async def _start(self, function: Callable[..., object]) -> object:
        current = asyncio.current_task()

        def hand_over_stop() -> threading.Event:
            self._heeding_stop.add(current)
            return self._stop

        parameter = inspect.signature(function).parameters.get("stop")
        if parameter is not None and parameter.default is parameter.empty:
            function = partial(function, stop=hand_over_stop())
        if not isinstance(self._storage, MeshStorage) or inspect.iscoroutinefunction(function):
            return function()
        DEFAULT_STOP.set(hand_over_stop)  # A thread cannot be cancelled.
        self._in_thread.add(current)
        try:
            return await asyncio.wrap_future(in_thread(function, "mesh_storage task"))
        finally:
            self._in_thread.discard(current)

    def _stop_server(self, error: BaseException) -> None:
        if self.failure is not None:
            return
        self.failure = error
        if not has_handler(signal.SIGTERM) or self._stop.is_set():
            self._shut_down()
            return
        # The signal comes from this process, so no service manager follows it with SIGKILL.
        in_thread(self._exit_later, "mesh_storage exit")
        asyncio.get_running_loop().call_later(_REQUEST_GRACE_S, self._shut_down)
        signal.raise_signal(signal.SIGTERM)  # ASGI has no message that stops a server.

    def _exit_later(self) -> None:
        time.sleep(_EXIT_S)
        # A program may continue after its server has stopped. If the main thread has ended too, then the interpreter is
        # waiting for the thread of a request.
        if self._has_ended and threading.main_thread().is_alive():
            return
        in_thread(_log_exit)  # A handler may be stuck, or need a moment to write the record.
        time.sleep(_FLUSH_S)
        os._exit(1)


def _log_exit() -> None:
    logger.critical("the process exits, although a request or a thread has not ended", extra={"event": "lifespan"})


def _is_fatal(error: MeshStorageError) -> bool:
    return isinstance(error, FATAL) or (isinstance(error, InvalidInputError) and error.field in _MISTAKES)


def _name_task(function: Callable[..., object]) -> str:
    """Return the name of a function, or the location of a lambda."""
    name = getattr(getattr(function, "func", function), "__name__", type(function).__name__)
    return f"at {find_definition(function)}" if name == "<lambda>" else repr(name)
