"""The instruments of OpenTelemetry, which all storages that report to the same meter provider share.

A meter ignores the callbacks of an instrument that it already has, so the observable instruments are created once, and
look at every pool that is open.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from functools import cache
from typing import Any, Protocol, TypeAlias, TypeVar
from weakref import WeakKeyDictionary, ref

from opentelemetry.context import Context
from opentelemetry.metrics import CallbackOptions, Histogram, MeterProvider, Observation, get_meter, get_meter_provider
from opentelemetry.util.types import AttributeValue

from mesh_storage.postgres.observer_protocols import PoolStatus
from mesh_storage.telemetry.attributes import Attributes
from mesh_storage.telemetry.server_gauges import GAUGES, Gauge
from mesh_storage.version import __version__

K = TypeVar("K")
V = TypeVar("V")

SCOPE = "mesh_storage"
"""The name of the meter and of the tracer."""
_BUCKETS_S = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)
"""What the semantic conventions advise for `db.client.operation.duration`; those of pools advise nothing."""
_MOST_WAITING = 1000
"""If more measurements wait, because nobody collects them so often, each one that is added records two."""
_STATE = "db.client.connection.state"

Values: TypeAlias = Iterable[tuple[float, Attributes]]
"""What is seen of a pool, with the attributes that tell one value from another."""


class MetricSource(Protocol):
    """The values of one pool that the observable instruments read at each collection."""

    pool_attributes: Attributes

    @property
    def waiting(self) -> Sized: ...
    def held_leases(self) -> Values: ...
    def watch_lags(self) -> Values: ...
    def statistic(self, gauge: Gauge) -> Values: ...


Read: TypeAlias = Callable[[MetricSource, PoolStatus], Values]


def alive(names: WeakKeyDictionary[K, V]) -> Iterator[tuple[K, V]]:
    """Yield what still exists, even if other threads add more meanwhile."""
    for reference in names.keyrefs():
        key = reference()
        if key is not None:
            yield key, names[key]


class MeasurementQueue:
    """Measurements of any thread that wait until the metrics are collected, and are then recorded in their order.

    Recording a duration takes OpenTelemetry's SDK longer than all else that telemetry adds to a call, and locks. Many
    in a row take less of the CPU than each in the middle of other work.
    """

    def __init__(self) -> None:
        self._waiting: deque[tuple[Callable[..., Any], float, Attributes, Context | None]] = deque()

    def add(
        self, record: Callable[..., Any], value: float, attributes: Attributes, context: Context | None = None
    ) -> None:
        """Call an instrument's `record` or `add` with these arguments later; the context is that of the span."""
        self._waiting.append((record, value, attributes, context))
        if len(self._waiting) > _MOST_WAITING:
            self._record(2)

    def flush(self) -> None:
        self._record(len(self._waiting))

    def _record(self, number: int) -> None:
        for _ in range(number):
            try:
                record, value, attributes, context = self._waiting.popleft()
            except IndexError:  # another thread was faster
                return
            record(value, attributes, context)


