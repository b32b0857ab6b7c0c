"""Generate the fleet's tables, including the arithmetic of the manual's example."""

import math
from collections.abc import Sequence

from benchmarks.fleet.report import Result, group_by_series
from benchmarks.harness import markdown
from mesh_storage import Settings

_EXAMPLE_NODES = 100_000
_DATABASE_UTILIZATION = 0.6
_MISSING = "not measured"


def update_page(page: str, results: Sequence[Result]) -> str:
    """Return the text of a page with new tables."""
    steady = [result for result in results if not result.plan.soak]
    bases = _find_largest_of_each([run for run in steady if run.plan.http == 1])
    planned = find_planned_fleets(results)
    tables = {
        "planning": _format_planning([*planned.values()]),
        "one process": _format_one_process(bases),
        "example": _format_example([run for run in bases if not run.plan.latency_ms], planned),
        "capacity": _format_capacity(steady),
        "equal fleets": _format_equal_fleets(steady),
        "soak": _format_soaks([result for result in results if result.plan.soak]),
    }
    return markdown.replace_tables(page, tables)


def find_planned_fleets(results: Sequence[Result]) -> dict[str, Result]:
    """Return the largest soak that recovered from its restarts, for each transport."""
    soaks = [run for run in results if run.plan.soak and run.plan.http and not run.plan.latency_ms]
    return {run.plan.transport: run for run in _find_largest_of_each(soaks)}


def _find_largest_of_each(results: Sequence[Result]) -> list[Result]:
    """Return the largest fleet of each series that has the features of the manual's services."""
    series = group_by_series(
        [run for run in results if run.plan.features == ("tokens", "metrics") and not run.plan.key]
    )
    return [*filter(None, map(_find_largest_passed, series.values()))]


def _find_smallest_failed(runs: Sequence[Result]) -> float:
    return min((run.plan.nodes for run in runs if not run.passes), default=math.inf)


def _find_largest_passed(runs: Sequence[Result]) -> Result | None:
    failed = _find_smallest_failed(runs)  # A lucky run above a size that failed does not raise the capacity.
    return max((run for run in runs if run.plan.nodes < failed), key=lambda run: run.plan.nodes, default=None)


def _format_planning(soaks: Sequence[Result]) -> str:
    head = ["Transport", "Nodes per process", "Processes", "Peak memory of all processes", "Slowest recovery"]
    rows = []
    for soak in soaks:
        plan = soak.plan
        row = [plan.transport, f"{plan.nodes // plan.http:,}", str(plan.http), f"{soak.rss >> 20:,} MiB"]
        rows.append([*row, f"{max(filter(None, soak.recoveries), default=0)} s"])
    return markdown.table(head, rows or [[_MISSING] * len(head)])


def _format_one_process(runs: Sequence[Result]) -> str:
    head = ["Transport", "Nodes", "Service CPU", "Database CPU", "Memory", "Per node", "All nodes reconnect in"]
    rows = []
    for run in runs:
        distance = f", database {run.plan.latency_ms:g} ms away" if run.plan.latency_ms else ""
        row = [run.plan.transport + distance, f"{run.plan.nodes:,}", f"{run.client_cpu:.0%}"]
        row.append(f"{run.server_cpu:.0%}" if run.server_cpu else _MISSING)
        row += [f"{run.rss >> 20:,} MiB", f"{run.bytes_per_node / 1000:.0f} kB"]
        rows.append([*row, f"{run.reconnect_seconds:.0f} s" if run.reconnect_seconds else _MISSING])
    return markdown.table(head, rows or [[_MISSING] * len(head)])


def _format_example(runs: Sequence[Result], planned: dict[str, Result]) -> str:
    head = ["Transport", "Processes, with a core each", "Their memory", "Database cores", "Database connections"]
    connections = Settings.model_fields["pool_size"].default + 1
    rows = []
    for run in runs:
        if (soak := planned.get(run.plan.transport)) is None:
            continue
        processes = math.ceil(_EXAMPLE_NODES * soak.plan.http / soak.plan.nodes)
        # Fewer nodes make smaller batches, so a process costs the database nearly as much as a full one does.
        cores = str(math.ceil(processes * run.server_cpu / _DATABASE_UTILIZATION)) if run.server_cpu else _MISSING
        memory = f"{processes * soak.rss / soak.plan.http / 2**30:.1f} GiB"
        rows.append([run.plan.transport, str(processes), memory, cores, f"{processes * connections:,}"])
    return markdown.table(head, rows or [[_MISSING] * len(head)])


def _format_capacity(results: Sequence[Result]) -> str:
    head = ["Service", "Held", "Failed", "Runs", "Command median", "Command p99"]
    head += ["Service CPU per event", "Database CPU per event"]
    rows = []
    for name, runs in group_by_series(results).items():
        failed = _find_smallest_failed(runs)
        held = _find_largest_passed(runs)
        row = [name, f"{held.plan.nodes:,}" if held else "none", f"{failed:,}" if failed < math.inf else "not reached"]
        if held:
            row += [f"{held.repeats} \N{MULTIPLICATION SIGN} {held.plan.seconds:,} s"]
            row += [f"{seconds * 1000:,.0f} ms" for seconds in (held.command_p50, held.command_p99)]
        if held and held.event_cpu:
            row += [f"{held.event_cpu.client:,.0f} µs", f"{held.event_cpu.server:,.0f} µs"]
        rows.append(row + [_MISSING] * (len(head) - len(row)) + [runs[-1].version])
    return markdown.table([*head, "Version"], rows)


def _format_equal_fleets(results: Sequence[Result]) -> str:
    """Compare the services without features at the smallest size that both ran, where neither is saturated."""
    head = ["Service", "Nodes", "Command median", "Command p99", "Service CPU per event", "Database CPU per event"]
    plain = [run for run in results if not run.plan.features and not run.plan.http]
    sizes = [{run.plan.nodes for run in plain if run.plan.service == service} for service in ("library", "baseline")]
    nodes = min(sizes[0] & sizes[1], default=None)
    rows = []
    for run in plain:
        if run.plan.nodes == nodes and run.event_cpu:
            row = [run.series, f"{nodes:,}"]
            row += [f"{seconds * 1000:,.0f} ms" for seconds in (run.command_p50, run.command_p99)]
            rows.append([*row, f"{run.event_cpu.client:,.0f} µs", f"{run.event_cpu.server:,.0f} µs"])
    return markdown.table(head, rows or [[_MISSING] * len(head)])


def _format_soaks(results: Sequence[Result]) -> str:
    head = ["Transport", "Nodes", "Duration", "Single commands", "Lost or unfinished", "Applied twice", "False alerts"]
    head += ["HTTP 500", "HTTP 503", "Command p99", "Degraded for", "Recovery after each step"]
    rows = []
    for result in results:
        plan = result.plan
        if result.http is None:
            continue
        counts = [plan.commands, result.unfinished, result.duplicated, result.http.false_alerts]
        counts += [result.errors.get("HTTP 500", 0), result.errors.get("HTTP 503", 0)]
        row = [plan.transport, f"{plan.nodes:,}", f"{plan.seconds:,} s", *(f"{count:,}" for count in counts)]
        row += [f"{result.command_p99:.2f} s", f"{result.http.degraded_seconds:,} s"]
        rows.append([*row, result.format_recoveries()])
    return markdown.table(head, rows or [[_MISSING] * len(head)])
