"""A repository proxy that records telemetry for each call. Nested repository calls are not recorded."""

import inspect
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial, update_wrapper
from typing import Any

from mesh_storage._call_modes import CallForm, declares_iterator, get_call_form
from mesh_storage._mapping.repository_classes import is_library_repository
from mesh_storage._postgres.observers import OperationObserver, UnitOfWorkObserver
from mesh_storage.aio._concurrency.callbacks import is_awaited


def returns_iterator(kind: type, name: str, method: Callable[..., object]) -> bool:
    """Return whether a method is or overrides a stream of the library, or is a generator function of this API."""
    # An application's `subscribe` may be a write, which would never run if it waited for the caller to iterate.
    library_methods = [getattr(base, name, None) for base in kind.__mro__ if is_library_repository(base)]
    if any(declares_iterator(inherited) for inherited in library_methods):
        return True
    return inspect.isasyncgenfunction(method) or (inspect.isgeneratorfunction(method) and is_awaited(method))


class AsyncInstrumentedRepository:
    """Wraps a repository for one unit of work and records telemetry for its calls."""

    _repository: Any
    _name: str
    _unit: UnitOfWorkObserver

    def __init__(self, repository: Any, name: str, unit: UnitOfWorkObserver) -> None:
        vars(self).update(_repository=repository, _name=name, _unit=unit)

    def __setattr__(self, name: str, value: object) -> None:
        """Pass an assignment on, because the methods of an application's own repository may read that attribute."""
        vars(self).pop(name, None)
        setattr(self._repository, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._repository.__class__  # This makes `isinstance` checks see the wrapped repository's class.

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._repository, name)
        if name.startswith("_") or not inspect.ismethod(method):
            return method
        if get_call_form(method) is CallForm.RAFT_GROUP:  # The group's repository must be instrumented too.
            return self._group
        is_stream = returns_iterator(self._repository.__class__, name, method)
        if not is_stream and not is_awaited(method):
            return method
        operation = self._unit.operation(self._name, name)
        instrumented = partial(_stream if is_stream else _call, self._unit, operation, method)
        vars(self)[name] = update_wrapper(instrumented, method)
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
