"""Run the tests that import sqlalchemy-utils in separate processes, because it registers global listeners."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import ROOT

IMPORT_AFTER_OPEN = """
import sys
from mesh_storage import MeshStorage

with MeshStorage.open(sys.argv[1]) as storage:
    storage.nodes.count()
    import sqlalchemy_utils
    assert storage.nodes.fallback_reasons == (), storage.nodes.fallback_reasons
"""


def run_python(*arguments: str | Path) -> None:
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.heavy
def test_extension_cases_pass_in_separate_process(tmp_path: Path) -> None:
    run_python("-m", "pytest", "-q", f"--basetemp={tmp_path / 'tests'}", Path(__file__).with_name("extension_cases.py"))


@pytest.mark.heavy
def test_importing_sqlalchemy_utils_after_open_keeps_fast_path(url: str) -> None:
    run_python("-c", IMPORT_AFTER_OPEN, url)
