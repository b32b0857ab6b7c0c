"""Tests of the order in which a benchmark runs the library and its baselines."""

import itertools
from contextlib import nullcontext

import pytest

from benchmarks.harness.comparison import Baseline, Benchmark, Sample, Workload, compare


@pytest.mark.parametrize("count", [1, 2, 3])
def test_machine_that_slows_down_affects_alternating_baselines_equally(count):
    slowness = itertools.count(1)

    def run(calls):
        cost = calls * next(slowness)
        return Sample(cost, cost)

    benchmark = Benchmark(run, [Baseline(str(number), run) for number in range(count)])
    workload = Workload("same work", lambda _: nullcontext(benchmark), calls=120, quick_calls=1, turns=12)
    assert [result.throughput_ratio for result in compare(workload, None, rounds=3)] == [1] * count
