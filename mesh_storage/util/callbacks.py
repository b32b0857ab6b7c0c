"""The functions that callers hand to `run` and `consume`: one that would do nothing when it is called is refused."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from concurrent import futures
from functools import partial
from itertools import starmap

from mesh_storage.errors import InvalidInputError

_LAZY = (Generator, AsyncGenerator, map, filter, starmap)
"""What a call returns whose work begins only when somebody iterates over it."""


def check_function(field: str, function: object, expected: str) -> None:
    """Refuse what is no function, or one whose call would do nothing."""
    if not callable(function):
        raise InvalidInputError(
            f"{field} must be {expected}, not {type(function).__name__}: pass the function itself, not its result",
            field=field,
        )
    if is_function(inspect.isgeneratorfunction, function) or is_function(inspect.isasyncgenfunction, function):
        raise InvalidInputError(
            f"{field} must not be a generator function: a call of one does nothing; leave out the yield", field=field
        )


def check_arguments(handle: Callable[..., object]) -> None:
    """Refuse a handler that takes other arguments: a call that cannot begin is no attempt at anything."""
    try:
        signature = inspect.signature(handle, follow_wrapped=False)
    except (TypeError, ValueError):  # some functions written in C do not tell
        return
    try:
        signature.bind("uow", "delivery")
    except TypeError as error:
        raise InvalidInputError(f"handle is called with (uow, delivery): {error}", field="handle") from None


def check_done(field: str, result: object) -> None:
    """Refuse the result of a function that has done nothing yet: once the unit of work is over, nothing can be."""
    kind = type(result).__name__
    if isinstance(result, (asyncio.Future, futures.Future)):
        result.cancel()  # or it might be done, although the unit of work is rolled back
        problem = f"{kind}, which may not be done yet, or have failed: wait for its result there"
    elif isinstance(result, Coroutine):
        result.close()  # or Python would warn that nobody has awaited it
        problem = (
            "coroutine that nobody awaits: await it there, or pass a plain function to MeshStorage and a coroutine "
            "function to AsyncMeshStorage"
        )
    elif isinstance(result, _LAZY):
        problem = f"{kind}, which has done nothing yet: iterate over it there, and return a list if you need one"
    else:
        return
    raise InvalidInputError(f"{field} returned a {problem}", field=field)


def is_function(kind: Callable[[object], bool], function: object) -> bool:
    """Return whether a function is of a kind, also behind partials, or as what an object does when it is called."""
    while not kind(function):
        if isinstance(function, partial):
            function = function.func
        elif inspect.isroutine(function) or inspect.isclass(function):
            return False
        else:
            function = getattr(type(function), "__call__", None)  # noqa: B004 - what is called, not whether it can be
    return True
