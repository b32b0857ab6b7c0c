"""A repository proxy that records telemetry for each call. Nested repository calls are not recorded."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial, update_wrapper
from typing import Any

from mesh_storage._postgres.observers import OperationObserver, UnitOfWorkObserver

STREAMS = frozenset({"stream", "stream_dead", "stream_results", "subscribe", "with_state"})
"""The repository methods that return iterators."""


class AsyncInstrumentedRepository:
    """Wraps a repository for one unit of work and records telemetry for its calls."""

    def __init__(self, repository: Any, name: str, unit: UnitOfWorkObserver) -> None:
        self._repository = repository
        self._name = name
        self._unit = unit

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._repository.__class__  # This makes `isinstance` checks see the wrapped repository's class.

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._repository, name)
        if name.startswith("_") or not callable(method):
            return method
        # The `group` method runs no query. It returns another repository, which must be instrumented too.
        if name == "group":
            return self._group
        operation = self._unit.operation(self._name, name)
        instrumented = partial(_stream if name in STREAMS else _call, self._unit, operation, method)
        setattr(self, name, update_wrapper(instrumented, method))
        return instrumented

    def _group(self, name: str) -> AsyncInstrumentedRepository:
        return AsyncInstrumentedRepository(self._repository.group(name), self._name, self._unit)


async def _call(
    unit: UnitOfWorkObserver,
    operation: OperationObserver,
    method: Callable[..., Awaitable[Any]],
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    started = time.perf_counter()
    span = unit.start(operation, args, kwargs)
    try:
        result = await method(*args, **kwargs)
    except BaseException as error:
        operation.end(started, span, error)
        raise
    operation.end(started, span, None)
    return result


def _stream(
    unit: UnitOfWorkObserver,
    operation: OperationObserver,
    method: Callable[..., AsyncGenerator[Any]],
    /,
    *args: Any,
    **kwargs: Any,
) -> AsyncGenerator[Any]:
    """Instrument a generator method, from the first row requested until the generator is exhausted or closed."""

    async def measured(rows: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
        started = time.perf_counter()
        span = unit.start(operation, args, kwargs, current=False)
        try:
            async with aclosing(rows):
                async for row in rows:
                    yield row
        except BaseException as error:
            operation.end(started, span, None if isinstance(error, GeneratorExit) else error)
            raise
        operation.end(started, span, None)

    # Calling the method here rejects invalid arguments before iteration starts.
    return measured(method(*args, **kwargs))
