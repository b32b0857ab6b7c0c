"""The log record of a slow unit of work."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Mapping

logger = logging.getLogger("mesh_storage")


def log_slow(seconds: float, uow: object, calls: Mapping[str, int] | None, handler: object = None) -> None:
    """Log a unit of work that took so long, and where it was opened, or the handler for which a worker did so.

    Repositories are created on first use, so those that exist are those that were used: nothing needs to be recorded
    for units of work that are not slow. Calls are known only to telemetry.
    """
    place = _definition(handler) or _place()
    used = [name.removeprefix("_") for name in vars(uow) if name not in ("_transaction", "_telemetry")]
    said = used if calls is None else [*_counted(calls), *(name for name in used if name == "session")]
    logger.warning(
        "slow unit of work: %.3f s, opened at %s, used %s",
        seconds,
        place,
        ", ".join(said) or "nothing",
        extra={
            "event": "slow_unit_of_work",
            "duration_s": round(seconds, 3),
            "opened_at": place,
            "repositories": used,
            "calls": calls,
        },
    )


def _counted(calls: Mapping[str, int]) -> list[str]:
    return [name if number == 1 else f"{name} ({number} times)" for name, number in calls.items()]


def _definition(handler: object) -> str | None:
    code = getattr(handler, "__code__", None)
    return None if code is None else f"{code.co_filename}:{code.co_firstlineno}"


def _place() -> str:
    """Return the file and line of the innermost caller that is not ours, which is where its `with` stands."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in (
        "mesh_storage",
        "contextlib",
    ):
        frame = frame.f_back
    return "an unknown place" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"
