"""Measure the disk space and WAL of nodes, heartbeats and messages, and calculate them for three mesh sizes."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from ulid import ULID

from benchmarks.harness import markdown
from benchmarks.harness.database import Database, durable_database
from benchmarks.harness.samples import CONTENT, NODE_STATE
from mesh_storage import Message, Node
from mesh_storage.aio import AsyncMeshStorage

SIZES = (1_000, 100_000, 1_000_000)
_BATCH = 1_000
_CLAIMED = 50
_TASKS = 256
_NODES = 50_000
_DAY_S = 86_400
_GIB = 2**30


@dataclass(frozen=True)
class Measured:
    """The measured storage cost."""

    node_bytes: float
    """The size in bytes of a node and its state, including indexes."""
    message_bytes: float
    """The stored size in bytes of a delivered message with 129 bytes of content, including indexes."""
    heartbeat_wal: float
    """Bytes of WAL written per heartbeat."""
    message_wal: float
    """Bytes of WAL written per message, from sending to acknowledgment."""


@dataclass(frozen=True)
class Load:
    """The load that a mesh of a given size puts on the server."""

    nodes: int
    heartbeats: float
    """Heartbeats per second."""
    messages: float
    """Messages per second."""

    @classmethod
    def of(cls, nodes: int, heartbeat_s: float, messages_a_minute: float) -> Load:
        """Compute the load from the node count, the heartbeat interval and each node's messages per minute."""
        return cls(nodes, nodes / heartbeat_s, nodes * messages_a_minute / 60)


def measure(database: Database, seconds: float) -> Measured:
    """Measure heartbeats and messages for `seconds` each, starting with empty tables and a fresh checkpoint."""
    storage = database.storage

    node_ids: list[str] = []

    def register(numbers: Sequence[int]) -> None:
        with storage.begin() as uow:
            nodes = uow.nodes.add_many(Node(name=f"gateway-{number}", ip_address="10.0.0.1") for number in numbers)
            uow.node_states.put_many({node.id: NODE_STATE for node in nodes})
        node_ids.extend(node.id for node in nodes)

    def deliver() -> None:
        # Full-length ids and scattered receivers make the indexes as large as they are in a real fleet.
        receivers = random.sample(node_ids, _BATCH)
        storage.messages.send_many(
            Message(id=str(ULID()), from_node=node_ids[0], to_node=receiver, content=CONTENT) for receiver in receivers
        )
        for start in range(0, _BATCH, _CLAIMED):
            claimed = storage.messages.claim(receivers[start : start + _CLAIMED], limit=_CLAIMED, lease=600)
            storage.messages.ack(claimed)

    database.fill(0)
    for start in range(0, _NODES, _BATCH):
        register(range(start, start + _BATCH))
    node_bytes = _size(database, "nodes", "mesh_node_state") / _NODES
    heartbeat_wal = asyncio.run(_heartbeats(database, node_ids, seconds))
    before = _size(database, "mesh_messages")
    message_wal = _repeat(database, deliver, seconds)
    message_bytes = (_size(database, "mesh_messages") - before) / storage.messages.count()
    return Measured(node_bytes, message_bytes, heartbeat_wal, message_wal)


async def _heartbeats(database: Database, node_ids: Sequence[str], seconds: float) -> float:
    """Make one direct call per heartbeat, and return the WAL bytes per heartbeat."""
    # Nodes do not report in the order of their rows.
    names = itertools.cycle(random.sample(node_ids, len(node_ids)))

    async def caller(deadline: float) -> int:
        done = 0
        while time.perf_counter() < deadline:
            await storage.node_states.put(next(names), NODE_STATE)
            done += 1
        return done

    async def run(duration: float) -> int:
        deadline = time.perf_counter() + duration
        return sum(await asyncio.gather(*(caller(deadline) for _ in range(_TASKS))))

    async with AsyncMeshStorage.open(database.url) as storage:
        await run(seconds / 10)  # Open the connections and prepare the statements.
        wal = _wal(database)
        done = await run(seconds)
        return (_wal(database) - wal) / done


