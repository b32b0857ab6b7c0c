"""Run every benchmark at a small scale. Speed is not asserted, because it depends on the machine."""

import dataclasses
import json
import math
import os
import pkgutil
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import benchmarks.workloads
from benchmarks import __main__ as command
from benchmarks import disk, page, readme
from benchmarks.fleet import report as fleet_report
from benchmarks.harness.database import durable_database
from benchmarks.harness.latency_proxy import HOST, latency_proxy
from benchmarks.harness.measurement import Measurement
from benchmarks.harness.report import Report
from benchmarks.notify import findings
from benchmarks.workloads import direct_calls, growth
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.timeout(600)

ROOT = Path(__file__).parents[2]
MODULES = [
    import_module(f"benchmarks.workloads.{module.name}")
    for module in pkgutil.iter_modules(benchmarks.workloads.__path__)
]


def documented(module: str) -> list[list[str]]:
    """Return the arguments that the documentation passes to a module, as one list per command."""
    texts = "".join(path.read_text() for path in [*(ROOT / "docs").glob("*.md"), ROOT / "benchmarks/README.md"])
    return [shlex.split(each) for each in re.findall(rf"^python -m {re.escape(module)} (.*)$", texts, re.MULTILINE)]


class QuickRun(NamedTuple):
    figures: dict[str, Any]
    picture: str


@pytest.fixture(scope="module")
def quick_run(tmp_path_factory: pytest.TempPathFactory) -> QuickRun:
    made = tmp_path_factory.mktemp("benchmarks")
    run = [sys.executable, "-m", "benchmarks", "--quick", "--json", "figures.json", "--picture", "it.svg"]
    paths = filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])  # Keep the paths of optional baselines.
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
    subprocess.run(run, cwd=made, env=environment, check=True, stdout=subprocess.DEVNULL)
    return QuickRun(json.loads((made / "figures.json").read_text()), (made / "it.svg").read_text())


@pytest.mark.heavy
@needs_linux("the benchmark reads /proc")
def test_quick_benchmark_run_reports_every_workload_and_measurement(quick_run: QuickRun) -> None:
    workloads = {each.name for module in MODULES if module != growth for each in getattr(module, "WORKLOADS", [])}
    assert {one["workload"] for one in quick_run.figures["comparisons"]} == workloads
    for one in quick_run.figures["comparisons"]:
        numbers = [value for value in one.values() if isinstance(value, float)]
        assert len(numbers) == 6
        assert all(0 < number < math.inf for number in numbers), one
    measurements = quick_run.figures["facts"].values()
    assert len(measurements) == len({name for module in MODULES for name in getattr(module, "MEASUREMENTS", {})})
    assert all(0 <= measurement["value"] < math.inf for measurement in measurements), measurements


@pytest.mark.heavy
@needs_linux("the benchmark reads /proc")
def test_growth_benchmark_reports_results_and_writes_svg_chart(quick_run: QuickRun) -> None:
    measured = {(point["workload"], point["rows"]) for point in quick_run.figures["growth"]}
    assert measured == {(workload.name, rows) for workload in growth.WORKLOADS for rows in (1000, 2000)}
    assert all(point["ratio"] > 0 for point in quick_run.figures["growth"])
    assert quick_run.picture.startswith("<svg")
    assert all(workload.name in quick_run.picture for workload in growth.WORKLOADS)


def read_pages() -> str:
    return "".join(path.read_text() for path in page.PAGES)


@pytest.fixture
def page_copy(tmp_path: Path) -> Path:
    """Join the pages with generated tables in one copy, next to their charts, and return its path."""
    for path in (ROOT / "docs").glob("performance*"):
        shutil.copy(path, tmp_path)
    joined = tmp_path / "performance.md"
    joined.write_text(read_pages())
    return joined


@pytest.mark.heavy
@pytest.mark.skipif(not direct_calls.WORKLOADS, reason="psycopg-pool is not installed")
@needs_linux("the benchmark reads /proc")
def test_complete_run_fills_every_generated_table_and_chart(quick_run: QuickRun, page_copy: Path) -> None:
    page_copy.write_text(re.sub(r"(?m)(?<=-->\n\n)(^\|.*\n)+", "| stale |\n", page_copy.read_text()))
    chart = page_copy.with_name("performance-callers.svg")
    chart.unlink()
    assert page.update(page_copy, Report.from_json(json.dumps(quick_run.figures))) == []
    filled = re.findall(r"generated table: (.*) -->\n\n(?!\| stale)", page_copy.read_text())
    assert sorted(filled) == sorted(page._TABLES)
    assert all(name in chart.read_text() for name in (direct_calls.PSYCOPG, direct_calls.UNBATCHED))


def test_performance_docs_match_recorded_results(page_copy: Path) -> None:
    assert page.update(page_copy, Report.from_json(page.RESULTS.read_text())) == []
    assert page_copy.read_text() == read_pages(), "run python -m benchmarks.page"
    for path in page_copy.parent.glob("performance*.svg"):
        assert path.read_text() == (ROOT / "docs" / path.name).read_text(), "run python -m benchmarks.page"


