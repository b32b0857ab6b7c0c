"""Record a span and a duration metric for each unit of work and for each repository call in it."""

import time
from collections.abc import Mapping, Sized
from typing import Any, Protocol

from opentelemetry import context, trace
from opentelemetry.trace import SpanKind, StatusCode

from mesh_storage._adapters.opentelemetry import Series
from mesh_storage._postgres.transaction.retry import Retry
from mesh_storage.errors import MeshStorageError
from mesh_storage.models.aggregates import AGGREGATES
from mesh_storage.telemetry.instruments import Attributes, Instruments, describe_failure

_TABLES = {aggregate.name: aggregate.table_name for aggregate in AGGREGATES}
_MULTI_TABLE_OPERATIONS = {"nodes.with_state": (_TABLES["nodes"], _TABLES["node_states"])}
"""The operations that access more than one table, with the tables that they access."""
_OUTCOMES = {"no": "rolled_back", "unknown": "unknown", "locally": "committed_locally"}


class SpanSource(Protocol):
    """The tracer, instruments and attributes that all spans of one pool share."""

    tracer: trace.Tracer
    instruments: Instruments
    attributes: Attributes
    pool_attributes: Attributes
    operations: dict[tuple[str, str], ObservedMethod]
    committed_units: Series


class ObservedMethod:
    """A repository method, with the telemetry attributes of its calls."""

    def __init__(self, source: SpanSource, repository: str, method: str) -> None:
        self.name = f"{repository}.{method}"
        of_repository = () if repository in ("changes", "maintenance") else (_TABLES.get(repository, repository),)
        collections = _MULTI_TABLE_OPERATIONS.get(self.name, of_repository)
        self.attributes = source.attributes | {"db.operation.name": self.name}
        if len(collections) == 1:
            self.attributes["db.collection.name"] = collections[0]
        self.summary = " ".join([self.name, *collections])
        self._is_batch = method.endswith("_many") and not method.startswith("get_")
        self._instruments = source.instruments
        self._successes = self._get_durations({})

    def _get_durations(self, failure: Attributes) -> Series:
        return self._instruments.get_series(self._instruments.operation_duration, self.attributes | failure)

    def span_attributes(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Attributes:
        """Return the span attributes of a call. A batch operation also gets its batch size, unless the size is 1."""
        attributes = self.attributes | {"db.query.summary": self.summary}
        if self._is_batch:
            sizes = [len(value) for value in (*args, *kwargs.values()) if isinstance(value, Sized)]
            if sizes and sizes[0] != 1:
                attributes["db.operation.batch.size"] = sizes[0]
        return attributes

    def end(self, begun: float, span: CallSpan | None, error: BaseException | None) -> None:
        """Record the duration and error of a call that started at `begun` (a `time.perf_counter` value)."""
        seconds = time.perf_counter() - begun
        failure = None if error is None else describe_failure(error)
        durations = self._successes if failure is None else self._get_durations(failure)
        durations.add(seconds, None if span is None else span.end(seconds, failure))


class CallSpan:
    """The span of one repository call.

    The call's span is the parent of the spans for its SQL statements. The call's span is not the parent of spans that
    the caller starts while consuming a stream.
    """

    def __init__(
        self, tracer: trace.Tracer, operation: ObservedMethod, attributes: Attributes, *, current: bool
    ) -> None:
        self._started_at = time.time_ns()
        self._span = tracer.start_span(
            operation.summary, kind=SpanKind.CLIENT, attributes=attributes, start_time=self._started_at
        )
        self._context = trace.set_span_in_context(self._span)
        self._token = context.attach(self._context) if current else None

    def end(self, seconds: float, failure: Attributes | None) -> context.Context:
        """End the span and return its context.

        The span's duration is set to `seconds`, so that the span agrees with the duration metric.
        """
        if self._token is not None:
            context.detach(self._token)
        if failure is not None:
            _set_failure(self._span, failure)
        self._span.end(self._started_at + round(seconds * 1e9))
        return self._context


class ObservedUnitOfWork:
    """Records the metrics of one unit of work."""

    __slots__ = ("_context", "_outcome", "_source", "_started_at", "calls")

    def __init__(self, source: SpanSource, retry: Retry | None) -> None:
        self.calls: dict[str, int] = {}
        """The number of calls to each operation."""
        self._outcome = "rolled_back"
        """The outcome of the most recent commit."""
        self._source = source
        self._context: context.Context | None = None
        """The context of the unit of work's span, if one is being recorded."""
        if retry is not None and retry.failures:
            source.instruments.retries.add(1, source.pool_attributes | {"error.type": retry.reason})
        self._started_at = time.perf_counter()

    def operation(self, repository: str, method: str) -> ObservedMethod:
        """Return the `ObservedMethod` for a repository method. It is created once per storage and then cached."""
        known = self._source.operations
        key = (repository, method)
        return known.get(key) or known.setdefault(key, ObservedMethod(self._source, repository, method))

    def note_commit(self, error: BaseException | None) -> None:
        """Record a commit's outcome, based on the error it raised. An interrupted commit's outcome is unknown."""
        if isinstance(error, MeshStorageError):
            self._outcome = _OUTCOMES[error.committed]
        else:
            self._outcome = "committed" if error is None else "unknown"

    def start(
        self, operation: ObservedMethod, args: tuple[Any, ...], kwargs: Mapping[str, Any], *, current: bool = True
    ) -> CallSpan | None:
        """Count a call, and start its span if the unit of work's span is being recorded."""
        self.calls[operation.name] = self.calls.get(operation.name, 0) + 1
        if self._context is None:
            return None
        return CallSpan(self._source.tracer, operation, operation.span_attributes(args, kwargs), current=current)

    def end(self, error: BaseException | None) -> None:
        """Record the unit of work's duration, its outcome and any exception from its block."""
        self._finish(time.perf_counter() - self._started_at, None if error is None else describe_failure(error))

    def _finish(self, seconds: float, failure: Attributes | None) -> None:
        source = self._source
        durations = source.committed_units
        if failure or self._outcome != "committed":
            attributes = source.pool_attributes | {"mesh_storage.outcome": self._outcome} | (failure or {})
            durations = source.instruments.get_series(source.instruments.unit_duration, attributes)
        durations.add(seconds, self._context)


class UnitOfWorkSpan(ObservedUnitOfWork):
    """Records the span of one unit of work in addition to its metrics."""

    def __init__(self, source: SpanSource, retry: Retry | None) -> None:
        super().__init__(source, retry)
        self._started_ns = time.time_ns()
        attempt = 1
        name = "unit_of_work"
        if retry is not None:
            attempt += retry.failures
            qualified = getattr(retry.work, "__qualname__", type(retry.work).__qualname__)
            if retry.work is not None:  # The retry of a direct call has no function of the caller's.
                name += f" {qualified.rpartition('<locals>.')[2]}"
        self._span = source.tracer.start_span(
            name, attributes=source.pool_attributes | {"mesh_storage.attempt": attempt}, start_time=self._started_ns
        )
        self._context = trace.set_span_in_context(self._span) if self._span.is_recording() else None
        self._token = None if self._context is None else context.attach(self._context)

    def _finish(self, seconds: float, failure: Attributes | None) -> None:
        super()._finish(seconds, failure)
        # Some frameworks end a unit of work in another thread or task, where the context token cannot be detached.
        if self._token is not None and trace.get_current_span() is self._span:
            context.detach(self._token)
        self._span.set_attributes({"mesh_storage.outcome": self._outcome})
        if failure:
            _set_failure(self._span, failure)
        self._span.end(self._started_ns + round(seconds * 1e9))


def _set_failure(span: trace.Span, failure: Attributes) -> None:
    span.set_attributes(failure)
    span.set_status(StatusCode.ERROR)
