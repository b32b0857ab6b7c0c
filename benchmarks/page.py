"""Write the results of a benchmark run into the tables and charts of docs/performance.md and benchmarks/README.md.

    python -m benchmarks.page [RESULTS] [--page FILE ...]

RESULTS is a file written by `python -m benchmarks --json`. If the run lacks a result that a table or a chart needs,
that table or chart is left unchanged, and the command reports it and exits with status 1.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from benchmarks.harness import charts, markdown
from benchmarks.harness.comparison import Comparison
from benchmarks.harness.report import MissingResultError, Report
from benchmarks.workloads import listeners, nodes, readme_reads
from benchmarks.workloads.direct_calls import ASYNCPG, PSYCOPG, UNBATCHED

RESULTS = Path(__file__).with_name("results.json")
PAGES = (Path(__file__).parents[1] / "docs" / "performance.md", Path(__file__).with_name("README.md"))
_NOT_MEASURED = "n/a"
_IN_README = (
    ("get one message", "psycopg"),
    ("add 10,000 nodes and 50,000 routes", "psycopg, COPY"),
    (readme_reads.DIRECT, "SQLAlchemy ORM"),
    (readme_reads.IN_TRANSACTION, "SQLAlchemy ORM"),
)
_CALLS = (
    ("store one message", "psycopg"),
    ("store one message", "SQLAlchemy ORM"),
    ("get one state", "psycopg"),
    ("store 10,000 messages by 1,000", "psycopg, arrays"),
)
"""The workload and baseline of each row of the table "calls"."""
_MEASUREMENTS = {
    "Raft": {
        "a million log entries": ("appending 1,000,000 entries in batches of 1,000", "{:.1f} s"),
        "compaction of the log": ("the slowest append while 500,000 of 1,000,000 entries are compacted", "{:.0f} ms"),
        "growth of the log": (
            (
                "`hard_state` and `last_index` with 1,000,000 entries, of which 300,000 are dead rows under an old "
                "snapshot, relative to 10,000 entries"
            ),
            "{:.1f}",
        ),
    },
    "cache": {"cache: hits": ("time to read a setting from the cache, relative to the database", "{:.1f}")},
    "queue measurements": {
        "queue: send": ("time of `send` relative to `store`", "{:.1f}"),
        "queue: idle server": (
            "server CPU for an idle process with a mirror of five repositories, two leases and three consumers",
            "{:.2f}% of a core",
        ),
        "queue: fleet": (
            "two commands with the same key to each of 1,000 devices that respond within 0.3 to 0.7 s (async API)",
            "{:.1f} s",
        ),
        "queue: WAL": ("WAL for claiming and acknowledging one message", "{:,.0f} bytes"),
        "queue: growth": ("a claim with 1,000,000 queued deliveries, relative to 10,000", "{:.1f}"),
        "queue: growth for many": ("the same comparison for a claim for 1,000 receivers", "{:.1f}"),
        "queue: growth of pages": ("the same comparison for a page of open deliveries", "{:.1f}"),
        "queue: old snapshot": (
            "claim and acknowledge with 100,000 dead rows under an old snapshot, relative to no dead rows",
            "{:.1f}",
        ),
        "queue: idle": ("an idle consumer for 1,000 receivers", "{:.2f}% of a core"),
    },
    "listeners": {f"listener: {name}": (f"`{name}`", "{:.1f}") for name in listeners.EVENTS},
    "telemetry": {
        "telemetry: call": ("metrics of a call in a unit of work", "{:.0f} µs"),
        "telemetry: unit of work": ("metrics of a unit of work with one call", "{:.0f} µs"),
        "telemetry: direct": ("metrics of a direct call that runs alone", "{:.0f} µs"),
        "telemetry: batched": ("metrics of a direct call in a full batch", "{:.0f} µs"),
        "telemetry: span": ("metrics and span of a call in a unit of work", "{:.0f} µs"),
    },
    "watched tables": {
        "watched tables: update": ("server CPU for a single update, relative to the library table", "{:.1f}"),
        "watched tables: insert": (
            "server CPU for an `INSERT` of 50,000 rows, relative to the library table",
            "{:.1f}",
        ),
    },
}
"""For each table of measurements, maps the name of a measurement to its label and the format of its value."""


def _optional(report: Report, workload: str, baseline: str, cell: Callable[[Comparison], str]) -> str:
    """Format the comparison with a baseline that is measured only if it is installed, and has the operation."""
    found = [each for each in report.comparisons if (each.workload, each.baseline) == (workload, baseline)]
    return cell(found[0]) if found else _NOT_MEASURED


def format_throughput(comparison: Comparison) -> str:
    return f"{comparison.throughput_ratio:.2f}"


def _environment(report: Report) -> str:
    return markdown.table(list(report.machine), [list(report.machine.values())], text_columns=len(report.machine))


def _direct_calls(report: Report) -> str:
    rows = [
        [
            each.workload.removeprefix("direct: "),
            f"{1e6 / each.wall_ours:,.0f}",
            f"{1e6 / each.wall_baseline:,.0f}",
            format_throughput(each),
            *(_optional(report, each.workload, baseline, format_throughput) for baseline in (ASYNCPG, UNBATCHED)),
        ]
        for each in report.comparisons
        if each.baseline == PSYCOPG
    ]
    head = ["Workload", "mesh_storage, calls/s", "psycopg pool, calls/s", "Relative to the psycopg pool"]
    head += ["Relative to asyncpg", f"Relative to `{UNBATCHED}`"]
    return markdown.table(head, _required(rows, "direct calls"))


def _calls(report: Report) -> str:
    comparisons = [report.comparison(workload, baseline) for workload, baseline in _CALLS]
    rows = [
        [
            each.workload,
            each.baseline,
            f"{each.cpu_ours:.1f}",
            f"{each.cpu_ratio:.2f}",
            format_throughput(each),
        ]
        for each in comparisons
    ]
    head = ["Workload", "Baseline", "CPU of mesh_storage, µs", "CPU ratio", "Throughput ratio"]
    return markdown.table(head, rows, text_columns=2)


def _describe_baseline(result: Comparison) -> str:
    """Name a baseline, and the work that only the library does."""
    appends = "log entr" in result.workload and "append" in result.workload
    return (
        f"{result.baseline}, without the hard state" if appends or "five calls" in result.workload else result.baseline
    )


def _other_comparisons(report: Report) -> str:
    """Return the comparisons that no other table has: those with a workload's first baseline, and every loss."""
    rows = [
        [result.workload, _describe_baseline(result), f"{result.cpu_ratio:.2f}", format_throughput(result)]
        for result in report.comparisons
        if not result.workload.startswith(("direct:", "queue:"))
        and (result.workload, result.baseline) not in (*_CALLS, *_IN_README)
        and (result is report.comparison(result.workload) or result.throughput_ratio < 1)
    ]
    return markdown.table(["Workload", "Baseline", "CPU ratio", "Throughput ratio"], rows, text_columns=2)


