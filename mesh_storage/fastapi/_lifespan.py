"""Open and close a storage together with its server, and run the background tasks in between."""

import asyncio
import inspect
import logging
import signal
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

from fastapi import FastAPI

from mesh_storage._queue.handlers import DEFAULT_STOP
from mesh_storage._util.arguments import check_done
from mesh_storage._util.signals import announce_shutdown, has_handler
from mesh_storage._util.threads import in_thread
from mesh_storage.errors import ClosedError, InvalidInputError
from mesh_storage.fastapi._storages import Storage, get_pool
from mesh_storage.sync.storage import MeshStorage

logger = logging.getLogger("mesh_storage")

type Task = Callable[[], object] | Callable[[threading.Event], object] | Awaitable[object]

_BEFORE_CLOSE_S = 10.0
_AFTER_CLOSE_S = 3.0


def lifespan(storage: Storage, *tasks: Task) -> Callable[[object], AbstractAsyncContextManager[None]]:
    """Return the `lifespan` of an application, which opens the storage, runs the tasks, and closes the storage.

    SIGTERM and SIGINT end the long polls. At shutdown, the tasks get 10 s to finish before the storage is closed. If a
    task raises, its error is logged, the server is stopped with SIGTERM, and the shutdown raises the error. Without a
    handler for that signal, as under a test client, the storage is closed at once instead.

    Args:
        storage: A sync or async storage, which may be lazy.
        tasks: Functions without arguments, such as `lambda: storage.consume("jobs", handle)`, or coroutines. With a
            sync storage, a plain function gets a thread. If its parameter is named `stop`, a function receives a
            `threading.Event` that is set at shutdown.

    Raises:
        InvalidInputError: `storage` is not a storage, or a task is neither callable nor awaitable.
    """
    pool = get_pool(storage)
    if not all(callable(task) or inspect.isawaitable(task) for task in tasks):
        raise InvalidInputError("a task must be a function, such as lambda: storage.consume(...)", field="tasks")

    @asynccontextmanager
    async def run(app: object) -> AsyncGenerator[None]:
        if pool.closed:
            raise ClosedError("the storage is closed; create a new storage and application for each start")
        await _call(storage, pool.make_ready, None)
        if isinstance(app, FastAPI):
            app.state.mesh_storage = storage
        with announce_shutdown(storage.end_long_polls):
            supervisor = _Supervisor(storage, tasks)
            try:
                yield
            finally:
                await supervisor.shut_down()
        if supervisor.failure is not None:
            raise supervisor.failure

    return run


async def _call(storage: Storage, method: Callable[..., object], *args: object) -> None:
    """Call a method of either API without blocking the event loop."""
    if isinstance(storage, MeshStorage):
        await asyncio.to_thread(method, *args)
    elif inspect.isawaitable(result := method(*args)):
        await result


class _Supervisor:
    """Runs the tasks of one storage, and stops the server if one fails."""

    def __init__(self, storage: Storage, tasks: tuple[Task, ...]) -> None:
        self.failure: BaseException | None = None
        self._storage = storage
        self._stop = threading.Event()
        self._shutdown: asyncio.Task[None] | None = None
        self._in_thread = set[object]()
        self._heeding_stop = set[object]()
        """The tasks that have received `_stop`. Any other thread ends only when the storage is closed."""
        self._tasks = [asyncio.create_task(self._run(task)) for task in tasks]

    def shut_down(self) -> asyncio.Task[None]:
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
        await _call(self._storage, self._storage.close)
        if self._tasks and (await asyncio.wait(self._tasks, timeout=_AFTER_CLOSE_S))[1]:
            logger.warning("a background task has not ended, and is abandoned", extra={"event": "lifespan"})

    async def _run(self, task: Task) -> None:
        try:
            result = await self._start(task) if callable(task) else task
            if inspect.isawaitable(result):
                result = await result
            check_done("task", result)
        except (Exception, SystemExit) as error:
            if not (self._stop.is_set() and isinstance(error, ClosedError)):
                logger.critical("a background task failed", exc_info=error, extra={"event": "lifespan"})
                self._stop_server(error)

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
        if has_handler(signal.SIGTERM) and not self._stop.is_set():
            signal.raise_signal(signal.SIGTERM)  # ASGI has no message that stops a server.
        else:
            self.shut_down()
