"""Wrap the sync API in an async interface, so that threads and tasks can run the same workload code."""

import time
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

_OPENING = ("begin", "unit_of_work", "savepoint")


def finish[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never waits for an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        value: T = end.value
        return value
    raise AssertionError("it waits for an event loop")


class Call(Awaitable[Any]):
    """A sync call that runs when it is awaited."""

    def __init__(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        self._call = function, args, kwargs

    def __await__(self) -> Generator[Any, None, Any]:
        function, args, kwargs = self._call
        return function(*args, **kwargs)
        yield  # This unreachable statement makes the method a generator.


class Entering:
    """An async wrapper for a sync context manager."""

    def __init__(self, manager: AbstractContextManager[Any]) -> None:
        self._manager = manager

    async def __aenter__(self) -> Any:
        entered = self._manager.__enter__()
        return None if entered is None else InThread(entered)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return self._manager.__exit__(kind, error, traceback)


class InThread:
    """A wrapper that makes the methods of a sync storage, unit of work or repository awaitable."""

    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._wrapped, name)
        if name in _OPENING:
            return lambda **given: Entering(value(**given))
        if name in ("with_options", "repository"):
            return lambda *args, **given: InThread(value(*args, **given))
        return (lambda *args, **kwargs: Call(value, *args, **kwargs)) if callable(value) else InThread(value)

    def run[T](self, work: Callable[[Any], Coroutine[Any, Any, T]], **given: Any) -> Call:
        """Run an async work function through the sync storage's `run`."""
        return Call(self._wrapped.run, lambda uow: finish(work(InThread(uow))), **given)


def sleep_in_thread(seconds: float) -> Call:
    return Call(time.sleep, seconds)
