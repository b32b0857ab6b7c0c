"""Run the same workload alternately with the library and with baseline implementations, and compare their costs."""

import gc
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from statistics import fmean, median
from typing import Annotated, NamedTuple

from pydantic import Field

from benchmarks.harness.database import Database

WARM_UP_CALLS = 20
_FULL_SIZE = 1000
"""Fewer calls than this are a warm-up or a quick run."""


class Sample(NamedTuple):
    """The cost of one round."""

    cpu: float
    """CPU seconds used by the client. The server runs in a separate process and is not included."""
    wall: float
    """Wall-clock seconds."""


Round = Callable[[int], Sample | None]
"""A function that runs the workload a given number of times. The function returns None, or returns its own cost
measurement if the benchmark process cannot measure the cost."""


@dataclass(frozen=True)
class Baseline:
    """A baseline implementation of the same workload."""

    name: str
    round: Round


@dataclass(frozen=True)
class Benchmark:
    """The library's implementation of a workload and its baselines. The first baseline is the primary comparison."""

    ours: Round
    baselines: list[Baseline]
    cleanup: Callable[[], object] = lambda: None
    """A function that cleans up after a round. Its time is not measured."""


@dataclass(frozen=True)
class Workload:
    """A benchmark workload and the name under which it is reported."""

    name: str
    open: Callable[[Database], AbstractContextManager[Benchmark]]
    calls: int
    """Number of calls per round."""
    quick_calls: int
    items: int = 1
    """Number of items per call."""
    turns: int = 10
    """The number of times that the library and the baselines alternate within a round. Switching back and forth
    means that a change in machine load affects all implementations equally. Use 1 if each turn has a setup cost, such
    as starting threads or filling a queue."""
    max_rounds: int | None = None
    """An upper limit for the number of rounds, for workloads whose rounds take a long time."""


@dataclass(frozen=True)
class Comparison:
    """The result of comparing the library with one baseline. The aliases are the keys in the JSON results."""

    workload: str
    baseline: Annotated[str, Field(alias="rival")]
    cpu_ours: float
    """The library's median CPU time per item across rounds, in microseconds. The next three fields are also in
    microseconds per item."""
    cpu_baseline: Annotated[float, Field(alias="cpu_rival")]
    wall_ours: float
    wall_baseline: Annotated[float, Field(alias="wall_rival")]
    cpu_ratio: float
    """The median of the per-round ratios, which is robust to changes in machine speed."""
    throughput_ratio: float


def compare(
    workload: Workload, database: Database, rounds: int, *, quick: bool = False, primary_only: bool = False
) -> list[Comparison]:
    """Run the library and the baselines in alternating order, and compare the library with each baseline.

    With `primary_only`, run only the first baseline.
    """
    calls, turns = (workload.quick_calls, 1) if quick else (workload.calls // workload.turns, workload.turns)
    rounds = min(rounds, workload.max_rounds or rounds)
    with workload.open(database) as benchmark:
        baselines = benchmark.baselines[:1] if primary_only else benchmark.baselines
        sides = [benchmark.ours, *(baseline.round for baseline in baselines)]
        for side in () if quick else sides:  # Warm up, so that statements are prepared and caches are filled.
            side(min(calls * turns, WARM_UP_CALLS))
            benchmark.cleanup()
        measured = [
            _round(benchmark, sides, calls, range(number, number + turns), is_bulk=workload.items > 1)
            for number in range(rounds)
        ]
    ours, *others = zip(*measured, strict=True)
    per_item = 1e6 / (calls * turns * workload.items)
    return [
        Comparison(
            workload.name,
            baseline.name,
            cpu_ours=median(one.cpu for one in ours) * per_item,
            cpu_baseline=median(one.cpu for one in theirs) * per_item,
            wall_ours=median(one.wall for one in ours) * per_item,
            wall_baseline=median(one.wall for one in theirs) * per_item,
            cpu_ratio=median(one.cpu / other.cpu for one, other in zip(ours, theirs, strict=True)),
            throughput_ratio=median(other.wall / one.wall for one, other in zip(ours, theirs, strict=True)),
        )
        for baseline, theirs in zip(baselines, others, strict=True)
    ]


def _round(benchmark: Benchmark, sides: list[Round], calls: int, turns: range, *, is_bulk: bool) -> list[Sample]:
    """Let the implementations alternate, with `calls` calls per turn, and return the total cost of each."""
    sums = [Sample(0.0, 0.0)] * len(sides)
    for index in [(turn + offset) % len(sides) for turn in turns for offset in range(len(sides))]:
        # Free the objects that the other implementations left behind, which after bulk work are in the oldest
        # generation. The collector stays enabled, so each result includes the implementation's own collections.
        gc.collect(2 if is_bulk or not sums[index].wall else 1)
        cost = measure(sides[index], calls)
        sums[index] = Sample(sums[index].cpu + cost.cpu, sums[index].wall + cost.wall)
        benchmark.cleanup()
    return sums


def last_a_second(work: Round) -> Round:
    """Return a round that repeats `work` for at least a second, and reports the average cost.

    With many callers, a shorter round measures mostly how they start and finish.
    """

    def run(calls: int) -> Sample:
        samples = [measure(work, calls)]
        while calls >= _FULL_SIZE and sum(sample.wall for sample in samples) < 1:
            samples.append(measure(work, calls))
        return Sample(*map(fmean, zip(*samples, strict=True)))

    return run


def measure(work: Round, calls: int) -> Sample:
    """Return the cost of making the calls."""
    wall = time.perf_counter()
    cpu = time.process_time()
    measured = work(calls)
    sample = Sample(time.process_time() - cpu, time.perf_counter() - wall)
    return measured or sample
