"""Shared helpers for the documentation tests."""

import os
import re
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from tools.archives import extract_commit

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
DEVICES = ROOT / "examples/devices"


def run(*command: str | Path, cwd: Path = ROOT, **environment: str) -> tuple[int, str]:
    """Run a program as a reader of the documentation would, and return its exit status and output."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        command,
        cwd=cwd,
        env={**os.environ, "PATH": path, **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=120,
    )
    return done.returncode, done.stdout


def write_project(directory: Path) -> None:
    """Write the model and the `env.py` of the manual's first pages into a directory, after `alembic init`."""
    pages = "".join((DOCS / page).read_text() for page in ("application-models.md", "deploying.md"))
    (directory / "app").mkdir()
    (directory / "app/__init__.py").touch()
    for name in ("app/models.py", "migrations/env.py"):
        (contents,) = re.findall(rf"^# {name}\n(.*?)^```", pages, re.MULTILINE | re.DOTALL)
        (directory / name).write_text(contents)


@cache
def read_older_notes() -> str:
    """Return the pages of 0.10.5 to which the upgrade guide refers users of older data."""
    pages = ["docs/upgrading.md", "docs/upgrading-older.md", "docs/errors.md"]
    with tempfile.TemporaryDirectory() as directory:
        extract_commit("2f91fdc", Path(directory), *pages)
        return "".join((Path(directory) / page).read_text() for page in pages)
