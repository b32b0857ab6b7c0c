"""Validate and call the coroutine functions passed to `run` and `consume`."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent import futures

from mesh_storage._util.arguments import check_arguments, check_function, is_function
from mesh_storage.errors import InvalidInputError


def check_work(field: str, function: object) -> None:
    """Validate a callback, which may be a coroutine function or a plain function that returns an awaitable."""
    check_function(field, function, "a coroutine function (async def)")


def is_awaited(function: Callable[..., object]) -> bool:
    """Return whether this is a coroutine function, which may be decorated."""
    return any(
        is_function(inspect.iscoroutinefunction, candidate) for candidate in (function, inspect.unwrap(function))
    )


def check_handler(handle: Callable[..., object]) -> None:
    """Check that the handler is a coroutine function (possibly decorated) before any delivery is claimed."""
    check_work("handle", handle)
    if not is_awaited(handle):
        raise InvalidInputError("handle must be a coroutine function (async def)", field="handle")
    check_arguments("handle", handle, "uow", "delivery")


async def call_work[**P, T](work: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
    working = work(*args, **kwargs)
    if not inspect.isawaitable(working):
        raise InvalidInputError("work must be a coroutine function (async def)", field="work")
    return await working


async def call_for_result(function: Callable[[], object]) -> object:
    """Call a function, and await its result if that is awaitable."""
    result = function()
    return await result if inspect.isawaitable(result) else result


async def call_handler[**P, T](handle: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a delivery handler. If the handler awaits a cancelled future, report that as an ordinary handler error."""
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    before = task.cancelling()
    working = handle(*args, **kwargs)
    if not inspect.isawaitable(working):  # A decorator returned a value that is not awaitable.
        raise InvalidInputError("handle must be a coroutine function, but it returned a value that is not awaitable")
    try:
        return await working
    except asyncio.CancelledError as error:
        if task.cancelling() > before:
            raise
        raise futures.CancelledError("the handler awaited a task or future that was cancelled") from error
