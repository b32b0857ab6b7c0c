"""Take the services' code and commands from the manual, so that the benchmark measures what readers run."""

from __future__ import annotations

import re
import sys
from types import ModuleType

import uvicorn

from benchmarks.fleet.plan import HOST, Plan
from tools.archives import ROOT

_TEXT = "".join((ROOT / "docs" / page).read_text() for page in ("long-polling.md", "websockets.md"))


def import_example(name: str) -> ModuleType:
    """Import the code block that begins with this module's file name."""
    (code,) = re.findall(rf"^# {name}\.py\n.*?(?=^```)", _TEXT, re.MULTILINE | re.DOTALL)
    module = sys.modules[name] = ModuleType(name)
    exec(compile(code, f"{name}.py", "exec", dont_inherit=True), vars(module))  # noqa: S102 - the project's own manual
    return module


def run_uvicorn(name: str, plan: Plan, port: int) -> None:
    """Serve an imported example's `app` with the manual's command, until SIGTERM."""
    (arguments,) = re.findall(rf"^uvicorn ({name}:app .*)", _TEXT.replace("\\\n", ""), re.MULTILINE)
    arguments += f" --host {HOST} --port {port} --log-level error --timeout-keep-alive {plan.keep_alive}"
    uvicorn.main(arguments.split())
