"""Run a coroutine with its own context variables, as `Context.run` does for a function."""

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any, cast


@types.coroutine
def await_in_context[*Ts, T](
    context: Context, work: Callable[[*Ts], Coroutine[Any, Any, T]], *args: *Ts
) -> Generator[Any, Any, T]:
    """Await `work` with a copy of other context variables, such as those that select a tenant.

    It stays in the caller's task, which may own a unit of work. asyncio can only give a new task another context.
    """
    run = context.copy().run
    coroutine = work(*args)
    resume: Callable[[Any], Any] = coroutine.send
    value = None
    while True:
        try:
            awaited = run(resume, value)
        except StopIteration as stop:
            return cast("T", stop.value)
        finally:
            value = None  # An exception would form a reference cycle with this frame.
        try:
            resume, value = coroutine.send, (yield awaited)
        except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
            resume, value = coroutine.throw, error
