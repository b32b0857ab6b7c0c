"""Project a cluster's capacity from the CPU per event, and format the table of docs/citus.md.

The projections assume that each server has a machine like the single server's, that the CPU is the limit, and that the
CPU per event stays as measured.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from benchmarks.fleet.report import EventCpu, Result
from benchmarks.harness import markdown

MARKER = "<!-- generated table: workers -->"

_HEAD = ["Workers", "Path", "Nodes", "Holds", "Client", "Coordinator", "Busiest worker"]
_PROJECTIONS = ["Projected capacity", "Projected break-even", "Projected ceiling"]


def project(single: EventCpu, cluster: EventCpu) -> list[str]:
    """Return the capacity, the workers needed to match a single server, and the capacity with unlimited workers."""
    busiest = max(cluster.workers)
    capacity = single.server / max(cluster.server, busiest)
    ceiling = single.server / cluster.server
    needed = math.ceil(busiest * len(cluster.workers) / single.server)
    break_even = "never" if ceiling < 1 else "1 worker" if needed == 1 else f"{needed} workers"
    return [f"{capacity:.2f}", break_even, f"{ceiling:.2f}"]


def update_page(page: str, results: Sequence[Result]) -> str:
    """Return the text of docs/citus.md with a new table."""
    # Batches grow with the load, so a cluster is only compared with a single server that ran the same plan.
    costs = {result.plan: result.event_cpu for result in results}
    rows = []
    for result in sorted(results, key=_rank):
        plan = result.plan
        cost = result.event_cpu
        if plan.workers is None or cost is None:
            continue
        path = ["direct" if plan.direct else "coordinator"] if plan.workers else []
        row = [str(plan.workers or "single server"), " + ".join([*path, *plan.features])]
        row += [f"{plan.nodes:,}", "yes" if result.holds else "no"]
        row += [f"{cost.client:,.0f} µs", f"{cost.server:,.0f} µs"]
        if plan.workers:
            single = costs.get(replace(plan, workers=0, direct=False))
            row.append(f"{max(cost.workers):,.0f} µs")
            row += project(single, cost) if single else ["not measured"] * len(_PROJECTIONS)
        else:
            row += ["", "1.00", "", ""]
        rows.append(row)
    return markdown.replace_table(page, "workers", markdown.table([*_HEAD, *_PROJECTIONS], rows, text_columns=2))


def _rank(result: Result) -> tuple[tuple[str, ...], int, bool, int]:
    plan = result.plan
    return plan.features, plan.nodes, plan.direct, plan.workers or 0
