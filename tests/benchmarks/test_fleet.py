"""Test the fleet benchmark's arithmetic, and run it with tiny fleets. Speed is not asserted."""

import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

from benchmarks.fleet import report
from benchmarks.fleet.__main__ import main
from benchmarks.fleet.http_group import FileLimitError
from benchmarks.fleet.page import find_planned_fleets, update_page
from benchmarks.fleet.plan import COMMAND_EVERY_S, Plan
from benchmarks.fleet.run import audit, audit_alerts, find_largest, find_recoveries, find_recovery, walk_to_limit
from benchmarks.fleet.sample import REPEATED_BROADCAST, Histogram, Sample
from benchmarks.fleet.server import start_server
from tests.support.platforms import needs_linux
from tests.support.processes import ROOT

RESULTS = ROOT / "benchmarks/fleet.json"


@pytest.mark.parametrize("capacity", [0, 3_500, 5_000, 97_000])
def test_search_ends_just_below_the_capacity(capacity: int) -> None:
    assert 0 <= capacity - find_largest(lambda nodes: nodes <= capacity) <= max(1_000, capacity / 10)


@pytest.mark.parametrize("capacity", [0, 1_500, 6_000, 120_000])
def test_walk_finds_a_limit_far_from_its_first_size(capacity):
    assert 0 <= capacity - walk_to_limit(lambda nodes: nodes <= capacity, 6_000) <= max(1_000, capacity / 4)


@pytest.mark.parametrize("obstacle", ["backlog", "open files"])
def test_overloaded_soak_ends_the_search_but_not_the_command(monkeypatch, capsys, obstacle):
    def run_fleet(plan, _url, **_options):
        if plan.nodes > 5_000 and obstacle == "open files":
            raise FileLimitError("a process needs more open files")
        return make_soak(plan.nodes, (5, 5, 5), unfinished=int(plan.nodes > 5_000))

    monkeypatch.setattr("benchmarks.fleet.__main__.run_fleet", run_fleet)
    main(["--find-limit", "--soak", "--nodes", "4000"])
    assert ("has 5,000 nodes" if obstacle == "backlog" else "more open files") in capsys.readouterr().out


def test_repeat_rejects_a_size_that_holds_only_once(monkeypatch) -> None:
    outcomes = {200: [True, False], 100: [True, True, True]}
    monkeypatch.setattr("benchmarks.fleet.__main__._run", lambda *arguments: outcomes[arguments[-1]].pop(0))
    main(["--until-held", "--repeat", "3", "--nodes", "200", "100", "50"])
    assert outcomes == {200: [], 100: []}


def test_overload_multiplies_the_rate_only_during_its_period() -> None:
    plan = Plan("library", 480, 8, overload=2, overload_seconds=2)
    seconds = Counter(int(plan.schedule(number, COMMAND_EVERY_S)) for number in range(plan.commands))
    assert list(seconds.values()) == [8, 8, 16, 16, 8, 8, 8, 8]


def test_histogram_rounds_up_slightly() -> None:
    histogram = Histogram()
    for seconds in range(1, 101):
        histogram.record(seconds)
    assert 99 <= histogram.quantile(0.99) <= 99 * 1.022


def test_audit_finds_lost_commands_and_duplicates_across_processes() -> None:
    first = bytearray([1, 0, 1, 0]), bytearray([1, 1, 1, 0])
    second = bytearray([0, 1, 0, 0]), bytearray([0, 1, 0, 0])
    assert audit([first, second], stored=[0, 1]) == (1, 1)


def test_recovery_ends_after_the_last_stall() -> None:
    normal = Sample()
    normal.commands.record(0.1)
    normal.heartbeats.record(0.1)
    assert find_recovery([normal, Sample(), normal]) == 2
    assert find_recovery([normal, Sample()]) is None


def test_each_step_of_a_soak_has_its_own_recovery() -> None:
    normal = Sample()
    normal.commands.record(0.1)
    normal.heartbeats.record(0.1)
    periods = ["x...", "xx..", "....", "x.x.", "...x"]  # The first one precedes all steps.
    samples = [Sample() if mark == "x" else normal for mark in "".join(periods)]
    assert find_recoveries(samples, 4) == (2, 0, 3, None)


def test_saving_replaces_only_the_same_run(tmp_path: Path) -> None:
    path = Path(shutil.copy(RESULTS, tmp_path))
    first, *others = report.load(path)
    report.save(path, replace(first, rss=1))
    assert report.load(path) == [replace(first, rss=1), *others]


def test_scaling_docs_match_recorded_fleet_results(tmp_path: Path) -> None:
    for name in ("docs/scaling.md", "benchmarks/README.md"):
        main(["--json", str(RESULTS), "--page", str(shutil.copy(ROOT / name, tmp_path))])
    for name in ("docs/scaling.md", "docs/scaling.svg", "benchmarks/README.md"):
        assert (tmp_path / Path(name).name).read_text() == (ROOT / name).read_text()