class Instruments:
    """The instruments of one meter provider, or of the global one, whenever it is set."""

    def __init__(self, provider: MeterProvider | None) -> None:
        self._meter = get_meter(SCOPE, __version__, meter_provider=provider)
        self.pools: WeakKeyDictionary[PoolStatus, MetricSource] = WeakKeyDictionary()
        """What each collection looks at, for as long as it is open."""
        self.deferred = MeasurementQueue()
        """What is recorded at the next collection."""
        self._describe_calls()
        self._describe_pool()
        self._describe_runtime()

    def _describe_calls(self) -> None:
        count = self._meter.create_counter
        self.operation_duration = self._seconds(
            "db.client.operation.duration", "Duration of database client operations."
        )
        self.unit_duration = self._seconds(
            "mesh_storage.unit_of_work.duration", "Duration of units of work, including the wait for a connection."
        )
        self.retries = count(
            "mesh_storage.unit_of_work.retries", "{retry}", "Units of work that `run` tried again, by the error before."
        )
        self.cache_lookups = count(
            "mesh_storage.cache.lookups", "{lookup}", "Reads that a cache was asked for, by whether it had the answer."
        )
        self.fallbacks = count(
            "mesh_storage.replica.fallbacks",
            "{unit_of_work}",
            "Units of work that the primary answered in place of a replica, by the reason.",
        )

    def _describe_pool(self) -> None:
        number = self._meter.create_observable_up_down_counter
        number(
            "db.client.connection.count",
            self._from_all(lambda _, pool: [(pool.idle, {_STATE: "idle"}), (pool.in_use, {_STATE: "used"})]),
            "{connection}",
            "The number of connections that are currently in the state of the attribute `db.client.connection.state`.",
        )
        number(
            "db.client.connection.max",
            self._from_all(lambda _, pool: [(pool.size, {})]),
            "{connection}",
            "The maximum number of open connections allowed.",
        )
        number(
            "db.client.connection.pending_requests",
            self._from_all(lambda source, _: [(len(source.waiting), {})]),
            "{request}",
            "The number of current pending requests for an open connection.",
        )
        self.timeouts = self._meter.create_counter(
            "db.client.connection.timeouts",
            "{timeout}",
            "The number of timeouts while waiting for a connection of the pool.",
        )
        self.create_time = self._seconds("db.client.connection.create_time", "The time it took to create a connection.")
        self.wait_time = self._seconds(
            "db.client.connection.wait_time", "The time it took to obtain an open connection from the pool."
        )
        self.use_time = self._seconds(
            "db.client.connection.use_time", "The time between borrowing a connection and returning it to the pool."
        )

    def _describe_runtime(self) -> None:
        self._meter.create_observable_up_down_counter(
            "mesh_storage.lease.held",
            self._from_all(lambda source, _: source.held_leases()),
            "{lease}",
            "Leases that are held, by name.",
        )
        self.lost_leases = self._meter.create_counter(
            "mesh_storage.lease.lost", "{lease}", "Leases that were lost before they were given back."
        )
        self.failed_deliveries = self._meter.create_counter(
            "mesh_storage.delivery.failures", "{delivery}", "Deliveries that `consume` could not have handled."
        )
        gauge = self._meter.create_observable_gauge
        gauge(
            "mesh_storage.watch.lag",
            self._from_all(lambda source, _: source.watch_lags(), max),
            "s",
            "How old the view of a watcher is: since the last look whose batches it has taken.",
        )
        for statistic in GAUGES:
            gauge(statistic.name, self._from_all(_reading(statistic), max), statistic.unit, statistic.description)

    def _seconds(self, name: str, description: str) -> Histogram:
        return self._meter.create_histogram(name, "s", description, explicit_bucket_boundaries_advisory=_BUCKETS_S)

    def _from_all(
        self, read: Read, combine: Callable[[list[float]], float] = sum
    ) -> Sequence[Callable[[CallbackOptions], Iterable[Observation]]]:
        """Return what observes all pools; of values with the same attributes, the SDK would keep only the last."""

        def callback(_options: CallbackOptions) -> Iterable[Observation]:
            self.deferred.flush()
            same: dict[frozenset[tuple[str, AttributeValue]], list[float]] = {}
            for pool, source in alive(self.pools):
                for value, attributes in () if pool.closed else read(source, pool):
                    same.setdefault(frozenset((source.pool_attributes | attributes).items()), []).append(value)
            return [Observation(combine(values), dict(attributes)) for attributes, values in same.items()]

        return [callback]


def _reading(gauge: Gauge) -> Read:
    return lambda source, _: source.statistic(gauge)


@cache
def _of_global_provider() -> Instruments:
    return Instruments(None)


# A provider keeps its instruments alive, by their callbacks.
_of_providers = WeakKeyDictionary[MeterProvider, ref[Instruments]]()


def instruments_of(provider: MeterProvider | None) -> Instruments:
    if provider is None or provider is get_meter_provider():
        return _of_global_provider()
    instruments = _of_providers[provider]() if provider in _of_providers else None
    if instruments is None:
        instruments = Instruments(provider)
        _of_providers[provider] = ref(instruments)
    return instruments
