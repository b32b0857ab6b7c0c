"""The rules by which `make bench` derives, checks and records its limits."""

import re
from types import SimpleNamespace

import pytest

from benchmarks.fleet import __main__ as fleet_command
from benchmarks.fleet import limits as fleet
from benchmarks.harness import limits
from benchmarks.harness.limits import Figure, Limits, Margin, format_number


def settle(values, *, is_recording=False, margin=0.1, goal=None):
    """Measure the figure "get" as often as needed, which must use up `values`, and return the problems."""
    remaining = [*values]

    def measure():
        figure = Figure("get", remaining.pop(0), margin, goal)
        return [SimpleNamespace(name="get", list_figures=lambda: [figure])]

    own = Limits("sample", is_recording=is_recording)
    problems = own.list_problems(own.settle(measure))
    assert remaining == []
    return problems


@pytest.mark.parametrize(
    ("values", "problems"),
    [([110], []), ([120, 120, 105], []), ([120, 120, 111], ["get is 111, but the limit is 110"])],
)
def test_figure_fails_if_three_measurements_exceed_the_margin(set_recorded, values, problems):
    set_recorded(sample={"get": 100})
    assert settle(values) == problems
    assert limits.load() == {"sample": {"get": 100}}


def test_missed_goal_fails_nothing(set_recorded):
    set_recorded(sample={"get": 100})
    assert settle([100], goal=1) == []


@pytest.mark.usefixtures("benchmark_page")
def test_figure_without_a_limit_fails_until_it_is_recorded():
    assert settle([100]) == ["get has no limit; run this command with --record"]
    assert settle([90, 100], is_recording=True) == []
    assert settle([105]) == []


@pytest.mark.parametrize(
    ("values", "recorded"), [([105], 100), ([200] * 3, 100), ([80, 90], 90), ([90, 80], 90), ([50, 105], 100)]
)
def test_recording_only_lowers_a_limit_and_needs_two_measurements(set_recorded, values, recorded):
    set_recorded(sample={"get": 100, "put": 1}, other={"get": 2})
    assert bool(settle(values, is_recording=True)) == (values[-1] == 200)
    assert limits.load() == {"sample": {"get": recorded, "put": 1}, "other": {"get": 2}}


def test_fleet_check_records_its_limits_and_then_detects_a_regression(benchmark_page, monkeypatch):
    medians = {"library": 0.009, "baseline": 0.003}

    def run_fleet(plan, *_, **__):
        cpu = SimpleNamespace(client=500)
        return SimpleNamespace(
            command_p50=medians[plan.service], event_cpu=cpu, holds=medians[plan.service] < 1, describe=str
        )

    monkeypatch.setattr(fleet, "run_fleet", run_fleet)
    fleet_command.main(["--check", "latency", "--record"])
    assert "| Median in ms at 5,000 nodes, WebSockets | 9.0 | 3.0 | 3.00 | " in benchmark_page.read_text()
    fleet_command.main(["--check", "latency"])
    medians["library"] *= 1.01 + Margin.LATENCY
    with pytest.raises(SystemExit, match="a limit is exceeded"):
        fleet_command.main(["--check", "latency"])
    medians["baseline"] = 5
    with pytest.raises(SystemExit, match="use an idle machine"):
        fleet_command.main(["--check", "latency", "--record"])


def read_table(header):
    """Return the rows of the table after some text of benchmarks/README.md, as dictionaries."""
    lines = re.search(rf"{header}\n\n((?:\|.*\n)+)", limits.PAGE.read_text())[1].splitlines()
    head, _rule, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return [dict(zip(head, row, strict=True)) for row in rows]


def test_page_states_each_margin():
    stated = [row["Margin"] for row in read_table("in the same run.")]
    assert stated == [f"{margin:.0%}" for name, margin in vars(Margin).items() if name.isupper()]


@pytest.mark.parametrize(
    ("table", "command", "column", "figure", "margin"),
    [
        ("counts", "cost", "Sync limit", "{Call}: sync instructions / pool", Margin.INSTRUCTIONS),
        ("counts", "cost", "Async limit", "{Call}: async instructions / pool", Margin.INSTRUCTIONS),
        ("jobs", "jobs", "Limit", "{Job}: CPU ratio", Margin.JOB_CPU),
        ("start-up", "jobs", "Limit", "{Job}: CPU ratio", Margin.JOB_CPU),
    ],
)
def test_published_limits_are_the_recorded_figures_plus_their_margin(table, command, column, figure, margin):
    recorded = limits.load()[command]
    rows = read_table(f"<!-- generated table: {table} -->")
    for row in rows[:-1] if table == "jobs" else rows:
        assert row[column].split()[0] == format_number(recorded[figure.format(**row)] * (1 + margin))
