"""The command that checks the latency between processes, and the rules by which it fails."""

import os
import shutil

import pytest

from benchmarks.harness.limits import Limits
from benchmarks.notify import __main__ as command
from benchmarks.notify import cost, findings, latency
from benchmarks.notify.findings import Finding


@pytest.fixture(autouse=True)
def own_environment(monkeypatch):
    """Keep the command from removing the test run's settings."""
    monkeypatch.setattr(os, "environ", dict(os.environ))


@pytest.mark.parametrize(
    ("kind", "result", "status"), [("throughput", 4, 0), ("throughput", 3, 1), ("latency", 6, 0), ("latency", 9, 1)]
)
def test_command_fails_if_a_limit_is_exceeded(set_recorded, monkeypatch, capsys, kind, result, status):
    set_recorded(notify={"Writers": 1})
    monkeypatch.setattr(cost, "measure_writers", lambda: [Finding("Writers", kind, result, "", "other", 4, goal=0.5)])
    assert command.main(["--only", "writers"]) == status
    output = capsys.readouterr().out
    assert f"| Writers | other: 4 | {result} |" in output
    assert ("but the limit is" in output) == bool(status)


def test_command_fails_and_names_the_package_if_etcd_is_missing(monkeypatch, capsys):
    monkeypatch.setattr(latency, "import_peer", lambda _: None)
    monkeypatch.setattr(shutil, "which", lambda _: None)
    assert command.main(["--only", "etcd"]) == 1
    assert (
        "Not measured: etcd, because etcd is not installed; run apt-get install etcd-server" in capsys.readouterr().out
    )


@pytest.mark.usefixtures("benchmark_page")
def test_recording_one_measurement_keeps_the_others(monkeypatch):
    before = findings.load()
    finding = Finding("Writers", "throughput", 2, "per second", "other", 4)
    monkeypatch.setattr(cost, "measure_writers", lambda: [finding])
    command.main(["--only", "writers", "--record"])
    assert findings.load() == before | {"writers": [finding]}
    assert "| Writers |" in findings.PAGE.read_text()


def test_benchmark_page_shows_the_recorded_findings():
    recorded = [finding for group in findings.load().values() for finding in group]
    assert findings.format_table(recorded, Limits("notify")) in findings.PAGE.read_text()


@pytest.mark.heavy
def test_latency_of_every_kind_of_reader_can_be_measured(monkeypatch):
    monkeypatch.setattr(latency, "_WARM_UP", 1)
    measured = list(latency.measure_readers(samples=1))
    assert len(measured) == 6
    assert all(finding.result > 0 and finding.baseline > 0 for finding in measured)
