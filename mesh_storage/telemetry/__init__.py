"""OpenTelemetry spans and metrics for a storage. docs/telemetry.md lists their names."""

lazy from opentelemetry.metrics import MeterProvider
lazy from opentelemetry.trace import TracerProvider

from mesh_storage._util.extras import describe_extra
from mesh_storage.errors import ConfigurationError, InvalidInputError


class Telemetry:
    """The OpenTelemetry providers for a storage's spans and metrics.

    Pass it to `open`; storages can share one instance.
    """

    def __init__(
        self,
        meter_provider: MeterProvider | None = None,
        tracer_provider: TracerProvider | None = None,
        *,
        statistics: bool = True,
    ) -> None:
        """Configure the OpenTelemetry providers.

        Args:
            meter_provider: The provider that receives the metrics. Defaults to OpenTelemetry's global meter provider.
            tracer_provider: The provider that receives the spans. Defaults to OpenTelemetry's global tracer provider.
            statistics: If True, each metrics collection also reads the server's statistics, with one query on a
                dedicated connection.

        Raises:
            ConfigurationError: The `otel` extra is not installed.
            InvalidInputError: `meter_provider` or `tracer_provider` has the wrong type.
        """
        try:
            from opentelemetry import metrics, trace
        except ImportError as error:
            raise ConfigurationError(f"telemetry needs {describe_extra('otel')}") from error
        for name, provider, kind in (
            ("meter_provider", meter_provider, metrics.MeterProvider),
            ("tracer_provider", tracer_provider, trace.TracerProvider),
        ):
            if provider is not None and not isinstance(provider, kind):
                raise InvalidInputError(f"{name} must be a {kind.__name__}, not {type(provider).__name__}", field=name)
        self.meter_provider = meter_provider
        """The provider of the metrics, or None for the global one."""
        self.tracer_provider = tracer_provider
        """The provider of the spans, or None for the global one."""
        self.statistics = statistics
        """Whether each metrics collection also reads the server's statistics."""
