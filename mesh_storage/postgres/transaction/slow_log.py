"""Logging of slow units of work."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Mapping

logger = logging.getLogger("mesh_storage")


def log_slow(seconds: float, uow: object, calls: Mapping[str, int] | None, handler: object = None) -> None:
    """Log a slow unit of work.

    The log record includes the source location that opened the unit of work, or the location of the consumer's handler.
    The record also lists the repositories that were used. A unit of work creates each repository on first use, so no
    extra tracking is needed for this list. Call counts are available only when telemetry is enabled.
    """
    location = _definition(handler) or _caller_location()
    used = [name.removeprefix("_") for name in vars(uow) if name not in ("_transaction", "_telemetry", "_models")]
    used += [model.__name__ for model in vars(uow).get("_models", ())]
    summary = used if calls is None else [*_counted(calls), *(name for name in used if name == "session")]
    logger.warning(
        "slow unit of work: %.3f s, opened at %s, used %s",
        seconds,
        location,
        ", ".join(summary) or "nothing",
        extra={
            "event": "slow_unit_of_work",
            "duration_s": round(seconds, 3),
            "opened_at": location,
            "repositories": used,
            "calls": calls,
        },
    )


def _counted(calls: Mapping[str, int]) -> list[str]:
    return [name if number == 1 else f"{name} ({number} times)" for name, number in calls.items()]


def _definition(handler: object) -> str | None:
    code = getattr(handler, "__code__", None)
    return None if code is None else f"{code.co_filename}:{code.co_firstlineno}"


def _caller_location() -> str:
    """Return the file and line of the innermost caller outside this library, which is where the `with` statement is."""
    frame = inspect.currentframe()
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in (
        "mesh_storage",
        "contextlib",
    ):
        frame = frame.f_back
    return "an unknown location" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"
