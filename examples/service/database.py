"""The service's storage, on the database at MESH_STORAGE_URL or on a temporary one."""

import os

from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider

from mesh_storage import Telemetry
from mesh_storage.aio import AsyncMeshStorage

telemetry = Telemetry(MeterProvider([PrometheusMetricReader()]))
storage = AsyncMeshStorage.open(os.environ.get("MESH_STORAGE_URL", "memory:"), telemetry=telemetry, lazy=True)
routing_table = storage.mirror("routing_table")
