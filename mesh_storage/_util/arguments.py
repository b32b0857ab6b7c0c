"""Validate arguments that are not stored: durations in seconds or as a `timedelta`, flags, and callbacks."""

import asyncio
import inspect
from annotationlib import Format
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from concurrent import futures
from datetime import timedelta
from functools import partial
from itertools import starmap
from types import FunctionType

from mesh_storage.errors import InvalidInputError

type Duration = float | timedelta
"""A duration, given in seconds or as a `timedelta`."""

DAY_S = 86_400
YEAR_S = 365 * DAY_S
CENTURY_S = 100 * YEAR_S
MAX_POLL_S = 60.0
"""The longest `poll` interval of a consumer, a watch or the cache."""


def check_seconds(field: str, value: object, longest: float, *, shortest: float | None = None) -> float:
    """Return a duration in seconds, checking that it is between `shortest` and `longest`.

    If `shortest` is None, the duration must be greater than 0.

    Raises:
        InvalidInputError: The value is not a duration or is out of range. The error names the field.
    """
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if (
        isinstance(seconds, (int, float))
        and not isinstance(seconds, bool)
        and (seconds > 0 if shortest is None else seconds >= shortest)
        and seconds <= longest
    ):
        return seconds
    least = "greater than 0 and at most" if shortest is None else f"from {_format_seconds(shortest)} to"
    raise InvalidInputError(f"{field} must be seconds or a timedelta, {least} {_format_seconds(longest)}", field=field)


def check_duration(field: str, value: object, longest: float, *, shortest: float | None = None) -> timedelta:
    """Validate a duration like `check_seconds`, and return it as a `timedelta`."""
    seconds = check_seconds(field, value, longest, shortest=shortest)
    if isinstance(value, timedelta):
        return value
    # A nonzero duration below one microsecond must not be rounded to zero.
    return timedelta(seconds=seconds) or timedelta.resolution * bool(seconds)


def _format_seconds(seconds: float) -> str:
    return f"{seconds / DAY_S:g} days" if abs(seconds) > DAY_S else f"{seconds:g} s"


def flag_error(field: str, value: object) -> InvalidInputError:
    """Return the error to raise if `value` is not a bool."""
    return InvalidInputError(f"{field} must be True or False, not {type(value).__name__}", field=field)


# An application may import the types of its annotations under `TYPE_CHECKING`.
read_signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)

_SPECIAL_FLAGS = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_LAZY = (Generator, AsyncGenerator, map, filter, starmap)
"""Lazy result types, which do no work until they are iterated."""


def check_function(field: str, function: object, expected: str) -> None:
    """Reject a value that is not callable, or that is a generator function."""
    if not callable(function):
        raise InvalidInputError(
            f"{field} must be {expected}, not {type(function).__name__}: pass the function itself, not its result",
            field=field,
        )
    if is_function(inspect.isgeneratorfunction, function) or is_function(inspect.isasyncgenfunction, function):
        raise InvalidInputError(
            f"{field} must not be a generator function, because calling it does nothing; remove the yield", field=field
        )


def check_arguments(field: str, function: Callable[..., object], *names: str) -> None:
    """Reject a function that cannot be called with the named positional arguments."""
    try:
        signature = read_signature(function, follow_wrapped=False)
    except TypeError, ValueError:  # Some functions implemented in C have no signature.
        return
    try:
        signature.bind(*names)
    except TypeError as error:
        raise InvalidInputError(f"{field} is called with ({', '.join(names)}): {error}", field=field) from None


def check_done(field: str, result: object) -> None:
    """Reject a callback result that represents unfinished work, such as a future, coroutine or generator.

    The remaining work could not run after the unit of work has ended.
    """
    kind = type(result).__name__
    if isinstance(result, (asyncio.Future, futures.Future)):
        result.cancel()  # Cancel the future, so that it does not complete after the unit of work is rolled back.
        problem = f"{kind}, which may not be done yet or may have failed: wait for its result inside the function"
    elif isinstance(result, Coroutine):
        result.close()  # Close the coroutine, so that Python does not warn that it was never awaited.
        problem = (
            "coroutine that was never awaited: await it inside the function, or pass a plain function to MeshStorage "
            "and a coroutine function to AsyncMeshStorage"
        )
    elif isinstance(result, _LAZY):
        problem = (
            f"{kind}, which has done nothing yet: iterate over it inside the function, and return a list if you "
            "need one"
        )
    else:
        return
    raise InvalidInputError(f"{field} returned a {problem}", field=field)


def is_function(kind: Callable[[object], bool], function: object) -> bool:
    """Test for a coroutine or generator function with `kind`, looking through partials and `__call__` methods."""
    if isinstance(function, FunctionType) and not vars(function) and not function.__code__.co_flags & _SPECIAL_FLAGS:
        return False  # `run` asks three times for each call, and `inspect` takes 5 µs each time.
    while not kind(function):
        if isinstance(function, partial):
            function = function.func
        elif inspect.isroutine(function) or inspect.isclass(function):
            return False
        else:
            function = getattr(type(function), "__call__", None)  # noqa: B004 - the method itself is needed
    return True
