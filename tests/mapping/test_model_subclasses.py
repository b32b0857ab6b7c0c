"""Run the tests of subclasses in separate processes, because a subclass adds its columns to the shared metadata."""

import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import Text
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import ConfigurationError, Node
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
        "array in first mixin",
        "annotation",
        "attribute in first mixin",
        "relationship",
        "backref",
    ],
)
def test_application_keeps_its_own_labels_attribute(mesh_storage_url: str, tmp_path: Path, case: str) -> None:
    command = [sys.executable, "-m", "tests.mapping.own_labels_program", mesh_storage_url, str(tmp_path), case]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "SAWarning" not in done.stderr


@pytest.mark.parametrize(
    ("body", "is_first"),
    [
        ({"labels": mapped_column(Text)}, False),
        ({"labels": None}, False),
        ({"__annotations__": {"labels": Mapped[str | None]}}, True),
    ],
)
def test_mixin_whose_labels_would_be_hidden_is_refused(body, is_first) -> None:
    mixin = type("Tagged", (), body)
    with pytest.raises(ConfigurationError, match=r"would hide Tagged\.labels in Device"):
        type("Device", (mixin, Node) if is_first else (Node, mixin), {})


@pytest.mark.heavy
def test_validator_that_sqlalchemy_would_not_call_is_refused() -> None:
    program = """
from sqlalchemy.orm import validates
from mesh_storage import Node

class Device(Node):
    @validates("labels")
    def check(self, key, labels):
        return labels
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert 'declare it with @validates("mesh_labels")' in done.stderr
