"""Run the benchmarks, print the result tables, and optionally write the results and a chart to files."""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.harness import charts
from benchmarks.harness.comparison import Workload, compare
from benchmarks.harness.database import durable_database
from benchmarks.harness.regression import UnsupportedWorkloadError, compare_sides, start_sides
from benchmarks.harness.releases import COMPARED, extract_release
from benchmarks.harness.report import Report
from benchmarks.page import RESULTS
from benchmarks.workloads import (
    bulk,
    caching,
    delivery,
    direct_calls,
    growth,
    listeners,
    long_polls,
    nodes,
    planning,
    raft,
    single,
    startup,
    telemetry,
    threads,
    versions,
    watched_tables,
    watching,
)
from benchmarks.workloads.limits import MEASUREMENTS
from tools.archives import MissingCommitError

ROWS = 200_000
QUICK_ROWS = 2_000


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmarks selected by the arguments. Exit with status 1 if any benchmark failed or regressed."""
    parser = _parser()
    given = parser.parse_args(arguments)
    if given.against is None:
        given.against = "" if given.quick and not given.regressions_only else COMPARED
    rounds = given.rounds or (1 if given.quick else 7)
    workloads = {workload: module for workload, module in _find_workloads().items() if given.only in workload.name}
    if given.regressions_only and not (given.against and workloads):
        parser.error("--regressions-only has nothing to compare: check --against and --only")
    recorded = Report.from_json(RESULTS.read_text(encoding="utf-8"))  # Read it before --json replaces it.
    latest, *earlier = given.against.split(",")
    report = Report(quick=given.quick, against=latest)
    report.earlier = [Report(quick=given.quick, against=commit) for commit in earlier]
    if given.against and workloads:
        try:
            for comparison in (report, *report.earlier):
                _compare_with_release(given, report, comparison, workloads, rounds)
        except MissingCommitError as error:
            parser.error(f"{error}, or skip the comparison with --against ''")
    if not given.regressions_only:
        _compare_with_baselines(given, report, list(workloads), rounds)
        if not given.quick:
            print("", *report.find_new_misses(recorded) or ["No target is newly missed."], sep="\n")
    if problems := report.find_problems():
        sys.exit("\n".join(problems))


def _compare_with_release(
    given: argparse.Namespace, report: Report, comparison: Report, workloads: dict[Workload, str], rounds: int
) -> None:
    """Fill `comparison`, which is the report itself or one of its earlier comparisons."""
    commit = comparison.against
    with extract_release(commit) as release, start_sides(release, QUICK_ROWS if given.quick else ROWS) as sides:
        for workload, module in workloads.items():
            with _step(report, given.json, f"{workload.name}, against {commit}"):
                try:
                    change = compare_sides(sides, module, workload, rounds, quick=given.quick)
                except UnsupportedWorkloadError as error:
                    comparison.unsupported[workload.name] = str(error).replace(str(release), commit)
                else:
                    comparison.changes[workload.name] = change
    print(f"{comparison.format_changes()}\n", flush=True)


def _compare_with_baselines(given: argparse.Namespace, report: Report, workloads: list[Workload], rounds: int) -> None:
    parts = {
        **MEASUREMENTS,
        **long_polls.MEASUREMENTS,
        **watching.MEASUREMENTS,
        **telemetry.MEASUREMENTS,
        **caching.MEASUREMENTS,
        **delivery.MEASUREMENTS,
    }
    parts |= {**watched_tables.MEASUREMENTS, **raft.MEASUREMENTS, **listeners.MEASUREMENTS}
    measurements = {name: measurement for name, measurement in parts.items() if given.only in name}
    step = partial(_step, report, given.json)
    with durable_database() as database:
        if workloads or measurements:
            database.fill(QUICK_ROWS if given.quick else ROWS)
            for workload in workloads:
                with step(workload.name):
                    report.comparisons += compare(workload, database, rounds, quick=given.quick)
            for name, measurement in measurements.items():
                with step(name):
                    report.measurements[name] = measurement(database)
            print(report.comparison_text(), flush=True)
        if given.only in "growth" and _sizes(given):
            with step("growth"):
                report.growth = growth.measure(database, _sizes(given), rounds, quick=given.quick, progress=_progress)
                print(f"\n{report.growth_text()}", flush=True)
    if given.only in "node listings":
        with step("node listings"):
            report.node_listings = nodes.measure_listings([QUICK_ROWS] if given.quick else nodes.SIZES)
            print(f"\n{nodes.table(report.node_listings)}")
    if given.picture is not None and report.growth:
        given.picture.write_text(charts.draw(report.growth))


@contextmanager
def _step(report: Report, json_file: Path | None, name: str) -> Generator[None]:
    """Run one benchmark and save all results so far. If the benchmark fails, record the failure and continue."""
    _progress(name)
    try:
        yield
    except Exception:  # noqa: BLE001 (one failure must not discard the results of a long run)
        traceback.print_exc()
        report.failures.append(name)
    if json_file is not None:
        json_file.write_text(report.json())


def _sizes(given: argparse.Namespace) -> list[int]:
    sizes = [int(size) for size in given.rows.split(",") if size]
    if given.quick:
        sizes = [1_000, QUICK_ROWS]
    return [*sizes, 10_000_000] if given.large else sizes


def _find_workloads() -> dict[Workload, str]:
    """Return the workloads, each with the name of its module."""
    if not direct_calls.WORKLOADS:
        print("skipping the throughput of direct calls: psycopg-pool is not installed")
    modules = [direct_calls, single, bulk, raft, threads, versions, planning, startup]
    try:
        from benchmarks.workloads import aio, application_models
    except ImportError as error:
        print(f"skipping asyncio: {error}")
    else:
        modules += [aio, application_models]
    modules.append(delivery)  # The delivery workloads run last, because they truncate the messages table.
    return {workload: module.__name__ for module in modules for workload in module.WORKLOADS}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description="Measure mesh_storage against its previous release and plain psycopg."
    )
    parser.add_argument(
        "--only", default="", metavar="NAME", help="run only benchmarks whose name contains this, such as 'growth'"
    )
    parser.add_argument(
        "--against",
        metavar="COMMIT,COMMIT",
        help=f"fail on a regression against these commits; '' to skip (default: {COMPARED}, or '' with --quick)",
    )
    parser.add_argument("--regressions-only", action="store_true", help="run only the comparison with those commits")
    parser.add_argument("--rounds", type=int, metavar="N", help="rounds per workload (default: 7)")
    parser.add_argument(
        "--rows",
        default="10000,100000,1000000",
        metavar="N,N",
        help="table sizes for the growth benchmark; '' to skip it",
    )
    parser.add_argument("--large", action="store_true", help="also measure with 10,000,000 messages")
    parser.add_argument(
        "--quick", action="store_true", help="run everything in a minute or two; the results are not meaningful"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results as JSON after each benchmark")
    parser.add_argument("--picture", type=Path, metavar="FILE", help="write a chart of the growth as SVG")
    return parser


def _progress(what: str) -> None:
    print(time.strftime("%H:%M:%S"), what, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
