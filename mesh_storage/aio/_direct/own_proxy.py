"""Make direct calls of an application's own repository class.

The application's code runs as the function of `storage.run`, so that it behaves as it does in a unit of work. For
example, the commit stores an edit of an object that the method has read. The inherited methods remain direct calls.
"""

import inspect
from collections.abc import AsyncGenerator, Callable
from functools import cache, cached_property, partial, wraps
from operator import methodcaller
from typing import Any, NamedTuple, cast

from mesh_storage._call_modes import call_mode
from mesh_storage._mapping.model_info import model_of
from mesh_storage._mapping.repository_classes import describe_repository
from mesh_storage._util.arguments import check_done
from mesh_storage.aio._concurrency.callbacks import is_awaited
from mesh_storage.aio._direct.call import Target
from mesh_storage.aio._direct.executor import AsyncCallExecutor
from mesh_storage.aio._direct.proxy import AsyncRepositoryProxy, make_repeatable, proxy_class
from mesh_storage.aio._postgres.checkout import NO_CONNECTION
from mesh_storage.aio.repositories import AsyncModelRepository
from mesh_storage.aio.repositories._instrumented import returns_iterator
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import InvalidInputError

_NEED_NO_TRANSACTION = (staticmethod, classmethod, property, cached_property, type)


class _OwnCall(NamedTuple):
    repository: Any
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def build_own_proxy(given: Any, storage: object, executor: AsyncCallExecutor) -> AsyncRepositoryProxy:
    """Return the result of `storage.repository` for an own repository class."""
    own = describe_repository(given, AsyncModelRepository)
    model = model_of(own.model)
    # A direct `stream` calls `page`, which the subclass may have overridden, so the target is the library's class.
    base: Any = own.base
    target = Target(model.table.name, model, methodcaller("repository", base[own.model]), base)
    return _build_class(given)(storage, executor, target)


@cache
def _build_class(given: Any) -> type[AsyncRepositoryProxy]:
    own = describe_repository(given, AsyncModelRepository)
    names = {*own.own_names}
    if any(hasattr(own.base, name) for name in names):
        # For example, `get` calls `find`, and a batch of `get` calls would bypass an override of that method.
        names.update(name for name, member in inspect.getmembers(own.base) if hasattr(member, "delegates"))
    if inspect.getattr_static(own.kind, "__init__") is not inspect.getattr_static(own.base, "__init__"):
        # A constructor may affect every method, for example with a listener on the session.
        names.update(name for name, _ in inspect.getmembers(own.base, inspect.isfunction) if name[0] != "_")
    members = {name: _forward(given, name) for name in names}
    return type(own.kind.__name__, (proxy_class(own.base),), {**members, "__doc__": own.kind.__doc__, "__slots__": ()})


def _forward(given: Any, name: str) -> Any:
    """Return the proxy's version of one member."""
    kind = describe_repository(given, AsyncModelRepository).kind
    member = getattr(kind, name)

    def read(proxy: Any) -> Any:
        return _read_attribute(proxy._executor, given, name)  # noqa: SLF001 - a proxy's method

    async def call(proxy: Any, /, *args: Any, **kwargs: Any) -> Any:
        return await _run_method(proxy._storage, proxy._executor, _OwnCall(given, name, args, kwargs))  # noqa: SLF001 - as above

    async def iterate(proxy: Any, /, *args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        async for item in await call(proxy, *args, **kwargs):
            yield item

    def refuse(*_args: Any, **_kwargs: Any) -> None:
        raise InvalidInputError(
            f"a direct call cannot run the plain function {kind.__name__}.{name} under asyncio; declare it with async "
            "def, or call it in a unit of work"
        )

    if isinstance(inspect.getattr_static(kind, name), _NEED_NO_TRANSACTION) or not callable(member):
        return property(read)
    if returns_iterator(kind, name, member) or inspect.isasyncgenfunction(inspect.unwrap(member)):
        return wraps(member)(iterate)
    return wraps(member)(call if is_awaited(member) else refuse)


def _read_attribute(executor: AsyncCallExecutor, given: Any, name: str) -> Any:
    """Return a constant, a static method or a property. Under asyncio, a property could not wait for a transaction."""
    repository = executor.unconnected().repository(given)
    try:
        return getattr(repository, name)
    except AttributeError as error:
        if error.obj is not NO_CONNECTION:
            raise
        raise InvalidInputError(
            f"the property {type(repository).__name__}.{name} uses the database, which only a method can do in a "
            "direct call; make it a method, or read it in a unit of work"
        ) from None


async def _run_method(storage: Any, executor: AsyncCallExecutor, call: _OwnCall) -> Any:
    """Run a method in one transaction, with the options of a view."""
    own = describe_repository(call.repository, AsyncModelRepository)
    label = f"{own.kind.__name__}.{call.method}"
    if hasattr(own.base, call.method):
        call_mode(getattr(own.base, call.method), call.args, call.kwargs)  # This rejects `for_update`.
    positional = [await _record_argument(value) for value in call.args]
    named = {keyword: await _record_argument(value) for keyword, value in call.kwargs.items()}

    async def work(uow: AsyncUnitOfWork) -> tuple[Any, bool]:
        args = [replay() for replay in positional]
        kwargs = {keyword: replay() for keyword, replay in named.items()}
        started: Any = getattr(uow.repository(call.repository), call.method)(*args, **kwargs)
        if inspect.isasyncgen(started) or inspect.isgenerator(started):
            # The transaction ends with the call, so it cannot wait for the caller's loop.
            return [item async for item in cast("Any", started)], True
        result = await started
        check_done(label, result)
        return result, False

    work.__qualname__ = label  # Telemetry names the span after the function.
    options = executor.options._asdict()
    if executor.options.replica:  # Only the method knows whether it writes, which then raises an error.
        options |= {"read_only": True, "lease": None}
    result, is_stream = await storage.run(work, **options)
    return _yield_items(result) if is_stream else result


async def _record_argument(value: Any) -> Callable[[], Any]:
    """Return a function that gives each attempt the argument. A retry would otherwise find an iterator exhausted."""
    if hasattr(value.__class__, "__anext__"):
        return partial(_yield_items, [item async for item in value])
    repeatable = make_repeatable(value)
    return lambda: repeatable


async def _yield_items(items: list[Any]) -> AsyncGenerator[Any]:
    for item in items:
        yield item
