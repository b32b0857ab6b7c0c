"""Measure how the cost of a call changes as the tables grow, compared with plain psycopg on the same tables."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from benchmarks.harness.comparison import Comparison, Workload, compare
from benchmarks.harness.database import MOST_OTHER_ROWS, Database
from benchmarks.workloads import bulk, single

WORKLOADS = [
    *single.WORKLOADS,
    *(workload for workload in bulk.WORKLOADS if workload.items > 1 and "routes" not in workload.name),
]


@dataclass(frozen=True)
class Point:
    """The slowdown of a workload at one table size, relative to the smallest size."""

    workload: str
    rows: int
    ours: float
    """The library's wall-clock time per item, divided by its time at the smallest table size. `plain` holds the same
    ratio for plain psycopg."""
    plain: float
    ratio: float
    """The library's slowdown relative to the slowdown of plain psycopg, computed from the per-round ratios."""


def measure(
    database: Database,
    sizes: Sequence[int],
    rounds: int,
    *,
    quick: bool = False,
    progress: Callable[[str], None] = lambda _: None,
) -> list[Point]:
    """Measure the workloads on tables of each size, from small to large."""
    smallest: dict[str, Comparison] = {}
    points: list[Point] = []
    for rows in sorted(sizes):
        progress(f"tables of {rows:,} rows")
        database.fill(rows)
        for workload in _on(rows):
            now = compare(workload, database, rounds, quick=quick, primary_only=True)[0]
            first = smallest.setdefault(workload.name, now)
            points.append(
                Point(
                    workload.name,
                    rows,
                    ours=now.wall_ours / first.wall_ours,
                    plain=now.wall_baseline / first.wall_baseline,
                    ratio=first.throughput_ratio / now.throughput_ratio,
                )
            )
    return points


def _on(rows: int) -> list[Workload]:
    return [one for one in WORKLOADS if rows <= MOST_OTHER_ROWS or "message" in one.name]
