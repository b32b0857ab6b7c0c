"""Run the `with` block of a sync unit of work around a request, whose steps FastAPI runs in several threads."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from contextvars import Context, Token, copy_context
from types import TracebackType
from typing import Any

import anyio
from anyio import to_thread

_UNSET = object()


class SyncBlock[T](AbstractAsyncContextManager[T]):
    """Enters and leaves a block without blocking the event loop, and shares its context variables with the request.

    FastAPI's own adapter discards the variables that the block sets. The library needs them to undo a handler's edits,
    to warn of direct writes, and to nest spans.
    """

    def __init__(self, block: AbstractContextManager[T], *, may_block_on_entry: bool) -> None:
        self._block = block
        self._may_block_on_entry = may_block_on_entry
        self._context = copy_context()
        """A tracer can reset its variable only in the context in which it has set it."""
        self._tokens: list[Token[Any]] = []
        self._is_open = False

    async def __aenter__(self) -> T:
        try:
            value = await finish_in_thread(self._enter) if self._may_block_on_entry else self._enter()
        except asyncio.CancelledError as error:
            if self._is_open:
                await self.__aexit__(type(error), error, error.__traceback__)
            raise
        self._tokens = _adopt_variables(self._context)
        return value

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._context.run(_adopt_variables, copy_context())  # The listeners of the commit may need the current user.
        try:
            await finish_in_thread(self._context.run, self._block.__exit__, kind, error, traceback)
        finally:
            for token in self._tokens:
                token.var.reset(token)

    def _enter(self) -> T:
        value = self._context.run(self._block.__enter__)
        self._is_open = True
        return value


def _adopt_variables(source: Context) -> list[Token[Any]]:
    """Give the current context the values of another."""
    return [variable.set(value) for variable, value in source.items() if variable.get(_UNSET) is not value]


async def finish_in_thread[T](function: Callable[..., T], *args: object) -> T:
    """Call a function in a thread, without waiting for a free one, and delay a cancellation until it has returned."""
    call = asyncio.ensure_future(to_thread.run_sync(function, *args, limiter=anyio.CapacityLimiter(1)))
    with anyio.CancelScope(shield=True):
        try:
            await asyncio.wait([call])
        except asyncio.CancelledError:  # The shield does not hold against `Task.cancel`.
            await asyncio.wait([call])
            raise
    return call.result()
