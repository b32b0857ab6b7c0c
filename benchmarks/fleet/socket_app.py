"""Run the service of docs/websockets.md, with the code and the command that the manual shows."""

from __future__ import annotations

import os
import re
import sys
from functools import partial
from types import ModuleType
from unittest.mock import patch

import uvicorn

from benchmarks.fleet.features import enable_features
from benchmarks.fleet.http_app import run_periodic_tasks
from benchmarks.fleet.library import LibraryService
from benchmarks.fleet.plan import HOST, OPERATOR_KEY, Plan
from mesh_storage.aio import AsyncMeshStorage
from tools.archives import ROOT


def serve(url: str, plan: Plan, port: int) -> None:
    """Serve until SIGTERM. The benchmark adds the telemetry, periodic tasks and `gc.freeze()` of its HTTP service."""
    manual = "".join((ROOT / "docs" / page).read_text() for page in ("long-polling.md", "websockets.md"))
    os.environ["OPERATOR_KEY"] = OPERATOR_KEY
    with patch.object(AsyncMeshStorage, "open", partial(AsyncMeshStorage.open, url, telemetry=enable_features(plan))):
        service, *_ = [_import_example(manual, name) for name in ("service", "secured", "push")]
    monitor = partial(run_periodic_tasks, service.storage, LibraryService(service.storage, plan), plan, [""])
    (arguments,) = re.findall(r"^uvicorn (push:app .*)", manual.replace("\\\n", ""), re.MULTILINE)
    arguments += f" --host {HOST} --port {port} --log-level error --timeout-keep-alive {plan.keep_alive}"
    with patch.object(service, "monitor_nodes", monitor):
        uvicorn.main(arguments.split())


def _import_example(manual: str, name: str) -> ModuleType:
    (code,) = re.findall(rf"^# {name}\.py\n.*?(?=^```)", manual, re.MULTILINE | re.DOTALL)
    module = sys.modules[name] = ModuleType(name)
    exec(compile(code, f"{name}.py", "exec", dont_inherit=True), vars(module))  # noqa: S102 - the project's own manual
    return module
