"""Time both sides of a job, count their traffic, and check that they do the same work."""

import asyncio
import gc
import inspect
import reprlib
import resource
import time
from dataclasses import dataclass
from typing import Any, NamedTuple

import psycopg

from benchmarks.harness import protocol
from benchmarks.harness.limits import Figure, Margin
from benchmarks.jobs.goals import GOALS
from benchmarks.jobs.job import Job, Side
from benchmarks.jobs.models import digest_tables, seed_tables

MIN_ROUNDS = 2
MAX_ROUNDS = 15


class UnequalWorkError(Exception):
    """The sides of a job returned different values, or left different rows."""


class Cost(NamedTuple):
    """The cost of one call of a side. The counts are None if the job is not traced."""

    cpu_s: float
    elapsed_s: float
    round_trips: int | None
    statements: int | None


class Result(NamedTuple):
    """The cost of a job with the library and with a Session."""

    name: str
    ours: Cost
    plain: Cost

    @property
    def cpu_ratio(self) -> float:
        return self.ours.cpu_s / self.plain.cpu_s

    @property
    def elapsed_ratio(self) -> float:
        return self.ours.elapsed_s / self.plain.elapsed_s

    def list_figures(self) -> list[Figure]:
        """Return the CPU ratio, followed by the counts."""
        counts = {"round trips": self.ours.round_trips, "statements": self.ours.statements}
        return [
            Figure(f"{self.name}: CPU ratio", self.cpu_ratio, Margin.JOB_CPU, GOALS.get(self.name)),
            *(
                Figure(f"{self.name}: {unit}", count, Margin.COUNT)
                for unit, count in counts.items()
                if count is not None
            ),
        ]


class _Timing(NamedTuple):
    cpu_s: float
    elapsed_s: float


class _Observation(NamedTuple):
    values: list[object]
    digests: dict[str, int | None]
    traffic: protocol.Traffic


def _read_cpu() -> float:
    """Return the CPU seconds of this process and of its finished children, which some start-up jobs create."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _check_equal_work(job: Job, ours: _Observation, plain: _Observation) -> None:
    for number, (value, plain_value) in enumerate(zip(ours.values, plain.values, strict=True), start=1):
        if value != plain_value:
            values = f"{reprlib.repr(value)}, but the Session's returned {reprlib.repr(plain_value)}"
            raise UnequalWorkError(f"{job.name}: call {number} returned {values}")
    if tables := [table for table, digest in ours.digests.items() if digest != plain.digests[table]]:
        raise UnequalWorkError(f"{job.name}: the library and the Session left different rows in {', '.join(tables)}")


def _summarize(job: Job, rounds: list[_Timing], traffic: protocol.Traffic) -> Cost:
    cpu_s = min(timing.cpu_s for timing in rounds) / job.calls
    elapsed_s = min(timing.elapsed_s for timing in rounds) / job.calls
    if not job.is_traced:
        return Cost(cpu_s, elapsed_s, round_trips=None, statements=None)
    return Cost(cpu_s, elapsed_s, round(traffic.round_trips / job.calls), round(traffic.statements / job.calls))


@dataclass(frozen=True)
class Meter:
    """Measures jobs. It seeds the tables through `connection`, and runs async sides in `runner`."""

    connection: psycopg.Connection[Any]
    runner: asyncio.Runner

    def measure(self, job: Job, seconds: float) -> Result:
        """Alternate between the sides for `seconds` of CPU time, and return the cost of their fastest rounds."""
        our_rounds = []
        plain_rounds = []
        deadline = _read_cpu() + seconds
        for number in range(1, MAX_ROUNDS + 1):
            our_rounds.append(self._time_round(job, job.ours))
            plain_rounds.append(self._time_round(job, job.plain))
            if number >= MIN_ROUNDS and _read_cpu() >= deadline:
                break
        # The trace comes last, so that its counts leave out connecting and the first preparation of statements.
        # Now and then, the library also inspects the schema, so the shorter of two traces counts.
        ours = min((self._observe_round(job, job.ours) for _ in range(2)), key=lambda observed: observed.traffic)
        plain = self._observe_round(job, job.plain)
        _check_equal_work(job, ours, plain)
        return Result(job.name, _summarize(job, our_rounds, ours.traffic), _summarize(job, plain_rounds, plain.traffic))

    def _time_round(self, job: Job, side: Side) -> _Timing:
        seed_tables(self.connection, job.rows)
        gc.collect()
        gc.freeze()  # During the round, the collector then scans only the objects that the job creates.
        cpu_start = _read_cpu()
        start = time.perf_counter()
        self._run_round(job, side)
        return _Timing(_read_cpu() - cpu_start, time.perf_counter() - start)

    def _observe_round(self, job: Job, side: Side) -> _Observation:
        seed_tables(self.connection, job.rows)
        gc.unfreeze()
        connections = protocol.find_connections() if job.is_traced else []
        values, traffic = protocol.trace(lambda: self._run_round(job, side), connections)
        return _Observation(values, digest_tables(self.connection), traffic)

    def _run_round(self, job: Job, side: Side) -> list[object]:
        numbers = range(1, job.calls + 1)
        if not inspect.iscoroutinefunction(side):
            return [side(number) for number in numbers]

        async def run_calls() -> list[object]:
            return [await side(number) for number in numbers]

        return self.runner.run(run_calls())
