"""Run the example services with the manual's commands, so that the benchmark measures what readers run."""

import re
import sys
from pathlib import Path
from types import ModuleType

import uvicorn

import mesh_storage
from benchmarks.fleet.plan import HOST, Plan
from tools.archives import ROOT

_TEXT = "".join((ROOT / "docs" / page).read_text() for page in ("long-polling.md", "websockets.md"))


def import_example(name: str) -> ModuleType:
    """Import a module of examples/devices, whose `service` the package in examples would hide."""
    tree = Path(mesh_storage.__file__).parents[1]  # Another release runs its own example, which fits its API.
    code = (tree / "examples/devices" / f"{name}.py").read_text()
    module = sys.modules[name] = ModuleType(name)
    exec(compile(code, f"{name}.py", "exec", dont_inherit=True), vars(module))  # noqa: S102 - our own example
    return module


def run_uvicorn(name: str, plan: Plan, port: int) -> None:
    """Serve an imported example's `app` with the manual's command, until SIGTERM."""
    (arguments,) = re.findall(rf"^uvicorn ({name}:app .*)", _TEXT.replace("\\\n", ""), re.MULTILINE)
    arguments += f" --host {HOST} --port {port} --log-level error --timeout-keep-alive {plan.keep_alive}"
    uvicorn.main(arguments.split())
