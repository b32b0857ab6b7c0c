"""The durations that callers give: in seconds, or as a `timedelta`."""

from __future__ import annotations

from datetime import timedelta
from typing import TypeAlias

from mesh_storage.errors import InvalidInputError

Duration: TypeAlias = float | timedelta
"""Seconds, or a `timedelta`."""

DAY_S = 86_400
YEAR_S = 365 * DAY_S
CENTURY_S = 100 * YEAR_S


def check_seconds(field: str, value: object, longest: float, *, shortest: float | None = None) -> float:
    """Return a duration in seconds, from `shortest` to `longest`; without `shortest`, it must be more than 0.

    Raises:
        InvalidInputError: It is no duration, or out of these bounds; names the field.
    """
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if (
        isinstance(seconds, (int, float))
        and not isinstance(seconds, bool)
        and (seconds > 0 if shortest is None else seconds >= shortest)
        and seconds <= longest
    ):
        return seconds
    least = "more than 0" if shortest is None else f"from {_spoken(shortest)}"
    raise InvalidInputError(f"{field} must be seconds or a timedelta, {least} to {_spoken(longest)}", field=field)


def check_duration(field: str, value: object, longest: float, *, shortest: float | None = None) -> timedelta:
    """Return a duration as a `timedelta`; the arguments and errors are those of `check_seconds`."""
    seconds = check_seconds(field, value, longest, shortest=shortest)
    if isinstance(value, timedelta):
        return value
    return timedelta(seconds=seconds) or timedelta.resolution * bool(seconds)  # a nanosecond is not nothing


def _spoken(seconds: float) -> str:
    return f"{seconds / DAY_S:g} days" if abs(seconds) > DAY_S else f"{seconds:g} s"
