"""Compare the latency of calls on a distributed database with their latency on a single server.

    python -m benchmarks.distributed ONE_SERVER DISTRIBUTED [--rounds N]

Both arguments are URLs of otherwise unused databases that have the schema deployed. The benchmark alternates between
the databases, so that other load on the machine affects both equally. It leaves messages and node states behind.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import time
from collections.abc import Callable, Sequence

from benchmarks.samples import CONTENT, NODE_STATE
from mesh_storage import MeshStorage, Message, UnitOfWork

_MANY = 1_000
_RECEIVERS = 100
_run = f"{time.time_ns():x}"
_numbers = itertools.count()


def _message() -> Message:
    number = next(_numbers)
    return Message(id=f"{_run}-{number}", from_node="a", to_node=f"node-{number % _RECEIVERS}", content=CONTENT)


def _many() -> list[Message]:
    return [_message() for _ in range(_MANY)]


def _deliver(uow: UnitOfWork) -> None:
    uow.messages.ack(uow.messages.claim("node-1", limit=10))


CALLS: dict[str, Callable[[UnitOfWork], object]] = {
    "store": lambda uow: uow.messages.store(_message()),
    "send": lambda uow: uow.messages.send(_message()),
    f"send_many of {_MANY:,}": lambda uow: uow.messages.send_many(_many()),
    "claim of 10, and ack": _deliver,
    "page of one receiver": lambda uow: uow.messages.page(to_node="node-1"),
    "page of all": lambda uow: uow.messages.page(),
    "node_states.put": lambda uow: uow.node_states.put("node-1", NODE_STATE),
    f"put_many of {_MANY:,}": lambda uow: uow.node_states.put_many({f"n-{n}": NODE_STATE for n in range(_MANY)}),
    "state.put": lambda uow: uow.state.put("key", CONTENT),
}
"""The calls to measure. Each call runs in a separate unit of work, and its time includes the commit."""


def measure(storages: Sequence[MeshStorage], rounds: int) -> dict[str, list[float]]:
    """Return the median duration in ms of each call in each database."""
    taken: dict[str, list[list[float]]] = {name: [[] for _ in storages] for name in CALLS}
    for number in range(-1, rounds):  # The first round only warms up connections and query plans.
        for (name, call), (index, storage) in itertools.product(CALLS.items(), enumerate(storages)):
            started = time.perf_counter()
            with storage.begin() as uow:
                call(uow)
            if number >= 0:
                taken[name][index].append((time.perf_counter() - started) * 1000)
    return {name: [*map(statistics.median, each)] for name, each in taken.items()}


def main(arguments: list[str] | None = None) -> None:
    """Run the measurements and print the results as a Markdown table."""
    parser = argparse.ArgumentParser(prog="benchmarks.distributed", description=__doc__)
    parser.add_argument(
        "urls", nargs=2, metavar="URL", help="the URLs of a single-server database and a distributed database"
    )
    parser.add_argument("--rounds", type=int, default=100, help="repetitions of each call (default: %(default)s)")
    given = parser.parse_args(arguments)
    one_server, distributed = given.urls
    with MeshStorage.open(one_server) as one, MeshStorage.open(distributed) as other:
        found = measure([one, other], given.rounds)
    print("| call | one server | distributed | ratio |\n| --- | ---: | ---: | ---: |")
    for name, (before, after) in found.items():
        print(f"| `{name}` | {before:.2f} ms | {after:.2f} ms | {after / before:.1f} |")


if __name__ == "__main__":
    main()
