"""The OpenTelemetry instruments, which all storages with the same meter provider share, and their attributes.

A meter ignores the callbacks of an instrument that is already registered. Each observable instrument is therefore
created only once, and its callback reads all open pools.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from functools import cache
from typing import Protocol
from weakref import WeakKeyDictionary, ref

from opentelemetry.metrics import (
    CallbackOptions,
    Counter,
    Histogram,
    MeterProvider,
    Observation,
    get_meter,
    get_meter_provider,
)
from opentelemetry.util.types import AttributeValue

from mesh_storage._adapters.opentelemetry import Series
from mesh_storage._postgres.connect import session_settings
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.observers import PoolStatus
from mesh_storage.telemetry.server_gauges import GAUGES, Gauge
from mesh_storage.version import __version__

_DEFAULT_PORT = "5432"

type Attributes = dict[str, AttributeValue]

SCOPE = "mesh_storage"
"""The name of the meter and of the tracer."""
_BUCKETS_S = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)
"""The histogram buckets that the semantic conventions recommend for `db.client.operation.duration`, also used for pool
metrics."""
_BATCH_BUCKETS = (1, 2, 4, 8, 16, 32, 64, 128)
_STATE = "db.client.connection.state"

type Values = Iterable[tuple[float, Attributes]]
"""The values observed for one pool, each paired with the attributes that identify it."""


def describe_database(server: Server) -> Attributes:
    """Return the attributes that identify a database, using only the connection settings."""
    attributes: Attributes = {"db.system.name": "postgresql"}
    if server.connect.get("dbname"):
        path = session_settings.in_options(str(server.connect.get("options") or "")).get("search_path", "")
        schema = path.partition(",")[0].strip(' "')  # Include the schema to distinguish tenants that share a database.
        attributes["db.namespace"] = ".".join(filter(None, (str(server.connect["dbname"]), schema)))
    hosts = str(server.connect.get("host") or server.connect.get("hostaddr") or "").split(",")
    if not all(hosts):
        return attributes
    ports = [port or _DEFAULT_PORT for port in str(server.connect.get("port") or "").split(",")]
    if len(ports) == 1:
        ports *= len(hosts)
    if len(set(ports)) > 1:
        bracketed = [f"[{host}]" if ":" in host else host for host in hosts]
        hosts = [f"{address}:{port}" for address, port in zip(bracketed, ports, strict=True)]
    elif ports[0] != _DEFAULT_PORT:
        attributes["server.port"] = int(ports[0])
    attributes["server.address"] = ",".join(hosts)
    return attributes


def describe_pool(database: Attributes) -> Attributes:
    """Return the pool name attribute, in the format that the semantic conventions suggest for unnamed pools."""
    address = ":".join(str(database[name]) for name in ("server.address", "server.port") if name in database)
    name = "/".join(filter(None, [address, str(database.get("db.namespace", ""))]))
    return {"db.client.connection.pool.name": name or "postgresql"}


def describe_failure(error: BaseException) -> Attributes:
    """Return an error's class and SQLSTATE as attributes. The message is omitted because it may contain a key."""
    attributes: Attributes = {"error.type": type(error).__qualname__}
    sqlstate = getattr(error, "sqlstate", None)
    if isinstance(sqlstate, str):
        attributes["db.response.status_code"] = sqlstate
    return attributes


class MetricSource(Protocol):
    """The values of one pool that the observable instruments read at each collection."""

    pool_attributes: Attributes

    @property
    def waiting(self) -> Sized: ...
    def held_leases(self) -> Values: ...
    def watch_lags(self) -> Values: ...
    def statistic(self, gauge: Gauge) -> Values: ...


type Read = Callable[[MetricSource, PoolStatus], Values]


def alive[K, V](names: WeakKeyDictionary[K, V]) -> Iterator[tuple[K, V]]:
    """Yield the live entries of a weak dictionary. Safe while other threads add entries."""
    for reference in names.keyrefs():
        key = reference()
        if key is not None:
            yield key, names[key]


