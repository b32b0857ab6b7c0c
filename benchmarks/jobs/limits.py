"""The limits of the jobs. A job without its own limit counts only toward the mean."""

import statistics
from collections.abc import Iterable
from typing import NamedTuple

from benchmarks.jobs.measurement import Result


class Limit(NamedTuple):
    """The limits of one job."""

    cpu_ratio: float
    """The library's client CPU time, divided by a plain Session's."""
    round_trips: int | None = None


def _limit_versioned_edit(cpu_ratio: float, rows: int) -> Limit:
    """Allow one round trip for each 400 rows, but at least the three that read, write and commit."""
    return Limit(cpu_ratio, round_trips=max(3, rows // 400))


MEAN_LIMIT = 0.75
"""The limit for the geometric mean of all jobs' CPU ratios."""
LIMITS = {
    "get, edit node": Limit(0.55),
    "get, edit JSON": Limit(0.55),
    "run: get, edit versioned": Limit(0.55),
    "uow.session: get, edit": Limit(1.15),
    "add with 20 children": Limit(1.15),
    "delete node": Limit(0.55),
    "direct add": Limit(0.55),
    "direct put": Limit(0.55),
    "direct get, update versioned": Limit(0.51),
    "uow.session: select 2,000 JSON": Limit(1.6),
    "edit 1,000 nodes": _limit_versioned_edit(0.22, rows=1000),
    "edit 10,000 nodes": _limit_versioned_edit(0.27, rows=10_000),
    "edit 1,000 accounts": _limit_versioned_edit(0.3, rows=1000),
    "edit 1,000 documents": Limit(1.11),
    "add_many 1,000 items": Limit(0.5),
    "add_many 1,000 documents": Limit(0.7),
    "put_many 1,000 items": Limit(0.9),
    "200 savepoints, 20 fail": Limit(0.55),
    "delete 1,000 items, flushing each": Limit(0.55),
    "200 finds, holding 2,000 JSON": Limit(0.7),
    "uow.session: 100 JSON queries, holding 2,000 JSON": Limit(4),
    "20 savepoints, holding 2,000 JSON": Limit(3.85),
    "50 commits, holding 2,000 JSON": Limit(4),
    "async: get, edit versioned": Limit(0.55),
    "async: uow.session: get, edit": Limit(1.15),
}


def find_misses(result: Result) -> list[str]:
    """Describe each limit that a job exceeds."""
    limit = LIMITS.get(result.name)
    if limit is None:
        return []
    misses = []
    if result.cpu_ratio > limit.cpu_ratio:
        cost = f"{result.cpu_ratio:.3f} times the CPU of a Session"
        misses.append(f"{result.name} takes {cost}, but the limit is {limit.cpu_ratio}")
    round_trips = result.ours.round_trips
    if limit.round_trips and round_trips and round_trips > limit.round_trips:
        misses.append(f"{result.name} takes {round_trips:,} round trips, but the limit is {limit.round_trips}")
    return misses


def compute_mean(results: Iterable[Result]) -> float:
    """Return the geometric mean of the CPU ratios."""
    return statistics.geometric_mean(result.cpu_ratio for result in results)
