"""Find the application code that called the library and its open unit of work, and report each mistake in it once."""

import inspect
from collections import Counter
from contextvars import ContextVar
from types import CodeType
from typing import Any

_OWN_PACKAGES = ("mesh_storage", "contextlib")
_reported = Counter[tuple[str, str]]()

OPEN_UNIT: ContextVar[Any] = ContextVar("mesh_storage unit of work", default=None)
"""The context manager of the innermost writable unit of work, of either API. Tasks and threads may inherit it."""
EDITING: ContextVar[Any] = ContextVar("mesh_storage transaction", default=None)
"""The `CallerObjects` that record the edits of outside objects in this context, so that a rollback can undo them."""
REQUEST: ContextVar[Any] = ContextVar("mesh_storage request", default=None)
"""In a web request that has a unit of work, a mapping from each pool to the request's `Admission`."""


def find_call_site() -> str:
    """Return the file and line of the innermost caller outside this library."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _OWN_PACKAGES:
        frame = frame.f_back
    if frame is not None and str(frame.f_globals.get("__name__")).startswith("asyncio."):
        return "the start of a task"
    return "an unknown location" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def find_definition(function: object) -> str | None:
    """Return the file and line at which a function is defined, or None if that is unknown."""
    code = getattr(function, "__code__", None)
    return f"{code.co_filename}:{code.co_firstlineno}" if isinstance(code, CodeType) else None


def is_first_report(mistake: str, site: str) -> bool:
    """Record a mistake, and return whether it is new for this call site."""
    return _count_occasion(mistake, site) == 1


def _count_occasion(mistake: str, site: str) -> int:
    """Record a mistake, and return how often it has been made at this call site."""
    _reported[mistake, site] += 1
    return _reported[mistake, site]
