"""The OpenTelemetry implementation of `PoolObserver`: it turns the events of one pool into metrics and spans."""

from collections import deque
from weakref import WeakKeyDictionary

from opentelemetry.trace import NoOpTracer, get_tracer

from mesh_storage._adapters.opentelemetry import Series, follow_tracer
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.observers import LeaseStatus, PoolStatus, WatchStatus
from mesh_storage._postgres.replication import Reason
from mesh_storage._postgres.transaction.retry import Retry
from mesh_storage._util import clock
from mesh_storage._util.fork_safety import renew_after_fork
from mesh_storage.telemetry import Telemetry
from mesh_storage.telemetry.instruments import SCOPE, Values, alive, describe_database, describe_pool, instruments_of
from mesh_storage.telemetry.server_gauges import Gauge, Statistics
from mesh_storage.telemetry.spans import ObservedMethod, ObservedUnitOfWork, UnitOfWorkSpan
from mesh_storage.version import __version__


class Waiting(deque[None]):
    """A context manager that counts the threads and tasks that are waiting for a connection.

    `len()` returns the number of active `with` blocks.
    """

    def __enter__(self) -> None:
        self.append(None)

    def __exit__(self, *_: object) -> None:
        if self:  # If the process forked inside the `with` block, the deque is already empty in the child.
            self.pop()


class PoolMetrics:
    """Metrics for one connection pool and its leases and watches. Holds no strong reference to the storage."""

    def __init__(self, telemetry: Telemetry, server: Server, *, statistics: bool = True) -> None:
        self.instruments = instruments_of(telemetry.meter_provider)
        self.tracer = get_tracer(SCOPE, __version__, telemetry.tracer_provider)
        self._get_tracer = follow_tracer(self.tracer)
        self._describe(server)
        self.waiting = Waiting()
        self.leases = WeakKeyDictionary[LeaseStatus, str]()
        """Maps each acquired lease to its name."""
        self.watches = WeakKeyDictionary[WatchStatus, str]()
        """Maps each watch to the names of the repositories or tables that it watches."""
        self._telemetry = telemetry
        self._has_statistics = statistics and telemetry.statistics
        self._statistics: Statistics | None = None

    def _describe(self, server: Server) -> None:
        """Set the attributes, and everything that is derived from them."""
        instruments = self.instruments
        self.attributes = describe_database(server)
        self.pool_attributes = describe_pool(self.attributes)
        self.operations: dict[tuple[str, str], ObservedMethod] = {}
        self.committed_units = instruments.get_series(
            instruments.unit_duration, self.pool_attributes | {"mesh_storage.outcome": "committed"}
        )
        self._wait_times = instruments.get_series(instruments.wait_time, self.pool_attributes)
        self._use_times = instruments.get_series(instruments.use_time, self.pool_attributes)
        self._batch_sizes: dict[str, Series] = {}

    def of_replica(self, server: Server) -> PoolMetrics:
        """Return a `PoolMetrics` for a replica's pool. Server statistics are read only from the primary."""
        return PoolMetrics(self._telemetry, server, statistics=False)

    def open(self, pool: PoolStatus, server: Server) -> None:
        """Register a pool whose server is ready, so that metrics collections include it."""
        self._describe(server)  # A bundled server gets its address when it starts.
        if self._has_statistics and self._statistics is None:
            self._statistics = Statistics(server.connect)
        self.instruments.pools[pool] = self
        renew_after_fork(self)

    def close(self) -> None:
        if self._statistics is not None:
            self._statistics.close()

    def after_fork(self) -> None:
        """Reset the waiter count in a forked child, because the waiters belong to the parent process."""
        self.waiting.clear()

    def begin(self, retry: Retry | None) -> ObservedUnitOfWork:
        """Start to record a unit of work. `retry` identifies the function being run and its attempt number."""
        if type(self._get_tracer()) is NoOpTracer:  # The application may set the global provider at any time.
            return ObservedUnitOfWork(self, retry)
        return UnitOfWorkSpan(self, retry)

    def lent(self, begun: float) -> float:
        """Record the time spent waiting for a connection since `begun` (a `clock.now()` value).

        Return the current time.
        """
        now = clock.now()
        self._wait_times.add(now - begun)
        return now

    def returned(self, lent_at: float) -> None:
        self._use_times.add(clock.now() - lent_at)

    def connected(self, seconds: float) -> None:
        self.instruments.create_time.record(seconds, self.pool_attributes)

    def timed_out(self) -> None:
        """Count a wait for a connection that timed out."""
        self.instruments.timeouts.add(1, self.pool_attributes)

    def fell_back(self, reason: Reason) -> None:
        """Count a unit of work that ran on the primary instead of a replica."""
        self.instruments.fallbacks.add(1, self.pool_attributes | {"mesh_storage.replica.reason": reason})

    def track_lease(self, lease: LeaseStatus, name: str) -> None:
        self.leases[lease] = name

    def track_watch(self, watch: WatchStatus, name: str) -> None:
        self.watches[watch] = name

    def lost_lease(self, name: str, reason: str) -> None:
        attributes = {"mesh_storage.lease.name": name, "mesh_storage.lease.reason": reason}
        self.instruments.lost_leases.add(1, self.pool_attributes | attributes)

    def count_batch(self, operation: str, size: int) -> None:
        """Record the number of direct calls that one statement has executed."""
        sizes = self._batch_sizes.get(operation)
        if sizes is None:
            attributes = self.pool_attributes | {"db.operation.name": operation}
            sizes = self._batch_sizes[operation] = self.instruments.get_series(self.instruments.batch_size, attributes)
        sizes.add(size)

    def count_cache_lookup(self, operation: str, *, hit: bool) -> None:
        """Count a cache hit or miss for a read operation such as `state.get`."""
        attributes = {"db.operation.name": operation, "mesh_storage.cache.result": "hit" if hit else "miss"}
        self.instruments.get_series(self.instruments.cache_lookups, self.pool_attributes | attributes).add(1)

    def count_delivery_failure(self, error: BaseException, outcome: str) -> None:
        """Count a failed delivery. `outcome` is `retried`, `dead` (dead-lettered) or `lost` (its lease was lost)."""
        attributes = {"error.type": type(error).__qualname__, "mesh_storage.delivery.outcome": outcome}
        self.instruments.failed_deliveries.add(1, self.pool_attributes | attributes)

    def held_leases(self) -> Values:
        return [(int(lease.held), {"mesh_storage.lease.name": name}) for lease, name in alive(self.leases)]

    def watch_lags(self) -> Values:
        """Return the lag in seconds of each watch that has started, labeled with the names that it watches."""
        return [
            (clock.now() - watch.seen_at, {"mesh_storage.watch.aggregates": name})
            for watch, name in alive(self.watches)
            if watch.seen_at is not None
        ]

    def statistic(self, gauge: Gauge) -> Values:
        values = [] if self._statistics is None else self._statistics.take(gauge)
        return [(value, {} if label is None else {gauge.attribute: label}) for label, value in values]