@pytest.mark.heavy
@needs_linux("the benchmark reads /proc")
def test_both_services_deliver_everything_and_leave_the_server_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "fleet.json"
    options = ["--nodes", "200", "--seconds", "2", "--processes", "2", "--key", "--service", "library", "baseline"]
    names = "SELECT datname FROM pg_database UNION ALL SELECT relname FROM pg_class ORDER BY 1"
    with start_server() as server, psycopg.connect(server.url, autocommit=True) as connection:
        before = connection.execute(names).fetchall()
        main([*options, "--url", server.url, "--json", str(path)])
        assert connection.execute(names).fetchall() == before
    results = report.load(path)
    assert [(result.unfinished, result.duplicated, result.errors) for result in results] == [(0, 0, {})] * 2
    assert [result.broadcast and result.broadcast.acknowledged for result in results] == [190, 190]


@pytest.mark.heavy
@pytest.mark.timeout(240)
@pytest.mark.parametrize(("option", "expected"), [("--soak", "restarted the server"), ("--overload=3", "recovered")])
@needs_linux("the benchmark reads /proc")
def test_disturbed_run_loses_nothing(option: str, expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    main(["--nodes", "200", "--seconds", "4", option])
    output = capsys.readouterr().out
    assert expected in output
    assert " 0 commands lost or unfinished, 0 acknowledged twice" in output


@pytest.mark.heavy
@pytest.mark.timeout(300)
@needs_linux("the benchmark reads /proc")
@pytest.mark.parametrize("options", [[], ["--websockets"]], ids=["long polls", "websockets"])
def test_http_fleet_survives_restarts_of_all_processes(options, capsys):
    main(["--nodes", "300", "--seconds", "12", "--http", "2", "--features", "tokens", "metrics", "--soak", *options])
    output = capsys.readouterr().out
    assert output.count("restarted an HTTP process") == 2
    assert output.count("rolled out to 285 nodes") == (4 if options else 0)
    assert "restarted the server" in output
    assert output.count("recovery after each step") == 1
    assert " 0 commands lost or unfinished, 0 acknowledged twice" in output


def test_alert_audit_finds_false_and_missing_alerts() -> None:
    assert audit_alerts(Plan("library", 100, 600), [94, 95, 96, 97]) == (1, 2)


@pytest.mark.parametrize(
    "fault",
    [
        {"unfinished": 1},
        {"duplicated": 1},
        {"errors": {"HTTP 500": 1}},
        {"errors": {REPEATED_BROADCAST: 1}},
        {"http": report.HttpFindings(1, 0, 0, 0)},
        {"http": report.HttpFindings(0, 1, 0, 0)},
    ],
)
def test_soak_fails_for_each_broken_guarantee(fault: dict[str, object]) -> None:
    plan = Plan("library", 100, 600, soak=True, http=2)
    passed = replace(report.load(RESULTS)[0], plan=plan, unfinished=0, duplicated=0, errors={"HTTP 503": 9})
    assert not passed.find_violations()
    assert replace(passed, **fault).find_violations()


def make_soak(nodes, recoveries, **changes):
    plan = Plan("library", nodes, 300, soak=True, features=("tokens", "metrics"), http=2)
    run = replace(report.load(RESULTS)[0], plan=plan, holds=False, unfinished=0, duplicated=0, errors={}, rss=512 << 20)
    return replace(run, recoveries=recoveries, **changes)


@pytest.mark.parametrize(
    ("recoveries", "changes"),
    [((5, 61, 5), {}), ((5, None, 5), {}), ((), {}), ((5, 5, 5), {"unfinished": 1})],
    ids=["late", "never", "not measured", "lost command"],
)
def test_planning_figure_is_the_largest_soak_below_any_that_fails(recoveries, changes):
    soaks = [make_soak(nodes, (0, 60, 5)) for nodes in (2_000, 4_000, 8_000)]
    assert find_planned_fleets([*soaks, make_soak(6_000, recoveries, **changes)]) == {"HTTP": soaks[1]}


def test_example_projects_from_the_soak_and_the_largest_fleet_below_any_failure() -> None:
    run = replace(report.load(RESULTS)[0], server_cpu=0.3)
    runs = [
        replace(run, plan=Plan("library", nodes, 30, features=("tokens", "metrics"), http=1), holds=holds)
        for nodes, holds in [(4_000, True), (5_000, True), (6_000, False), (7_000, True)]
    ]
    pages = (ROOT / "docs/scaling.md").read_text() + (ROOT / "benchmarks/README.md").read_text()
    page = update_page(pages, [*runs, make_soak(6_000, (3, 20, 9))])
    assert "| 5,000 | 6,000 |" in page
    assert "| HTTP | 3,000 | 2 | 512 MiB | 20 s |" in page
    assert "| HTTP | 34 | 8.5 GiB | 17 | 374 |" in page


def test_equal_fleets_are_compared_at_the_smallest_common_size():
    run = report.load(RESULTS)[0]
    sizes = [("library", 1_000), ("library", 2_000), ("library", 3_000), ("baseline", 2_000), ("baseline", 3_000)]
    runs = [replace(run, plan=Plan(service, nodes, 15), command_p50=nodes / 1e6) for service, nodes in sizes]
    table = update_page("<!-- generated table: equal fleets -->\n\n| old |\n", runs).splitlines()[4:]
    assert [row.split(" | ")[:3] for row in table] == [
        ["| mesh_storage", "2,000", "2 ms"],
        ["| psycopg pool", "2,000", "2 ms"],
    ]
