"""Observer protocols for reporting pool and unit of work events. The `telemetry` package implements them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.replication.routing import Reason
from mesh_storage._postgres.transaction.retry import Retry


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
