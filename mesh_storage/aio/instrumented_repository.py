"""A repository of a storage with telemetry: tells of each call, but not of what that calls in turn."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial, update_wrapper
from typing import Any

from mesh_storage.postgres.observer_protocols import OperationObserver, UnitOfWorkObserver

STREAMS = frozenset({"stream", "with_state"})
"""The methods that yield."""


class AsyncInstrumentedRepository:
    """Stands for a repository in one unit of work."""

    def __init__(self, repository: Any, name: str, unit: UnitOfWorkObserver) -> None:
        self._repository = repository
        self._name = name
        self._unit = unit

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._repository.__class__  # for `isinstance`

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._repository, name)
        if name.startswith("_") or not callable(method):
            return method
        if name == "group":  # it asks no server, and returns another repository
            return self._group
        operation = self._unit.operation(self._name, name)
        measured = partial(_stream if name in STREAMS else _call, self._unit, operation, method)
        setattr(self, name, update_wrapper(measured, method))
        return measured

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
    begun = time.perf_counter()
    span = unit.start(operation, args, kwargs)
    try:
        result = await method(*args, **kwargs)
    except BaseException as error:
        operation.end(begun, span, error)
        raise
    operation.end(begun, span, None)
    return result


def _stream(
    unit: UnitOfWorkObserver,
    operation: OperationObserver,
    method: Callable[..., AsyncGenerator[Any, None]],
    /,
    *args: Any,
    **kwargs: Any,
) -> AsyncGenerator[Any, None]:
    """Measure what a method yields, from the first row until the last one or its closing."""

    async def measured(rows: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
        begun = time.perf_counter()
        span = unit.start(operation, args, kwargs, current=False)
        try:
            async with aclosing(rows):
                async for row in rows:
                    yield row
        except BaseException as error:
            operation.end(begun, span, None if isinstance(error, GeneratorExit) else error)
            raise
        operation.end(begun, span, None)

    return measured(method(*args, **kwargs))  # wrong arguments are refused at once
