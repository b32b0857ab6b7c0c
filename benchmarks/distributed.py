"""Measure the CPU per operation of concurrent direct calls, on a local Citus cluster and on a single server.

A previous release runs on the same servers and databases, which have this tree's schema. `put_many` runs in one task
for every 128 tasks of the other operations, so that the same number of rows is in flight.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import psycopg

from benchmarks.fleet.server import LocalServers, create_database, start_citus
from benchmarks.harness import markdown
from benchmarks.harness.releases import extract_release
from benchmarks.harness.samples import NODE_STATE
from benchmarks.workloads.distributed_client import NODES, OPERATIONS
from mesh_storage import MeshStorage, schema
from tools.archives import ROOT, MissingCommitError
from tools.citus_cluster import ClusterError

CURRENT = "this tree"

Costs = dict[str, dict[str, list[float]]]
"""The CPU in µs of the client, the coordinator and each worker, by release and operation."""


def measure(servers: LocalServers, releases: Mapping[str, Path], tasks: int, seconds: float) -> Costs:
    """Run the release in each directory on the same scratch database."""
    distributed = len(servers.pids) > 1
    costs: Costs = {}
    with create_database(servers.url, distributed=distributed) as url:
        schema.upgrade(url)
        with MeshStorage.open(url) as storage:
            storage.node_states.put_many(dict.fromkeys(NODES, NODE_STATE))
        if distributed:
            schema.distribute(url)
        for release, directory in releases.items():
            with psycopg.connect(url, autocommit=True) as connection:
                connection.execute("TRUNCATE mesh_messages, mesh_deliveries, mesh_outcomes")
                connection.execute("VACUUM (FULL, ANALYZE) mesh_node_state")
            output = subprocess.check_output(
                [sys.executable, "-m", "benchmarks.workloads.distributed_client"],
                input=json.dumps({"url": url, "pids": servers.pids, "tasks": tasks, "seconds": seconds}).encode(),
                cwd=directory,
                env={**os.environ, "PYTHONPATH": f"{directory}{os.pathsep}{ROOT}"},
            )
            costs[release] = json.loads(output)
    return costs


def format_table(by_workers: Mapping[int, Costs], against: str | None) -> str:
    """Return the costs with their ratios to a single server and to the previous release."""
    head = ["Operation", "Workers", "Release", "Client", "Coordinator", "All workers", "Total"]
    head.append("Coordinator / single server")
    if against:
        head.append(f"Total / {against}")
    rows = []
    for name in OPERATIONS:
        for count, costs in by_workers.items():
            for release in costs:
                client, coordinator, *workers = costs[release][name]
                total = sum(costs[release][name])
                row = [name, str(count or "single server"), release]
                row += (f"{cost:,.1f} µs" for cost in (client, coordinator, sum(workers), total))
                row.append(_format_ratio(coordinator, by_workers[0][release][name][1]))
                if against:
                    row.append(_format_ratio(total, sum(costs[against][name])))
                rows.append(row)
    return markdown.table(head, rows, text_columns=3)


def _format_ratio(cost: float, reference: float) -> str:
    return f"{cost / reference:.3f}" if reference else "not measured"


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the measurements and print the results as a Markdown table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.distributed", description=__doc__)
    add = parser.add_argument
    add("--against", metavar="REVISION", help="also measure this Git revision")
    add("--tasks", type=int, default=256, help="the number of concurrent tasks (%(default)s)")
    add("--workers", type=int, default=2, help="the number of workers, or 0 for only a single server (%(default)s)")
    add("--seconds", type=float, default=3, help="the duration of each measurement, after its warm-up (%(default)s)")
    given = parser.parse_args(arguments)
    if not 1 <= given.tasks <= len(NODES) or given.workers < 0 or given.seconds <= 0:
        parser.error(f"--tasks must be from 1 to {len(NODES):,}, --workers at least 0, and --seconds positive")
    by_workers = {}
    with ExitStack() as stack:
        previous = {given.against: stack.enter_context(extract_release(given.against))} if given.against else {}
        for workers in sorted({0, given.workers}):
            with start_citus(workers) as servers:
                by_workers[workers] = measure(servers, {**previous, CURRENT: ROOT}, given.tasks, given.seconds)
    print(format_table(by_workers, given.against))


if __name__ == "__main__":
    try:
        main()
    except (ClusterError, MissingCommitError) as error:
        sys.exit(str(error))
