"""Open and close a storage together with its server, and run the background tasks in between."""

import inspect
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from fastapi import FastAPI

from mesh_storage._util.signals import announce_shutdown
from mesh_storage.errors import InvalidInputError
from mesh_storage.fastapi._storages import LIFESPAN_STORAGES, Storage, call_storage, get_pool
from mesh_storage.fastapi._supervisor import Supervisor, Task


def lifespan(storage: Storage, *tasks: Task) -> Callable[[object], AbstractAsyncContextManager[None]]:
    """Return the `lifespan` of an application, which opens the storage, runs the tasks, and closes the storage.

    SIGTERM and SIGINT end the long polls. At shutdown, the tasks get 10 s to finish before the storage is closed. If
    the application starts again, a lazy storage is opened again.

    After a storage error that `lead` would outlast, a task is called again after a pause. Any other error is logged,
    stops the server with SIGTERM, and is raised by the shutdown. The process then exits within 25 s. Without a handler
    for that signal, as under a test client, the storage is closed at once instead.

    Args:
        storage: A sync or async storage, which may be lazy.
        tasks: Functions without arguments, such as `lambda: storage.consume("jobs", handle)`. With a sync storage, a
            plain function gets a thread. If its parameter is named `stop`, a function receives a `threading.Event`
            that is set at shutdown. A coroutine is accepted too, but can run only once.

    Raises:
        InvalidInputError: `storage` is not a storage, or a task is neither callable nor awaitable.
    """
    get_pool(storage)
    if not all(callable(task) or inspect.isawaitable(task) for task in tasks):
        raise InvalidInputError("a task must be a function, such as lambda: storage.consume(...)", field="tasks")
    LIFESPAN_STORAGES.add(storage)

    @asynccontextmanager
    async def run(app: object) -> AsyncGenerator[None]:
        _check_unused(tasks)
        if get_pool(storage).closed:
            storage._reopen()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
        await call_storage(storage, get_pool(storage).make_ready, None)
        await call_storage(storage, storage._check_isolation)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
        if isinstance(app, FastAPI):
            app.state.mesh_storage = storage
        with announce_shutdown(storage.end_long_polls):
            supervisor = Supervisor(storage, tasks)
            try:
                yield
            finally:
                await supervisor.end()
        if supervisor.failure is not None:
            raise supervisor.failure

    return run


def _check_unused(tasks: tuple[Task, ...]) -> None:
    for task in tasks:
        if inspect.iscoroutine(task) and inspect.getcoroutinestate(task) != inspect.CORO_CREATED:
            raise InvalidInputError(
                f"the coroutine {task.__qualname__} has already run, so the application cannot start again; pass a "
                "function instead, such as lambda: storage.consume(...)",
                field="tasks",
            )
