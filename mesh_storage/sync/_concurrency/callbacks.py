"""Validate and call the functions passed to `run` and `consume`."""

import inspect
import operator
from collections.abc import Callable

from mesh_storage._util.arguments import check_arguments, check_function, is_function
from mesh_storage.errors import InvalidInputError

call_work = call_for_result = call_handler = operator.call


def check_work(field: str, function: object) -> None:
    check_function(field, function, "a function")
    if is_function(inspect.iscoroutinefunction, function):
        raise InvalidInputError(
            f"{field} must be a plain function; for a coroutine function, use AsyncMeshStorage", field=field
        )


def is_awaited(_function: Callable[..., object]) -> bool:
    """Return True, because any function of the sync API may wait for the database."""
    return True


def check_handler(handle: Callable[..., object]) -> None:
    check_work("handle", handle)
    check_arguments("handle", handle, "uow", "delivery")
