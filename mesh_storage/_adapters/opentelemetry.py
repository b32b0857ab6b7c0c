"""Buffer the measurements of each time series, and pass them to OpenTelemetry in bulk.

The SDK's `record` spends over 90 % of its time on cleaning, sorting and hashing the attributes, and a direct call has
up to five measurements. OpenTelemetry has no API for recording many values, so `_aggregate` finds the SDK's own
aggregations through private attributes. If anything there is unexpected, every value takes the public API instead.
tests/telemetry/test_bulk_recording.py compares both ways. Without `_aggregate`, one process did not hold 37,800
nodes in `python -m benchmarks.fleet --features metrics`, whereas it held 42,000 with it.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from opentelemetry.context import Context
from opentelemetry.metrics import Counter, Histogram

_MAX_BUFFERED = 256
"""The number of values at which a caller records them without waiting for a collection. That takes about 0.3 ms."""
_SDK = "opentelemetry.sdk.metrics."
_EXEMPLAR_FILTERS = ("TraceBasedExemplarFilter", "AlwaysOffExemplarFilter")
"""The SDK's filters that take no exemplar from a measurement without a span."""


def follow_tracer(tracer: object) -> Callable[[], object]:
    """Return a function that returns the tracer behind the global provider's proxy, or else `tracer` itself."""
    # The public `get_tracer_provider` reads the environment, which took 7 % of a busy event loop's time.
    return partial(getattr, tracer, "_tracer", tracer)


class Series:
    """The unrecorded measurements of one instrument with one set of attributes. Threads may share a series."""

    def __init__(self, instrument: Histogram | Counter, attributes: Mapping[str, Any]) -> None:
        self._instrument = instrument
        self._record = instrument.add if isinstance(instrument, Counter) else instrument.record
        self._attributes = attributes
        self._values = deque[float]()
        self._traced = deque[tuple[float, Context]]()
        """The values that may become exemplars, which the SDK must see one by one."""

    def add(self, value: float, context: Context | None = None) -> None:
        """Buffer a measurement. `context` is the related span's context."""
        if context is None:
            self._values.append(value)
            if len(self._values) >= _MAX_BUFFERED:
                self._record_values()
        else:
            self._traced.append((value, context))
            if len(self._traced) >= _MAX_BUFFERED:
                self._record_traced(2)

    def flush(self) -> None:
        if self._values:
            self._record_values()
        if self._traced:
            self._record_traced(len(self._traced))

    def _record_traced(self, count: int) -> None:
        for value, context in _take(self._traced, count):
            self._record(value, self._attributes, context)

    def _record_values(self) -> None:
        values = _take(self._values, len(self._values))
        if values:
            self._record(values.pop(0), self._attributes)  # This makes the SDK create the aggregations.
        with suppress(AttributeError, LookupError, TypeError):
            if not values or _aggregate(self._instrument, self._attributes, values):
                return
        for value in values:
            self._record(value, self._attributes)


def _take[T](buffer: deque[T], count: int) -> list[T]:
    taken: list[T] = []
    with suppress(IndexError):  # Another thread has emptied the buffer.
        for _ in range(count):
            taken.append(buffer.popleft())  # noqa: PERF401 - a comprehension would lose its items on an error
    return taken


def _aggregate(instrument: Any, attributes: Mapping[str, Any], values: Sequence[float]) -> bool:
    """Add the values to the aggregation of every reader and view, or return False without adding any."""
    instrument = getattr(instrument, "_real_instrument", instrument)  # The global provider may have been set later.
    if not instrument.__class__.__module__.startswith(_SDK) or min(values) < 0:
        return False
    if hasattr(instrument, "_is_enabled") and not instrument._is_enabled():
        return False
    consumer = instrument._measurement_consumer
    if consumer._sdk_config.exemplar_filter.__class__.__name__ not in _EXEMPLAR_FILTERS:
        return False
    with ExitStack() as locks:
        aggregations: list[Any] = []
        for reader in consumer._reader_storages.values():
            for stream in reader._instrument_view_instrument_matches[instrument]:
                locks.enter_context(stream._lock)  # A collection of deltas discards the aggregations under this lock.
                aggregations.append(_find_aggregation(stream, attributes))
        measurement = SimpleNamespace()
        for aggregation in aggregations:
            aggregate = aggregation.aggregate
            for value in values:
                measurement.value = value
                aggregate(measurement, should_sample_exemplar=False)
    return True


def _find_aggregation(stream: Any, attributes: Mapping[str, Any]) -> Any:
    """Return a view's aggregation for the attributes. There is none above its cardinality limit."""
    keys = stream._view._attribute_keys
    kept = attributes if keys is None else {key: value for key, value in attributes.items() if key in keys}
    for aggregation in stream._attributes_aggregation.values():
        if aggregation._attributes == kept:
            return aggregation
    raise LookupError
