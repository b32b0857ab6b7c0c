"""Run the tests of subclasses in separate processes, because a subclass adds its columns to the shared metadata."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import ROOT


@pytest.mark.heavy
@pytest.mark.parametrize("module", ["node_subclass_cases.py", "mesh_route_subclass_cases.py"])
def test_library_model_subclass_tests_pass_in_separate_process(tmp_path: Path, module: str) -> None:
    tests = Path(__file__).with_name(module)
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path / 'tests'}", str(tests)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.heavy
@pytest.mark.parametrize(
    "case",
    [
        "array",
        "array in last mixin",
        "annotation",
        "annotation in first mixin",
        "attribute in last mixin",
        "relationship",
        "backref",
    ],
)
def test_application_keeps_its_own_labels_attribute(mesh_storage_url: str, tmp_path: Path, case: str) -> None:
    command = [sys.executable, "-m", "tests.mapping.own_labels_program", mesh_storage_url, str(tmp_path), case]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "SAWarning" not in done.stderr
