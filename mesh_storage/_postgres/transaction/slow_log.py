"""Logging of slow units of work."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping

from mesh_storage._util import clock
from mesh_storage._util.call_sites import find_call_site, find_definition

logger = logging.getLogger("mesh_storage")

_BURST = 5
_PERIOD_S = 60.0
"""Per period and place, the first five slow units of work are logged, and then the 10th, the 100th and so on."""


class SlowLog:
    """Logs the slow units of work of one pool. Under overload, all of them are slow, so repetitions are summarized."""

    def __init__(self) -> None:
        self._seen = Counter[tuple[str, ...]]()
        self._unreported = Counter[tuple[str, ...]]()
        self._period_end = 0.0

    def add(self, seconds: float, uow: object, calls: Mapping[str, int] | None, handler: object, call: object) -> None:
        """Log a slow unit of work, with the place that opened it or the consumer's handler.

        A unit of work creates each repository on first use, so listing them needs no extra tracking. Call counts are
        available only when telemetry is enabled.
        """
        location = find_definition(handler) or find_call_site()
        used = [name.removeprefix("_") for name in vars(uow) if name not in ("_transaction", "_telemetry", "_models")]
        used += [model.__name__ for model in vars(uow).get("_models", ())]
        method = getattr(call, "method", None)
        names = used if method is None else [f"{name}.{method}" for name in used]
        number = self._count((location, *names))
        if not number:
            return
        summary = names if calls is None else [*_format_counts(calls), *(name for name in used if name == "session")]
        logger.warning(
            "slow unit of work: %.3f s, opened at %s, used %s",
            seconds,
            location,
            (", ".join(summary) or "nothing") + (f" (and {number - 1} more like it)" if number > 1 else ""),
            extra={
                "event": "slow_unit_of_work",
                "duration_s": round(seconds, 3),
                "opened_at": location,
                "repositories": used,
                "calls": calls,
                "number": number,
            },
        )

    def _count(self, place: tuple[str, ...]) -> int:
        """Return the number of units of work that a record would stand for, or 0 if no record is due."""
        if clock.now() >= self._period_end:
            self._seen.clear()
            self._period_end = clock.now() + _PERIOD_S
        self._seen[place] += 1
        self._unreported[place] += 1
        is_due = self._seen[place] <= _BURST or str(self._seen[place]).rstrip("0") == "1"
        return self._unreported.pop(place, 1) if is_due else 0


def _format_counts(calls: Mapping[str, int]) -> list[str]:
    return [name if number == 1 else f"{name} ({number} times)" for name, number in calls.items()]