def test_published_comparisons_match_a_complete_run() -> None:
    report = Report.from_json(page.RESULTS.read_text())
    assert (report.quick, report.failures) == (False, [])


def test_page_command_merges_a_partial_run(page_copy, tmp_path):
    results = Path(shutil.copy(page.RESULTS, tmp_path))
    expected = Report.from_json(results.read_text())
    results.write_text(dataclasses.replace(expected, failures=[expected.comparisons[1].workload]).json())
    expected.comparisons[1] = dataclasses.replace(expected.comparisons[1], cpu_ratio=123.0)
    partial_run = tmp_path / "partial.json"
    arguments = [str(results), "--merge", str(partial_run), "--page", str(page_copy)]
    partial_run.write_text(Report(machine=expected.machine, comparisons=[expected.comparisons[1]]).json())
    page.main(arguments)
    assert Report.from_json(results.read_text()) == expected

    partial_run.write_text(Report(machine={"mesh-storage": "0.1.0"}).json())
    with pytest.raises(SystemExit, match=r"^2$"):
        page.main(arguments)


def test_all_recorded_results_describe_the_version_that_the_readme_names():
    text = readme.README.read_text().partition("## Speed")[2].partition("<!-- end -->")[0]
    named = set(re.findall(r"\b\d+\.\d+\.\d+(?:\.dev\d+)?\b", text))
    version = Report.from_json(page.RESULTS.read_text()).version
    assert named == {version, findings.load_version()}
    assert {version} == {result.version for result in fleet_report.load(readme.FLEET_RESULTS)}


def test_page_command_reports_missing_results_and_rejects_quick_runs(page_copy: Path, tmp_path: Path) -> None:
    results = tmp_path / "results.json"
    for report, message in ((Report(), "queues was not updated"), (Report(quick=True), "^2$")):
        results.write_text(report.json())
        with pytest.raises(SystemExit, match=message):
            page.main([str(results), "--page", str(page_copy)])


@pytest.mark.heavy
def test_failed_benchmark_does_not_discard_other_results(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    results, saved_before_failure = tmp_path / "results.json", []

    def fail(_database: object) -> Measurement:
        saved_before_failure.extend(Report.from_json(results.read_text()).measurements)
        raise RuntimeError

    def succeed(_database: object) -> Measurement:
        return Measurement("example", 1.0, "s")

    monkeypatch.setattr(
        command.raft, "MEASUREMENTS", {"example: before": succeed, "example: bad": fail, "example: after": succeed}
    )
    with pytest.raises(SystemExit, match=r"failed benchmarks: example: bad$"):
        command.main(["--only", "example:", "--quick", "--json", str(results)])
    assert saved_before_failure == ["example: before"]
    report = Report.from_json(results.read_text())
    assert (list(report.measurements), report.failures) == (["example: before", "example: after"], ["example: bad"])


def test_latency_proxy_delays_both_directions_and_preserves_order() -> None:
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{directory}/socket")
        listener.listen()
        with (
            latency_proxy(f"{directory}/socket", 0.05) as port,
            socket.create_connection((HOST, port)) as client,
            listener.accept()[0] as server,
        ):
            for sender, receiver in ((client, server), (server, client)):
                started = time.monotonic()
                for number in range(100):
                    sender.sendall(bytes([number]))
                assert receiver.recv(100, socket.MSG_WAITALL) == bytes(range(100))
                assert time.monotonic() - started >= 0.05


@pytest.mark.heavy
def test_benchmark_only_option_selects_workloads(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with durable_database() as database:
        monkeypatch.setattr(command, "durable_database", lambda: nullcontext(database))
        for arguments in documented("benchmarks"):
            command.main(arguments)
            assert f"\n{arguments[arguments.index('--only') + 1]}" in capsys.readouterr().out


def test_scaling_docs_match_recorded_disk_results(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("docs/scaling.md", "benchmarks/README.md"):
        text = Path(shutil.copy(ROOT / name, tmp_path))
        disk.main(["--figures", str(ROOT / "benchmarks/disk.json"), "--page", str(text)])
        assert text.read_text() == (ROOT / name).read_text()
        assert capsys.readouterr().out in (ROOT / "docs/scaling.md").read_text()


@pytest.mark.heavy
def test_disk_benchmark_reports_all_measurements(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    figures = tmp_path / "figures.json"
    disk.main(["--seconds", "0.2", "--json", str(figures)])
    assert len(capsys.readouterr().out.splitlines()) == 2 + len(disk.SIZES)
    measured = json.loads(figures.read_text())
    assert measured.keys() == json.loads((ROOT / "benchmarks/disk.json").read_text()).keys()
    assert all(0 < value < math.inf for value in measured.values())
    assert 300 < measured["message_bytes"] < 1_500
