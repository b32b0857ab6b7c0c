"""Run each workload alternately with this tree and with an earlier release, and decide whether it became slower.

Each side has its own process and server, and does the same work in the same order, so that its heap and its tables age
like the other side's.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, Literal

from benchmarks.harness.comparison import Benchmark, Sample, Workload, measure
from benchmarks.harness.database import Database, durable_database
from benchmarks.harness.releases import start_process
from tools.archives import ROOT

THRESHOLD = 1.15
"""The largest accepted median of this tree's cost divided by the release's, for CPU time and for elapsed time."""
EXTRA_ROUNDS = 12
SLOWER_ROUNDS = 10
"""The number of extra rounds that a regression must lose. Equally fast code loses that many in 2% of the cases."""

Verdict = Literal["ok", "inconclusive", "REGRESSION"]
Pair = tuple[Sample, Sample]
"""The costs of one round, for this tree and for the release."""


@dataclass(frozen=True)
class Change:
    """A workload's cost relative to an earlier release. A ratio above 1 means that this tree is slower."""

    cpu_ratio: float
    wall_ratio: float
    rounds: int
    verdict: Verdict


class UnsupportedWorkloadError(Exception):
    """The earlier release cannot run a workload."""


def judge(run_round: Callable[[int], Pair], rounds: int, *, confirm: bool = True) -> Change:
    """Run the rounds, and decide about a suspect by extra rounds alone, because its first rounds may be unlucky."""
    cpu, wall = _divide([run_round(number) for number in range(rounds)])
    if confirm and max(median(cpu), median(wall)) > THRESHOLD:
        cpu, wall = _divide([run_round(rounds + number) for number in range(EXTRA_ROUNDS)])
        rounds += EXTRA_ROUNDS
    losses = [sum(ratio > 1 for ratio in ratios) for ratios in (cpu, wall) if median(ratios) > THRESHOLD]
    verdict: Verdict = "ok"
    if losses:
        verdict = "REGRESSION" if confirm and max(losses) >= SLOWER_ROUNDS else "inconclusive"
    return Change(median(cpu), median(wall), rounds, verdict)


def _divide(pairs: Sequence[Pair]) -> tuple[list[float], list[float]]:
    return [ours.cpu / theirs.cpu for ours, theirs in pairs], [ours.wall / theirs.wall for ours, theirs in pairs]


def interleave(sides: Sequence[Callable[[], Sample]], turns: int, number: int) -> Pair:
    """Run one round of two sides. The side that goes first changes with each turn and with the round's number."""
    sums = [Sample(0.0, 0.0)] * 2
    for turn in range(number, number + turns):
        for index in (turn % 2, 1 - turn % 2):
            cost = sides[index]()
            sums[index] = Sample(sums[index].cpu + cost.cpu, sums[index].wall + cost.wall)
    return sums[0], sums[1]


class _Runner:
    """The open workload in one side's process."""

    _benchmark: Benchmark
    _calls: int

    def __init__(self, database: Database, stack: ExitStack) -> None:
        self._database = database
        self._stack = stack

    def open(self, module: str, name: str, calls: int) -> None:
        (workload,) = (workload for workload in import_module(module).WORKLOADS if workload.name == name)
        self._benchmark = self._stack.enter_context(workload.open(self._database))
        self._calls = calls
        self.run_turn()  # Warm up, so that statements are prepared and caches are filled.
        gc.collect()

    def run_turn(self) -> Sample:
        # A full collection takes as long as a turn, and would land in different rounds on the two sides.
        gc.freeze()
        cost = measure(self._benchmark.ours, self._calls)
        gc.unfreeze()
        self._benchmark.cleanup()
        return cost

    def close(self) -> None:
        self._stack.close()


def _serve(pipe: Connection, release: Path, rows: int) -> None:
    os.chdir(release)  # The import workload starts `python -c`, which finds the library in the current directory.
    with suppress(EOFError, ConnectionError), durable_database() as database, ExitStack() as stack:
        database.fill(rows)
        runner = _Runner(database, stack)
        while True:
            method, arguments = pipe.recv()
            try:
                pipe.send((method(runner, *arguments), None))
            except Exception as error:  # noqa: BLE001 (the coordinator reports it, and continues)
                pipe.send((None, f"{type(error).__name__}: {error}"))


class Side:
    """The process of this tree or of a release."""

    def __init__(self, stack: ExitStack, release: Path, rows: int, error_type: type[Exception]) -> None:
        process, self._pipe = start_process(release, _serve, release, rows)
        self._error_type = error_type
        stack.callback(process.join)
        stack.enter_context(self._pipe)  # The process stops its server once the pipe is closed.

    def call(self, method: Callable[..., object], *arguments: object) -> Any:
        """Run a method of `_Runner` in the process."""
        try:
            self._pipe.send((method, arguments))
            result, error = self._pipe.recv()
        except (EOFError, ConnectionError):
            raise SystemExit("the process of a release has exited: see its traceback above") from None
        if error:
            # A release that has opened and warmed up a workload supports it, so a later error is a failure.
            raise (self._error_type if method is _Runner.open else RuntimeError)(error)
        return result

    def run_turn(self) -> Sample:
        """Measure one turn of the open workload."""
        return Sample(*self.call(_Runner.run_turn))


@contextmanager
def start_sides(release: Path, rows: int) -> Generator[tuple[Side, Side]]:
    """Start this tree and the release, each on a server that it migrates and fills once for all workloads."""
    with ExitStack() as stack:
        yield Side(stack, ROOT, rows, RuntimeError), Side(stack, release, rows, UnsupportedWorkloadError)


def compare_sides(sides: Sequence[Side], module: str, workload: Workload, rounds: int, *, quick: bool) -> Change:
    """Compare the sides on a workload of the named module."""
    calls, turns = (workload.quick_calls, 1) if quick else (workload.calls // workload.turns, workload.turns)
    if workload.max_rounds:  # Shorten the long rounds, so that a suspect can afford its extra rounds.
        calls = max(workload.quick_calls, calls // 4)
        rounds = min(rounds, workload.max_rounds)
    with ExitStack() as stack:
        for side in reversed(sides):  # If the release cannot run the workload, this tree's tables stay unchanged too.
            stack.callback(side.call, _Runner.close)
            side.call(_Runner.open, module, workload.name, calls)
        runs = [side.run_turn for side in sides]
        return judge(lambda number: interleave(runs, turns, number), rounds, confirm=not quick)
