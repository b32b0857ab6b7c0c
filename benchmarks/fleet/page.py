"""Generate the fleet's tables in docs/scaling.md, including the arithmetic of its example."""

from __future__ import annotations

import math
from collections.abc import Sequence

from benchmarks.fleet.report import Result, group_by_series
from benchmarks.harness import markdown
from mesh_storage import Settings

_EXAMPLE_NODES = 100_000
_UTILIZATION = 0.6
_MISSING = "not measured"


def update_page(page: str, results: Sequence[Result]) -> str:
    """Return the text of docs/scaling.md with new tables."""
    steady = [result for result in results if not result.plan.soak]
    basis = find_largest_held([result for result in steady if _is_planning_run(result)])
    tables = {
        "planning": _format_planning(basis),
        "example": _format_example(basis),
        "capacity": _format_capacity(steady),
        "soak": _format_soaks([result for result in results if result.plan.soak]),
    }
    for name, table in tables.items():
        page = markdown.replace_table(page, name, table)
    return page


def _is_planning_run(result: Result) -> bool:
    plan = result.plan
    return plan.http == 1 and plan.features == ("tokens", "metrics") and not plan.key


def _find_smallest_failed(runs: Sequence[Result]) -> float:
    return min((run.plan.nodes for run in runs if not run.holds), default=math.inf)


def find_largest_held(runs: Sequence[Result]) -> Result | None:
    failed = _find_smallest_failed(runs)  # A lucky run above a size that failed does not raise the capacity.
    return max((run for run in runs if run.plan.nodes < failed), key=lambda run: run.plan.nodes, default=None)


def _project_nodes_per_core(nodes: int, cpu: float) -> int:
    """Round down to two significant digits."""
    exact = int(nodes / cpu)
    return exact - exact % int(10 ** max(0, len(str(exact)) - 2))


def _format_planning(run: Result | None) -> str:
    head = ["Unit", "Basis", "Nodes"]
    if run is None or not run.server_cpu:
        return markdown.table(head, [[_MISSING] * len(head)])
    nodes = run.plan.nodes
    per_core = _project_nodes_per_core(nodes, run.server_cpu)
    usage = f"{run.client_cpu:.0%} of a core and {run.rss >> 20:,} MiB"
    rows = [
        ["One HTTP process", f"held for {run.plan.seconds:,} s, using {usage}", f"{nodes:,}"],
        ["One database core", f"projected from that run, which used {run.server_cpu:.0%} of a core", f"{per_core:,}"],
    ]
    return markdown.table(head, rows, text_columns=2)


def _format_example(run: Result | None) -> str:
    head = ["Resource", "Calculation", "Projection"]
    if run is None or not run.server_cpu:
        return markdown.table(head, [[_MISSING] * len(head)])

    def divide(capacity: int) -> tuple[str, int]:
        calculation = f"{_EXAMPLE_NODES:,} / ({capacity:,} at {_UTILIZATION:.0%} load), rounded up"
        return calculation, math.ceil(_EXAMPLE_NODES / (capacity * _UTILIZATION))

    for_processes, processes = divide(run.plan.nodes)
    for_cores, cores = divide(_project_nodes_per_core(run.plan.nodes, run.server_cpu))
    memory = run.rss >> 20
    pool_size = Settings.model_fields["pool_size"].default
    times = f"{processes} \N{MULTIPLICATION SIGN}"
    rows = [
        ["HTTP processes, with a core each", for_processes, f"{processes}"],
        ["Their memory", f"{times} {memory:,} MiB", f"{processes * memory / 1024:.1f} GiB"],
        ["Database cores", for_cores, f"{cores}"],
        ["Database connections", f"{times} (a pool of {pool_size} + 1)", f"{processes * (pool_size + 1):,}"],
    ]
    return markdown.table(head, rows, text_columns=2)


def _format_capacity(results: Sequence[Result]) -> str:
    head = ["Service", "Held", "Failed", "Duration", "Command p99", "Service CPU per event", "Database CPU per event"]
    rows = []
    for name, runs in group_by_series(results).items():
        failed = _find_smallest_failed(runs)
        held = find_largest_held(runs)
        row = [name, f"{held.plan.nodes:,}" if held else "none", f"{failed:,}" if failed < math.inf else "not reached"]
        if held:
            row += [f"{held.plan.seconds:,} s", f"{held.command_p99:.2f} s"]
        if held and held.event_cpu:
            row += [f"{held.event_cpu.client:,.0f} µs", f"{held.event_cpu.server:,.0f} µs"]
        rows.append(row + [_MISSING] * (len(head) - len(row)))
    return markdown.table(head, rows)


def _format_soaks(results: Sequence[Result]) -> str:
    head = ["Nodes", "Duration", "Commands", "Lost", "Applied twice", "False alerts", "HTTP 500", "HTTP 503"]
    head += ["Command p99", "Degraded for"]
    rows = []
    for result in results:
        plan = result.plan
        if result.http is None:
            continue
        counts = [plan.commands, result.unfinished, result.duplicated, result.http.false_alerts]
        counts += [result.errors.get("HTTP 500", 0), result.errors.get("HTTP 503", 0)]
        row = [f"{plan.nodes:,}", f"{plan.seconds:,} s", *(f"{count:,}" for count in counts)]
        rows.append([*row, f"{result.command_p99:.2f} s", f"{result.http.degraded_seconds:,} s"])
    return markdown.table(head, rows or [[_MISSING] * len(head)], text_columns=0)
