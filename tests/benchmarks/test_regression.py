"""Test the comparison with the previous release on synthetic samples."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from benchmarks import __main__ as command
from benchmarks.harness.comparison import Comparison, Sample, Target
from benchmarks.harness.measurement import Measurement
from benchmarks.harness.regression import Change, interleave, judge
from benchmarks.harness.report import Report
from tools import archives


@pytest.mark.parametrize("cost", ["cpu", "wall"])
@pytest.mark.parametrize(
    ("ratios", "verdict"),
    [
        pytest.param([0.5] * 3, "ok", id="faster"),
        pytest.param([1.14] * 3, "ok", id="within the threshold"),
        pytest.param([1, 9, 1], "ok", id="one stall"),
        pytest.param([2] * 3 + [1] * 12, "ok", id="unlucky start"),
        pytest.param([1.16] * 15, "REGRESSION", id="slower"),
        pytest.param([1.3] * 13 + [0.5] * 2, "REGRESSION", id="slower despite noise"),
        pytest.param([1.3] * 12 + [0.5] * 3, "inconclusive", id="too noisy"),
    ],
)
def test_verdict_follows_paired_ratios_while_the_machine_slows(cost: str, ratios: list[float], verdict: str) -> None:
    def run_round(number: int) -> tuple[Sample, Sample]:
        theirs = Sample(2**number, 2**number)
        return theirs._replace(**{cost: 2**number * ratios[number]}), theirs

    change = judge(run_round, 3)
    assert (change.verdict, change.rounds) == (verdict, len(ratios))


def test_quick_run_declares_no_regression() -> None:
    assert judge(lambda _: (Sample(2, 2), Sample(1, 1)), 12, confirm=False).verdict == "inconclusive"


def test_sides_alternate_between_turns_and_rounds() -> None:
    order = []

    def run(cost: int) -> Sample:
        order.append(cost)
        return Sample(cost, cost)

    for number in range(2):
        assert interleave([partial(run, 1), partial(run, 2)], 2, number) == (Sample(2, 2), Sample(4, 4))
    assert order == [1, 2, 2, 1, 2, 1, 1, 2]


def test_report_fails_for_regressions_and_lists_unsupported_workloads() -> None:
    changes = {"get": Change(1, 2, 15, "inconclusive"), "put": Change(2, 2, 15, "REGRESSION")}
    report = Report.from_json(Report(against="abc", changes=changes, unsupported={"find": "TypeError"}).json())
    assert report.find_problems() == [
        "regression against abc: put",
        "possible regression against abc: get; repeat it on an idle machine",
    ]
    assert "abc cannot run find: TypeError" in report.format_changes()
    assert "ran none of the workloads" in replace(report, changes={}).find_problems()[0]


def test_known_misses_do_not_hide_new_or_worse_ones() -> None:
    def build_report(cpu: float, throughput: float, seconds: float) -> Report:
        comparison = Comparison("put", "psycopg", Target(1, 1), 1, 1, 1, 1, cpu, throughput)
        return Report(comparisons=[comparison], measurements={"open": Measurement("open", seconds, "s", limit=1)})

    recorded = build_report(2, 1, 2)
    assert build_report(2.1, 1, 2.1).find_new_misses(recorded) == []
    assert build_report(2, 0.8, 3).find_new_misses(recorded) == [
        "worse miss, by a factor of 3.00: open",
        "new miss, by a factor of 1.25: throughput of put, against psycopg",
    ]


def test_missing_history_names_the_remedy(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(archives, "ROOT", tmp_path)
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main([])
    assert "or skip the comparison with --against ''" in capsys.readouterr().err
