"""Validation of duration arguments, which are given in seconds or as a `timedelta`."""

from __future__ import annotations

from datetime import timedelta
from typing import TypeAlias

from mesh_storage.errors import InvalidInputError

Duration: TypeAlias = float | timedelta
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
