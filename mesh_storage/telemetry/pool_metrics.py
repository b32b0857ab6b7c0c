"""The OpenTelemetry implementation of `PoolObserver`: it turns the events of one pool into metrics and spans."""

from __future__ import annotations

from collections import deque
from weakref import WeakKeyDictionary

from opentelemetry.trace import get_tracer

from mesh_storage.postgres.connect.target import Server
from mesh_storage.postgres.observer_protocols import LeaseStatus, PoolStatus, WatchStatus
from mesh_storage.postgres.replication.routing import Reason
from mesh_storage.postgres.transaction.retry import Retry
from mesh_storage.telemetry import Telemetry
from mesh_storage.telemetry.attributes import of_database, of_pool
from mesh_storage.telemetry.instruments import SCOPE, Values, alive, instruments_of
from mesh_storage.telemetry.server_gauges import Gauge, Statistics
from mesh_storage.telemetry.spans import Operation, UnitOfWorkSpan
from mesh_storage.util import clock
from mesh_storage.util.fork_safety import renew_after_fork
from mesh_storage.version import __version__


class Waiting(deque[None]):
    """Who waits for a connection: one for each block that it is the context manager of, in any thread or task."""

    def __enter__(self) -> None:
        self.append(None)

    def __exit__(self, *_: object) -> None:
        if self:  # not in a child that was forked in the block
            self.pop()


class PoolMetrics:
    """What is known about one pool and those who use it; it keeps nothing of the storage alive."""

    def __init__(self, telemetry: Telemetry, server: Server, *, statistics: bool = True) -> None:
        self.instruments = instruments_of(telemetry.meter_provider)
        self.tracer = get_tracer(SCOPE, __version__, telemetry.tracer_provider)
        self.attributes = of_database(server)
        self.pool_attributes = of_pool(self.attributes)
        self.waiting = Waiting()
        self.leases = WeakKeyDictionary[LeaseStatus, str]()
        """The names of those that were acquired."""
        self.watches = WeakKeyDictionary[WatchStatus, str]()
        """The names of what they watch."""
        self.operations: dict[tuple[str, str], Operation] = {}
        self._telemetry = telemetry
        self._statistics = Statistics(server.connect) if statistics and telemetry.statistics else None

    def of_replica(self, server: Server) -> PoolMetrics:
        """Return the same for the pool of a replica; the statistics are those of the primary."""
        return PoolMetrics(self._telemetry, server, statistics=False)

    def open(self, pool: PoolStatus) -> None:
        """Begin to be looked at, as soon as there is a pool."""
        self.instruments.pools[pool] = self
        renew_after_fork(self)

    def close(self) -> None:
        if self._statistics is not None:
            self._statistics.close()

    def after_fork(self) -> None:
        """Forget in a forked child who waits for connections of the parent."""
        self.waiting.clear()

    def begin(self, retry: Retry | None) -> UnitOfWorkSpan:
        """Begin to record a unit of work; `retry` says which attempt of which function it is."""
        return UnitOfWorkSpan(self, retry)

    def lent(self, begun: float) -> float:
        """Record how long a connection was waited for, since a moment by `clock.now()`, and return the present one."""
        now = clock.now()
        self.instruments.deferred.add(self.instruments.wait_time.record, now - begun, self.pool_attributes)
        return now

    def returned(self, lent_at: float) -> None:
        self.instruments.deferred.add(self.instruments.use_time.record, clock.now() - lent_at, self.pool_attributes)

    def connected(self, seconds: float) -> None:
        self.instruments.create_time.record(seconds, self.pool_attributes)

    def timed_out(self) -> None:
        """Count a wait for a connection that was in vain."""
        self.instruments.timeouts.add(1, self.pool_attributes)

    def fell_back(self, reason: Reason) -> None:
        """Count a unit of work that the primary answers in place of a replica."""
        self.instruments.fallbacks.add(1, self.pool_attributes | {"mesh_storage.replica.reason": reason})

    def track_lease(self, lease: LeaseStatus, name: str) -> None:
        self.leases[lease] = name

    def track_watch(self, watch: WatchStatus, name: str) -> None:
        self.watches[watch] = name

    def lost_lease(self, name: str, reason: str) -> None:
        attributes = {"mesh_storage.lease.name": name, "mesh_storage.lease.reason": reason}
        self.instruments.lost_leases.add(1, self.pool_attributes | attributes)

    def count_cache_lookup(self, operation: str, *, hit: bool) -> None:
        """Count a read, such as `state.get`, that a cache could answer or could not."""
        attributes = {"db.operation.name": operation, "mesh_storage.cache.result": "hit" if hit else "miss"}
        self.instruments.deferred.add(self.instruments.cache_lookups.add, 1, self.pool_attributes | attributes)

    def count_delivery_failure(self, error: BaseException, outcome: str) -> None:
        """Count a delivery that was not handled: it will be `retried`, is `dead`, or its lease was `lost`."""
        attributes = {"error.type": type(error).__qualname__, "mesh_storage.delivery.outcome": outcome}
        self.instruments.failed_deliveries.add(1, self.pool_attributes | attributes)

    def held_leases(self) -> Values:
        return [(int(lease.held), {"mesh_storage.lease.name": name}) for lease, name in alive(self.leases)]

    def watch_lags(self) -> Values:
        """Return the seconds by which each watch that has begun lags, by what it watches."""
        return [
            (clock.now() - watch.seen_at, {"mesh_storage.watch.aggregates": name})
            for watch, name in alive(self.watches)
            if watch.seen_at is not None
        ]

    def statistic(self, gauge: Gauge) -> Values:
        values = [] if self._statistics is None else self._statistics.take(gauge)
        return [(value, {} if label is None else {gauge.attribute: label}) for label, value in values]
