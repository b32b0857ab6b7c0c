"""Limit the queries of the long polls that cannot rely on the shared query, however many of them wait."""

from __future__ import annotations

from itertools import islice
from typing import Generic, TypeVar

from mesh_storage._util import clock

T = TypeVar("T")

_TURNS = 15
"""The number of callers that each of the two queues may wake per poll."""
_MIN_DELAY_S = 0.2
_MAX_DELAY_S = 5.0


class PollBudget(Generic[T]):
    """The callers that wait for their turn to look for deliveries themselves, in arrival order."""

    def __init__(self) -> None:
        self._urgent: dict[T, None] = {}
        self._ready_at: dict[T, float] = {}

    def add_urgent(self, caller: T) -> None:
        """Queue a caller that may have a new delivery, so that it does not wait behind routine checks."""
        self._urgent[caller] = None

    def add(self, caller: T, delay: float = 0.0) -> None:
        """Queue a routine check, unless the caller already waits for one."""
        self._ready_at.setdefault(caller, clock.now() + min(max(delay, _MIN_DELAY_S), _MAX_DELAY_S))

    def discard(self, caller: T) -> None:
        self._urgent.pop(caller, None)
        self._ready_at.pop(caller, None)

    def take(self) -> list[T]:
        """Remove and return the callers whose turn has come."""
        now = clock.now()
        ready = (caller for caller, ready_at in self._ready_at.items() if ready_at <= now)
        callers = [*islice(self._urgent, _TURNS), *islice(ready, _TURNS)]
        for caller in callers:
            self.discard(caller)
        return callers
