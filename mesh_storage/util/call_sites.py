"""Find the application code that called the library, and report each mistake in it once."""

from __future__ import annotations

import inspect

_OWN_PACKAGES = ("mesh_storage", "contextlib")
_reported: set[tuple[str, str]] = set()


def find_call_site() -> str:
    """Return the file and line of the innermost caller outside this library."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _OWN_PACKAGES:
        frame = frame.f_back
    if frame is not None and str(frame.f_globals.get("__name__")).startswith("asyncio."):
        return "the start of a task"
    return "an unknown location" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def is_first_report(mistake: str, site: str) -> bool:
    """Record a mistake, and return whether it is new for this call site."""
    is_first = (mistake, site) not in _reported
    _reported.add((mistake, site))
    return is_first
