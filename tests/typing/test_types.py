"""Tests that strict mypy and pyright infer the right types for both APIs and reject invalid calls."""

import json
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

CALLS = Path(__file__).parent / "calls.py"
SERVICE = CALLS.with_name("service.py")
BLOCKING = {
    "  # wrong: not awaited": "",
    "sqlalchemy.ext.asyncio": "sqlalchemy.orm",
    "mesh_storage.aio": "mesh_storage",
    "asyncio": "threading",
    "async ": "",
    "await ": "",
    "Async": "",
}
"""The replacements that convert async calls to sync calls, applied in this order."""


def mypy(*files: Path) -> set[tuple[str, int]]:
    """Return the file names and line numbers for which mypy reports errors."""
    said = check("mypy", *files)
    return {(Path(file).name, int(line)) for file, line in re.findall(r"^(\S+):(\d+): error:", said, re.MULTILINE)}


def pyright(*files: Path) -> set[tuple[str, int]]:
    report = json.loads(check("pyright", "--outputjson", *files))
    assert report["summary"]["filesAnalyzed"] == len(files)
    errors = [each for each in report["generalDiagnostics"] if each["severity"] == "error"]
    return {(Path(each["file"]).name, each["range"]["start"]["line"] + 1) for each in errors}


def check(*command: str | Path) -> str:
    """Run a type checker with the project's settings, and return its output."""
    root = CALLS.parents[2]
    ran = subprocess.run([sys.executable, "-m", *command], capture_output=True, text=True, check=False, cwd=root)
    assert ran.returncode in (0, 1), ran.stdout + ran.stderr
    return ran.stdout


@pytest.mark.heavy
@pytest.mark.parametrize("checker", [mypy, pyright])
def test_type_checkers_accept_valid_calls_and_reject_invalid_calls(
    checker: Callable[..., set[tuple[str, int]]], tmp_path: Path
) -> None:
    text = CALLS.read_text()
    blocking = tmp_path / "blocking_calls.py"
    for words, replacement in BLOCKING.items():
        text = text.replace(words, replacement)
    blocking.write_text(text)
    assert checker(CALLS, blocking, SERVICE) == {
        (file.name, number)
        for file in (CALLS, blocking, SERVICE)
        for number, line in enumerate(file.read_text().splitlines(), 1)
        if "  # wrong" in line
    }
