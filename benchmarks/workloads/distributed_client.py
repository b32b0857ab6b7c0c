"""The client process of `benchmarks.distributed`. It uses only the public API, so that it can run on any release."""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import mesh_storage
from benchmarks.harness import processes
from benchmarks.harness.samples import CONTENT, NODE_STATE, new_number
from mesh_storage.aio import AsyncMeshStorage

NODES = [f"node-{number}" for number in range(10_240)]


class Operation(NamedTuple):
    """A measured operation, and the number of nodes that it covers."""

    run: Callable[[AsyncMeshStorage, list[str]], Awaitable[object]]
    size: int = 1


async def _deliver(storage: AsyncMeshStorage, nodes: list[str], result: bytes | None = None) -> None:
    (node,) = nodes
    message = mesh_storage.Message(id=f"command-{next(new_number)}", from_node="api", to_node=node, content=CONTENT)
    await storage.messages.send(message)
    (delivery,) = await storage.messages.claim(node)
    await storage.messages.ack(delivery.receipt, receiver=node, result=result)


OPERATIONS = {
    "heartbeat with `put`": Operation(lambda storage, nodes: storage.node_states.put(nodes[0], NODE_STATE)),
    "heartbeat with `merge`": Operation(lambda storage, nodes: storage.node_states.merge(nodes[0], {"load": 0.5})),
    "`send`, `claim` and `ack`": Operation(_deliver),
    "`send`, `claim` and `ack` with a result": Operation(partial(_deliver, result=b"ok")),
    "`put_many` of 128": Operation(
        lambda storage, nodes: storage.node_states.put_many(dict.fromkeys(nodes, NODE_STATE)), size=128
    ),
}


async def _repeat(storage: AsyncMeshStorage, operation: Operation, tasks: int, seconds: float) -> int:
    """Run an operation for `tasks` nodes at a time, and return how often it ran. No two tasks share a node."""
    groups = [NODES[start : start + operation.size] for start in range(0, len(NODES), operation.size)]
    tasks = max(1, tasks // operation.size)
    deadline = time.monotonic() + seconds

    async def work(index: int) -> int:
        own = itertools.cycle(groups[index::tasks])
        count = 0
        while count == 0 or time.monotonic() < deadline:
            await operation.run(storage, next(own))
            count += 1
        return count

    return sum(await asyncio.gather(*map(work, range(tasks))))


async def _measure(url: str, pids: Sequence[int], tasks: int, seconds: float) -> dict[str, list[float]]:
    """Return the CPU per operation in µs, of this process and of each server."""

    def read_cpu() -> list[float]:
        return [time.process_time(), *map(processes.cpu, pids)]

    costs = {}
    async with AsyncMeshStorage.open(url) as storage:
        for name, operation in OPERATIONS.items():
            await _repeat(storage, operation, tasks, seconds * 2 / 3)  # Warm up the connections and the query plans.
            before = read_cpu()
            count = await _repeat(storage, operation, tasks, seconds)
            costs[name] = [(end - start) * 1e6 / count for start, end in zip(before, read_cpu(), strict=True)]
    return costs


if __name__ == "__main__":
    if Path(mesh_storage.__file__).parents[1] != Path.cwd():
        sys.exit(f"imported {mesh_storage.__file__} instead of the release in {Path.cwd()}: check PYTHONPATH")
    logging.disable(logging.WARNING)  # A saturated pool would log every call as slow.
    print(json.dumps(asyncio.run(_measure(**json.load(sys.stdin)))))
