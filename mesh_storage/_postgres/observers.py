"""Observe pools and units of work: the protocols that `telemetry` implements, and the log of slow units of work."""

import logging
from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.replication import Reason
from mesh_storage._postgres.transaction.retry import Retry
from mesh_storage._util import clock
from mesh_storage._util.callers import find_call_site, find_definition

logger = logging.getLogger("mesh_storage")

_BURST = 5
_PERIOD_S = 60.0
"""Per period and place, the first five slow units of work are logged, and then the 10th, the 100th and so on."""


class PoolStatus(Protocol):
    """The state of a pool that an observer may read at any time."""

    size: int
    closed: bool

    @property
    def idle(self) -> int: ...
    @property
    def in_use(self) -> int: ...


class LeaseStatus(Protocol):
    """The state of a lease that an observer may read at any time."""

    @property
    def held(self) -> bool: ...


class WatchStatus(Protocol):
    """The state of a watch that an observer may read at any time."""

    @property
    def seen_at(self) -> float | None: ...


class OperationObserver(Protocol):
    """Records the calls of one repository method."""

    def end(self, begun: float, span: Any, error: BaseException | None) -> None:
        """Record a finished call. `span` is the value that `UnitOfWorkObserver.start` returned."""


class UnitOfWorkObserver(Protocol):
    """Records one unit of work and the repository calls in it."""

    calls: dict[str, int]

    def operation(self, repository: str, method: str) -> OperationObserver: ...
    def start(self, operation: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any], *, current: bool = True) -> Any:
        """Record the start of a call. `operation` is a value returned by the `operation()` method."""

    def note_commit(self, error: BaseException | None) -> None: ...
    def end(self, error: BaseException | None) -> None: ...


class PoolObserver(Protocol):
    """Receives the events of one pool, and of the units of work, leases, watches, consumers and caches that use it."""

    @property
    def waiting(self) -> AbstractContextManager[object]:
        """A context manager that the caller enters while it waits for a connection."""
        ...

    def open(self, pool: PoolStatus, server: Server) -> None: ...
    def close(self) -> None: ...
    def of_replica(self, server: Server) -> PoolObserver: ...

    def lent(self, begun: float) -> float: ...
    def returned(self, lent_at: float) -> None: ...
    def connected(self, seconds: float) -> None: ...
    def timed_out(self) -> None: ...
    def fell_back(self, reason: Reason) -> None: ...

    def begin(self, retry: Retry | None) -> UnitOfWorkObserver: ...
    def track_lease(self, lease: LeaseStatus, name: str) -> None: ...
    def track_watch(self, watch: WatchStatus, name: str) -> None: ...
    def lost_lease(self, name: str, reason: str) -> None: ...
    def count_batch(self, operation: str, size: int) -> None: ...
    def count_cache_lookup(self, operation: str, *, hit: bool) -> None: ...
    def count_delivery_failure(self, error: BaseException, outcome: str) -> None: ...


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