def _repeat(database: Database, work: Callable[[], None], seconds: float) -> float:
    """Repeat `work`, which handles one batch, and return the WAL bytes per item."""
    work()
    wal = _wal(database)
    deadline = time.perf_counter() + seconds
    done = 0
    while not done or time.perf_counter() < deadline:
        work()
        done += _BATCH
    return (_wal(database) - wal) / done


def _wal(database: Database) -> int:
    with database.connection(autocommit=True) as connection:
        return int(connection.execute("SELECT pg_current_wal_insert_lsn() - '0/0'").fetchall()[0][0])


def _size(database: Database, *tables: str) -> int:
    with database.connection(autocommit=True) as connection:
        query = "SELECT sum(pg_total_relation_size(name::regclass)) FROM unnest(%s::text[]) AS name"
        return int(connection.execute(query, [list(tables)]).fetchall()[0][0])


def table(measured: Measured, loads: Sequence[Load]) -> str:
    """Return the sizes as Markdown."""
    head = (
        "| nodes | heartbeats per second | messages per second | node tables | messages per day | "
        "message storage per day | WAL per day |\n| --- | --- | --- | --- | --- | --- | --- |"
    )
    return "\n".join([head, *(_line(measured, load) for load in loads)])


def _line(measured: Measured, load: Load) -> str:
    messages = load.messages * _DAY_S
    wal = _DAY_S * (load.heartbeats * measured.heartbeat_wal + load.messages * measured.message_wal)
    columns = [
        f"{load.nodes:,}",
        f"{load.heartbeats:,.0f}",
        f"{load.messages:,.0f}",
        f"{load.nodes * measured.node_bytes / _GIB:,.3f} GiB",
        f"{messages:,.0f}",
        f"{messages * measured.message_bytes / _GIB:,.1f} GiB",
        f"{wal / _GIB:,.1f} GiB",
    ]
    return f"| {' | '.join(columns)} |"


def update_page(page: str, measured: Measured, loads: Sequence[Load]) -> str:
    """Return the text of docs/scaling.md with new tables."""
    sizes = {
        "a node with its state, including indexes": measured.node_bytes,
        "a message, including indexes": measured.message_bytes,
        "WAL for a heartbeat": measured.heartbeat_wal,
        "WAL for sending, claiming and acknowledging a message": measured.message_wal,
    }
    rows = [[name, f"{size:,.0f}"] for name, size in sizes.items()]
    page = markdown.replace_table(page, "sizes", markdown.table(["Item", "Bytes"], rows))
    return markdown.replace_table(page, "disk", table(measured, loads))


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the measurements or load saved results, then print the table and optionally update the page."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.disk", description=__doc__)
    parser.add_argument("--seconds", type=float, default=10.0, help="seconds to measure each workload (%(default)s)")
    parser.add_argument(
        "--heartbeat", type=float, default=30.0, help="seconds between a node's heartbeats (%(default)s)"
    )
    parser.add_argument("--messages", type=float, default=1.0, help="messages per node per minute (%(default)s)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the measurements as JSON")
    parser.add_argument(
        "--figures", type=Path, metavar="FILE", help="load a file written by --json instead of measuring"
    )
    parser.add_argument("--page", type=Path, metavar="FILE", help="update the results in FILE (docs/scaling.md)")
    given = parser.parse_args(arguments)
    if given.figures is not None:
        measured = Measured(**json.loads(given.figures.read_text()))
    else:
        with durable_database() as database:
            measured = measure(database, given.seconds)
    loads = [Load.of(nodes, given.heartbeat, given.messages) for nodes in SIZES]
    print(table(measured, loads))
    if given.json is not None:
        given.json.write_text(json.dumps(asdict(measured), indent=2) + "\n")
    if given.page is not None:
        given.page.write_text(update_page(given.page.read_text(), measured, loads))


if __name__ == "__main__":
    main()