def _node_listings(report: Report) -> str:
    return nodes.table(_required(report.node_listings, "node listings"))


def _queues(report: Report) -> str:
    peers = ["pgmq", "PGQueuer", "Procrastinate"]
    rows = []
    for label, batch in (("in batches of 50", 50), ("one at a time", 1)):
        plain = report.comparison(workload := f"queue: claim and acknowledge by {batch}, 4 processes")
        ratios = [
            _optional(report, workload, baseline, format_throughput)
            for baseline in (plain.baseline, *peers, "its own consume")
        ]
        rows.append([label, f"{plain.cpu_ours:,.0f}", *ratios])
    head = ["Claim and acknowledge", "Client CPU per message, µs", "Plain psycopg on the same tables"]
    return markdown.table([*head, *peers, "`consume`"], rows)


def _measurements(name: str, report: Report) -> str:
    rows = [[label, form.format(report.measurement(key).value)] for key, (label, form) in _MEASUREMENTS[name].items()]
    return markdown.table(["Measurement", "Result"], rows, text_columns=2)


def _required[Results](results: Results, name: str) -> Results:
    if not results:
        raise MissingResultError(name)
    return results


_TABLES: dict[str, Callable[[Report], str]] = {
    "environment": _environment,
    "direct calls": _direct_calls,
    "calls": _calls,
    "node listings": _node_listings,
    "queues": _queues,
    "comparisons": _other_comparisons,
    **{name: partial(_measurements, name) for name in _MEASUREMENTS},
}
_CHARTS: dict[str, Callable[[Report], str]] = {
    "performance-callers.svg": charts.draw_callers,
    "performance.svg": lambda report: charts.draw(_required(report.growth, "growth")),
}


def update(page: Path, report: Report) -> list[str]:
    """Rewrite the page's generated tables and its charts, and return a message for each one that was skipped."""
    text = page.read_text(encoding="utf-8")
    skipped = []
    for name, build in (_TABLES | _CHARTS).items():
        if not markdown.has_table(text, name) and f"]({name})" not in text:
            continue
        try:
            content = build(report)
        except MissingResultError as error:
            skipped.append(f"{name} was not updated: the run has no result for {error}")
            continue
        if name in _CHARTS:
            page.with_name(name).write_text(content, encoding="utf-8")
        else:
            text = markdown.replace_table(text, name, content)
    page.write_text(text, encoding="utf-8")
    return skipped


def main(arguments: Sequence[str] | None = None) -> None:
    """Update the pages from the results file given in the arguments."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.page", description="Write benchmark results into the documentation."
    )
    parser.add_argument("results", type=Path, nargs="?", default=RESULTS, help="default: benchmarks/results.json")
    parser.add_argument("--page", type=Path, nargs="+", default=PAGES, metavar="FILE", help="default: both pages")
    parser.add_argument(
        "--merge", type=Path, metavar="FILE", help="first copy the figures of a partial run into the results"
    )
    given = parser.parse_args(arguments)
    report = Report.from_json(given.results.read_text(encoding="utf-8"))
    if report.quick:
        parser.error(f"{given.results} comes from a run with --quick, so its results are not meaningful")
    if given.merge is not None:
        partial_run = Report.from_json(given.merge.read_text(encoding="utf-8"))
        if partial_run.quick or partial_run.failures:
            parser.error(f"{given.merge} must come from a run without --quick or failures")
        if partial_run.version != report.version:
            parser.error(f"{given.results} describes {report.version}; measure {partial_run.version} in a complete run")
        report.merge(partial_run)
        given.results.write_text(report.json(), encoding="utf-8")
    problems = [f"{name} failed during the run" for name in report.failures]
    for page in given.page:
        problems += update(page, report)
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
