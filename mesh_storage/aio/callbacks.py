"""Checks and calls the coroutine functions that callers hand to `run` and `consume`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent import futures
from typing import ParamSpec, TypeVar

from mesh_storage.errors import InvalidInputError
from mesh_storage.util.callbacks import check_arguments, check_function, is_function

P = ParamSpec("P")
T = TypeVar("T")


def check_work(field: str, function: object) -> None:
    """Check a function that returns something to await: a coroutine function, or a plain one that calls it."""
    check_function(field, function, "a coroutine function (async def)")


def check_handler(handle: Callable[..., object]) -> None:
    """Check a coroutine function, which may be decorated, before anything is claimed for it."""
    check_work("handle", handle)
    if not any(is_function(inspect.iscoroutinefunction, each) for each in (handle, inspect.unwrap(handle))):
        raise InvalidInputError("handle must be a coroutine function (async def)", field="handle")
    check_arguments(handle)


async def call_work(work: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
    working = work(*args, **kwargs)
    if not inspect.isawaitable(working):
        raise InvalidInputError("work must be a coroutine function (async def)", field="work")
    return await working


async def call_handler(handle: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call the handler of a delivery; a cancellation of what it awaits is an error like another."""
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    before = task.cancelling()
    working = handle(*args, **kwargs)
    if not inspect.isawaitable(working):  # a decorator returned something else
        raise InvalidInputError("a coroutine function was expected, but there was nothing to await")
    try:
        return await working
    except asyncio.CancelledError as error:
        if task.cancelling() > before:
            raise
        raise futures.CancelledError("what was awaited was cancelled") from error
