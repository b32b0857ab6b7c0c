import json
import shutil

import pytest

from benchmarks.cost import __main__ as cost
from benchmarks.fleet import limits as fleet
from benchmarks.harness import limits
from benchmarks.jobs import __main__ as jobs
from benchmarks.notify import findings


@pytest.fixture
def benchmark_page(monkeypatch, tmp_path):
    """Let the commands record into copies of their files, and return the copy of benchmarks/README.md."""
    copy = shutil.copyfile(limits.PAGE, tmp_path / "README.md")
    for module in (cost, fleet, jobs, findings):
        monkeypatch.setattr(module, "PAGE", copy)
    monkeypatch.setattr(findings, "RESULTS", shutil.copyfile(findings.RESULTS, tmp_path / "notify.json"))
    monkeypatch.setattr(limits, "RECORDED", tmp_path / "limits.json")
    return copy


@pytest.fixture
def set_recorded(benchmark_page):  # noqa: ARG001
    """Return a function that sets the recorded figures of each command."""
    return lambda **figures: limits.RECORDED.write_text(json.dumps(figures))
