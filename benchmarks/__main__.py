"""Run the benchmarks, print the result tables, and optionally write the results and a chart to files."""

import argparse
import os
import sys
import time
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

from benchmarks.harness import charts
from benchmarks.harness.comparison import Workload, compare
from benchmarks.harness.database import durable_database
from benchmarks.harness.report import Report
from benchmarks.workloads import (
    bulk,
    caching,
    delivery,
    direct_calls,
    growth,
    listeners,
    nodes,
    raft,
    readme_reads,
    single,
    telemetry,
    watched_tables,
)

ROWS = 200_000
QUICK_ROWS = 2_000


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmarks selected by the arguments. Exit with status 1 if any benchmark failed."""
    given = _parser().parse_args(arguments)
    rounds = given.rounds or (1 if given.quick else 7)
    workloads = [workload for workload in _find_workloads() if given.only in workload.name]
    report = Report(quick=given.quick)
    with patch.dict(os.environ, MESH_STORAGE_NOTIFY="false"):  # The baselines send no notifications.
        _compare_with_baselines(given, report, workloads, rounds)
    if report.failures:
        sys.exit(f"failed benchmarks: {'; '.join(report.failures)}")


def _compare_with_baselines(given: argparse.Namespace, report: Report, workloads: list[Workload], rounds: int) -> None:
    measurements = {
        name: measurement
        for module in (telemetry, caching, delivery, watched_tables, raft, listeners)
        for name, measurement in module.MEASUREMENTS.items()
        if given.only in name
    }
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
    return [1_000, QUICK_ROWS] if given.quick else [int(size) for size in given.rows.split(",") if size]


def _find_workloads() -> list[Workload]:
    if not direct_calls.WORKLOADS:
        print("skipping the throughput of direct calls: psycopg-pool is not installed")
    # The delivery workloads run last, because they truncate the messages table.
    modules = [direct_calls, single, readme_reads, bulk, raft, delivery]
    return [workload for module in modules for workload in module.WORKLOADS]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description="Time mesh_storage against plain psycopg and other libraries."
    )
    parser.add_argument(
        "--only", default="", metavar="NAME", help="run only benchmarks whose name contains this, such as 'growth'"
    )
    parser.add_argument("--rounds", type=int, metavar="N", help="rounds per workload (default: 7)")
    parser.add_argument(
        "--rows",
        default="10000,100000,1000000",
        metavar="N,N",
        help="table sizes for the growth benchmark; '' to skip it",
    )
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
