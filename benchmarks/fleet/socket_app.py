"""Run the service of docs/websockets.md, with the code and the command that the manual shows."""

import os
from functools import partial
from unittest.mock import patch

from benchmarks.fleet import manual
from benchmarks.fleet.features import enable_features
from benchmarks.fleet.http_app import run_periodic_tasks
from benchmarks.fleet.library import LibraryService
from benchmarks.fleet.plan import OPERATOR_KEY, Plan
from mesh_storage.aio import AsyncMeshStorage


def serve(url: str, plan: Plan, port: int) -> None:
    """Serve until SIGTERM. The benchmark adds the telemetry and the periodic tasks of its HTTP service."""
    os.environ["OPERATOR_KEY"] = OPERATOR_KEY
    with patch.object(AsyncMeshStorage, "open", partial(AsyncMeshStorage.open, url, telemetry=enable_features(plan))):
        service = manual.import_example("service")
    monitor = partial(run_periodic_tasks, service.storage, LibraryService(service.storage, plan), plan, [""])
    with patch.object(service, "monitor_nodes", monitor):
        manual.import_example("secured")
        manual.import_example("push")
        manual.run_uvicorn("push", plan, port)