class Instruments:
    """The OpenTelemetry instruments of one meter provider.

    The provider can be the global meter provider, even if the application configures the global provider later.
    """

    def __init__(self, provider: MeterProvider | None) -> None:
        self._meter = get_meter(SCOPE, __version__, meter_provider=provider)
        self.pools: WeakKeyDictionary[PoolStatus, MetricSource] = WeakKeyDictionary()
        """The pools that each metrics collection reads, as long as they are open."""
        self._series: dict[object, Series] = {}
        self._describe_calls()
        self._describe_pool()
        self._describe_runtime()

    def get_series(self, instrument: Histogram | Counter, attributes: Attributes) -> Series:
        """Return the buffer for an instrument's measurements with these attributes. Each collection empties it."""
        key = (id(instrument), *attributes.items())
        return self._series.get(key) or self._series.setdefault(key, Series(instrument, attributes))

    def _describe_calls(self) -> None:
        count = self._meter.create_counter
        self.operation_duration = self._seconds(
            "db.client.operation.duration", "Duration of database client operations."
        )
        self.unit_duration = self._seconds(
            "mesh_storage.unit_of_work.duration", "Duration of units of work, including the wait for a connection."
        )
        self.retries = count(
            "mesh_storage.unit_of_work.retries",
            "{retry}",
            "Units of work that `run` retried, by the error that caused the retry.",
        )
        self.batch_size = self._meter.create_histogram(
            "mesh_storage.batch.size",
            "{call}",
            "Number of direct calls that were combined into one statement.",
            explicit_bucket_boundaries_advisory=_BATCH_BUCKETS,
        )
        self.cache_lookups = count("mesh_storage.cache.lookups", "{lookup}", "Cache lookups, by result (hit or miss).")
        self.fallbacks = count(
            "mesh_storage.replica.fallbacks",
            "{unit_of_work}",
            "Units of work that ran on the primary instead of a replica, by reason.",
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
            "Leases that are currently held, by name.",
        )
        self.lost_leases = self._meter.create_counter(
            "mesh_storage.lease.lost", "{lease}", "Leases that were lost before they were released."
        )
        self.failed_deliveries = self._meter.create_counter(
            "mesh_storage.delivery.failures", "{delivery}", "Deliveries that `consume` failed to handle."
        )
        gauge = self._meter.create_observable_gauge
        gauge(
            "mesh_storage.watch.lag",
            self._from_all(lambda source, _: source.watch_lags(), max),
            "s",
            "Time since the last poll whose changes the watcher has consumed.",
        )
        for statistic in GAUGES:
            gauge(statistic.name, self._from_all(_make_reader(statistic), max), statistic.unit, statistic.description)

    def _seconds(self, name: str, description: str) -> Histogram:
        return self._meter.create_histogram(name, "s", description, explicit_bucket_boundaries_advisory=_BUCKETS_S)

    def _from_all(
        self, read: Read, combine: Callable[[list[float]], float] = sum
    ) -> Sequence[Callable[[CallbackOptions], Iterable[Observation]]]:
        """Return a callback that observes all pools and combines values that have the same attributes.

        If several values had the same attributes, the OpenTelemetry SDK would keep only the last value.
        """

        def callback(_options: CallbackOptions) -> Iterable[Observation]:
            for series in self._series.copy().values():
                series.flush()
            by_attributes: dict[frozenset[tuple[str, AttributeValue]], list[float]] = {}
            for pool, source in alive(self.pools):
                if pool.closed:
                    continue
                for value, attributes in read(source, pool):
                    by_attributes.setdefault(frozenset((source.pool_attributes | attributes).items()), []).append(value)
            return [Observation(combine(values), dict(attributes)) for attributes, values in by_attributes.items()]

        return [callback]


def _make_reader(gauge: Gauge) -> Read:
    return lambda source, _: source.statistic(gauge)


@cache
def _get_global_instruments() -> Instruments:
    return Instruments(None)


# Each meter provider holds callbacks that refer to its `Instruments` object. The callbacks keep that object alive, so
# this cache needs only weak references.
_of_providers = WeakKeyDictionary[MeterProvider, ref[Instruments]]()


def instruments_of(provider: MeterProvider | None) -> Instruments:
    if provider is None or provider is get_meter_provider():
        return _get_global_instruments()
    instruments = _of_providers[provider]() if provider in _of_providers else None
    if instruments is None:
        instruments = Instruments(provider)
        _of_providers[provider] = ref(instruments)
    return instruments
