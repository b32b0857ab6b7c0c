"""Run a coroutine with its own context variables, as `Context.run` does for a function."""

from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from typing import Any


def await_in_context[*Ts, T](
    context: Context, work: Callable[[*Ts], Coroutine[Any, Any, T]], *args: *Ts
) -> Awaitable[T]:
    """Await `work` with a copy of other context variables, such as those that select a tenant.

    It stays in the caller's task, which may own a unit of work. asyncio can only give a new task another context.
    """
    return _Steps(context.copy(), work(*args))


class _Steps:
    """Takes each step of a coroutine in a context."""

    __slots__ = ("_context", "cr_await")

    cr_frame = None

    def __init__(self, context: Context, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._context = context
        self.cr_await = coroutine
        """Under this name, `asyncio.print_call_graph` finds the coroutine."""

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return self._context.run(self.cr_await.send, None)

    def send(self, value: object) -> Any:
        return self._context.run(self.cr_await.send, value)

    def throw(self, *error: Any) -> Any:
        return self._context.run(self.cr_await.throw, *error)

    def close(self) -> None:
        self._context.run(self.cr_await.close)
