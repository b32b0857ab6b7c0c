"""Project a Citus cluster's capacity from a run at equal load per server, with a single server as the control."""

import argparse
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from benchmarks.fleet.client import Client
from benchmarks.fleet.plan import Plan
from benchmarks.fleet.report import EventCpu
from benchmarks.fleet.run import ClientGroup, divide_cpu, set_up_database
from benchmarks.fleet.server import start_citus
from benchmarks.harness import markdown, processes
from tools.archives import ROOT
from tools.citus_cluster import ClusterError

DESIGNS = {
    "partitioned": "One shard for each process, `citus_direct`",
    "mixed": "All shards in each process, `citus_direct`",
    "coordinator": "One shard for each process, through the coordinator",
}
_WARM_UP_S = 20
"""The first maintenance has run by then, and opened the coordinator's connections to the workers."""


@dataclass(frozen=True)
class Run:
    """The CPU per event of a cluster, and of the single server that ran at the same time."""

    design: str
    nodes: int
    """The nodes for each worker, and for the single server."""
    tick: float
    control: EventCpu
    cluster: EventCpu

    @property
    def capacity(self) -> float:
        """The fleet at which the busiest server is saturated, as a multiple of the single server's."""
        return self.control.server / max(self.cluster.server, *self.cluster.workers)

    @property
    def ceiling(self) -> float:
        """The capacity with unlimited workers."""
        return self.control.server / self.cluster.server


_RUNS = TypeAdapter(list[Run])


class _Side:
    """The servers and the processes of one fleet."""

    def __init__(self, stack: ExitStack, plan: Plan) -> None:
        self._servers = stack.enter_context(start_citus(plan.workers or 0, shards=plan.processes))
        service_url, _ = set_up_database(self._servers.url, plan, ROOT, is_local=True)
        self.clients = ClientGroup(stack, service_url, plan, ROOT)
        self.clients.call(Client.warm_up)
        self.clients.call(Client.connect)
        self._before: list[float] = []

    def _read_cpu(self) -> list[float]:
        return [self.clients.read_cpu(), *map(processes.cpu, self._servers.pids)]

    def begin(self) -> None:
        self.clients.take_sample(after=0)
        self._before = self._read_cpu()

    def finish(self) -> EventCpu:
        sample = self.clients.take_sample(after=0)
        client, *servers = (end - start for start, end in zip(self._before, self._read_cpu(), strict=True))
        cost = divide_cpu(client, servers, sample)
        if cost is None or sample.errors:
            sys.exit(f"the run was too short, or had errors: {sample.describe()}; raise --seconds, or lower --nodes")
        print(f"{cost.describe()}; {sample.describe_latencies()}", flush=True)
        return cost


def measure(design: str, *, workers: int, nodes: int, seconds: int, tick: float) -> Run:
    """Run a cluster and a single server together, so that both meet the same state of the machine."""
    duration = 2 * (seconds + _WARM_UP_S)  # The commands must not run out during the measurement.
    control = Plan("library", nodes, duration, workers=0, features=("tokens", "metrics"), cache_tokens=True, tick=tick)
    cluster = replace(
        control,
        nodes=nodes * workers,
        processes=workers,
        workers=workers,
        direct=design != "coordinator",
        partitioned=design != "mixed",
    )
    with ExitStack() as stack:
        sides = [_Side(stack, plan) for plan in (control, cluster)]
        for side in sides:
            side.clients.call(Client.start, time.monotonic())
        time.sleep(_WARM_UP_S)
        for side in sides:
            side.begin()
        time.sleep(seconds)
        return Run(design, nodes, tick, *(side.finish() for side in sides))


def format_table(runs: Sequence[Run]) -> str:
    """Return one row for each kind of run, with the medians of its repetitions."""
    kinds: dict[tuple[str, int, int, float], list[Run]] = {}
    for run in runs:
        kinds.setdefault((run.design, len(run.cluster.workers), run.nodes, run.tick), []).append(run)
    rows = []
    for (design, workers, nodes, tick), repeated in kinds.items():
        figures = [
            (run.control.server, max(run.cluster.workers), run.cluster.server, run.capacity, run.ceiling)
            for run in repeated
        ]
        *costs, capacity, ceiling = map(statistics.median, zip(*figures, strict=True))
        row = [DESIGNS[design], f"every {tick:g} s" if tick else "evenly"]
        row += [f"{workers} \N{MULTIPLICATION SIGN} {nodes:,}", str(len(repeated))]
        rows.append([*row, *(f"{cost:,.0f} µs" for cost in costs), f"{capacity:.2f}", f"{ceiling:.1f}"])
    head = ["Design", "Events arrive", "Nodes", "Runs", "Single server", "Busiest worker", "Coordinator"]
    return markdown.table([*head, "Projected capacity", "Projected ceiling"], rows, text_columns=2)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print its table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet.scale_out", description=__doc__)
    add = parser.add_argument
    add("--design", choices=DESIGNS, default="partitioned", help="how the processes use the shards (%(default)s)")
    add("--workers", type=int, default=4, help="the number of workers, shards and processes (%(default)s)")
    add("--nodes", type=int, default=5000, help="the nodes for each worker, and for the control (%(default)s)")
    add("--seconds", type=int, default=30, help="the duration of a measurement (%(default)s)")
    add("--tick", type=float, default=0.2, help="the seconds between bursts of events, or 0 for none (%(default)s)")
    add("--repeat", type=int, default=1, help="the number of runs (%(default)s)")
    add("--json", type=Path, metavar="FILE", help="add the runs to FILE")
    add("--page", type=Path, metavar="FILE", help="only update the table in FILE from --json")
    given = parser.parse_args(arguments)
    if min(given.workers, given.seconds, given.repeat) < 1 or given.nodes < 100 * given.workers or given.tick < 0:
        parser.error("--workers, --seconds and --repeat must be at least 1, --tick 0, and --nodes 100 per worker")
    runs = _RUNS.validate_json(given.json.read_bytes()) if given.json and given.json.exists() else []
    if given.page:
        if not runs:
            parser.error("--page only reads saved results: pass an existing file as --json")
        given.page.write_text(markdown.replace_table(given.page.read_text(), "workers", format_table(runs)))
        return
    for _ in range(given.repeat):
        run = measure(given.design, workers=given.workers, nodes=given.nodes, seconds=given.seconds, tick=given.tick)
        print(f"projected capacity {run.capacity:.2f}, ceiling {run.ceiling:.1f}", flush=True)
        runs.append(run)
        if given.json:
            given.json.write_bytes(_RUNS.dump_json(runs, indent=1) + b"\n")
    print(format_table(runs))


if __name__ == "__main__":
    try:
        main()
    except ClusterError as error:
        sys.exit(str(error))
