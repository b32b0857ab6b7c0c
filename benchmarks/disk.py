"""Measure the disk space and WAL of nodes, heartbeats and messages, and calculate them for three mesh sizes."""

import argparse
import asyncio
import json
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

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
_HISTORY = 200
"""Stored messages per node. From about 100, each node writes to its own page in both indexes on the receiver."""
_STEP_S = 30
_CHECKPOINT_S = 300
_SERVER = ("checkpoint_timeout=1d", "max_wal_size=100GB", "shared_buffers=1GB")  # No automatic checkpoints.
_DAY_S = 86_400
_GIB = 2**30

# The indexes stay in place, because rebuilding them would leave fuller pages than a service does.
_STORE_HISTORY = """
    INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp, queued)
    SELECT lpad((turn * %(count)s::int + position)::text, 26, '0'), 'api', node, %(content)s, 1700000000 + turn, true
    FROM (SELECT %(turn)s::int AS turn) AS turns, unnest(%(nodes)s::text[]) WITH ORDINALITY AS fleet (node, position)
"""


@dataclass(frozen=True)
class Measured:
    """The storage cost in bytes. WAL assumes a checkpoint every 5 minutes, or every 30 s for `frequent` figures."""

    node_bytes: float
    """The size of a node and its state, including indexes."""
    message_bytes: float
    """The size of a delivered message with 129 bytes of content, including indexes."""
    result_bytes: float
    stored: int
    """The number of old messages behind `message_wal`."""
    heartbeat_wal: float
    heartbeat_wal_frequent: float
    message_wal: float
    """The WAL for sending a message, claiming it, and acknowledging it with a result."""
    message_wal_frequent: float
    empty_wal: float
    """The same as `message_wal`, without old messages."""
    empty_wal_frequent: float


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


def measure(database: Database, seconds: float, stored: int) -> Measured:
    """Measure the size of the messages sent in `seconds`, and the WAL without and with `stored` old messages."""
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
    before = _size(database, "mesh_messages")
    deadline = time.perf_counter() + seconds
    deliver()
    while time.perf_counter() < deadline:
        deliver()
    message_bytes = (_size(database, "mesh_messages") - before) / storage.messages.count()

    fleet = node_ids[: stored // _HISTORY]
    _replace_history(database, fleet, 0)
    _, empty = asyncio.run(_play_checkpoints(database, fleet, 1))
    _replace_history(database, fleet, stored // len(fleet))
    stored = storage.messages.count()
    heartbeats, messages = asyncio.run(_play_checkpoints(database, fleet, 2))
    steps = _CHECKPOINT_S // _STEP_S
    return Measured(
        node_bytes=node_bytes,
        message_bytes=message_bytes,
        result_bytes=_size(database, "mesh_outcomes") / (storage.messages.count() - stored),
        stored=stored,
        heartbeat_wal=fmean(heartbeats),
        heartbeat_wal_frequent=fmean(heartbeats[::steps]),
        message_wal=fmean(messages),
        message_wal_frequent=fmean(messages[::steps]),
        empty_wal=fmean(empty),
        empty_wal_frequent=empty[0],
    )


def _replace_history(database: Database, fleet: Sequence[str], per_node: int) -> None:
    with database.connection(autocommit=True) as connection:
        connection.execute("TRUNCATE mesh_messages, mesh_deliveries, mesh_outcomes")
        for turn in range(per_node):
            nodes = random.choices(fleet, k=len(fleet))
            connection.execute(_STORE_HISTORY, {"turn": turn, "count": len(nodes), "nodes": nodes, "content": CONTENT})
        connection.execute("VACUUM ANALYZE mesh_messages")


async def _play_checkpoints(database: Database, fleet: Sequence[str], count: int) -> tuple[list[float], list[float]]:
    """Play the traffic of `count` checkpoint intervals, and return each step's WAL per heartbeat and per message.

    WAL depends on the calls between two checkpoints and not on their pace, so the traffic runs at full speed.
    """

    async def record_heartbeat(node: str) -> None:
        await storage.node_states.merge(node, {"load": random.random()})

    async def deliver(node: str) -> None:
        await storage.messages.send(Message(id=str(ULID()), from_node="api", to_node=node, content=CONTENT))
        (delivery,) = await storage.messages.claim(node, wait=60, lease=600)
        await storage.messages.ack(delivery.receipt, receiver=node, result=b"ok")

    async def measure_wal(call: Callable[[str], Awaitable[None]], nodes: Sequence[str]) -> float:
        before = _wal(database)
        for start in range(0, len(nodes), _TASKS):
            await asyncio.gather(*map(call, nodes[start : start + _TASKS]))
        return (_wal(database) - before) / len(nodes)

    heartbeats = []
    messages = []
    async with AsyncMeshStorage.open(database.url) as storage:
        for _ in range(count):
            with database.connection(autocommit=True) as connection:
                connection.execute("CHECKPOINT")
            for _ in range(_CHECKPOINT_S // _STEP_S):
                heartbeats.append(await measure_wal(record_heartbeat, random.sample(fleet, len(fleet))))
                messages.append(await measure_wal(deliver, random.choices(fleet, k=len(fleet) // 2)))
    return heartbeats, messages


def _wal(database: Database) -> int:
    with database.connection(autocommit=True) as connection:
        return int(connection.execute("SELECT pg_current_wal_insert_lsn() - '0/0'").fetchall()[0][0])


def _size(database: Database, *tables: str) -> int:
    with database.connection(autocommit=True) as connection:
        query = "SELECT sum(pg_total_relation_size(name::regclass)) FROM unnest(%s::text[]) AS name"
        return int(connection.execute(query, [list(tables)]).fetchall()[0][0])


def table(measured: Measured, loads: Sequence[Load]) -> str:
    """Return the sizes as Markdown."""
    head = ["Nodes", "Node tables", "Messages and results per day", "WAL per day, checkpoints every 5 min"]
    head += ["`max_wal_size` for that", "WAL per day, checkpoints every 30 s"]
    return markdown.table(head, [_format_row(measured, load) for load in loads], text_columns=0)


def _format_row(measured: Measured, load: Load) -> list[str]:
    wal = load.heartbeats * measured.heartbeat_wal + load.messages * measured.message_wal
    frequent = load.heartbeats * measured.heartbeat_wal_frequent + load.messages * measured.message_wal_frequent
    sizes = [
        _DAY_S * load.messages * (measured.message_bytes + measured.result_bytes),
        _DAY_S * wal,
        2 * _CHECKPOINT_S * wal,  # PostgreSQL starts a checkpoint at about half of max_wal_size.
        _DAY_S * frequent,
    ]
    nodes = f"{load.nodes * measured.node_bytes / _GIB:,.3f} GiB"
    return [f"{load.nodes:,}", nodes, *(f"{size / _GIB:,.1f} GiB" for size in sizes)]


def update_page(page: str, measured: Measured, loads: Sequence[Load]) -> str:
    """Return the text of a page with new tables."""
    sizes = {
        "a node with its state, including indexes": measured.node_bytes,
        "a message, including indexes": measured.message_bytes,
        "a short result, including its index": measured.result_bytes,
    }
    rows = [[name, f"{size:,.0f}"] for name, size in sizes.items()]
    tables = {"disk": table(measured, loads), "sizes": markdown.table(["Item", "Bytes"], rows)}
    wal = {
        "a heartbeat": (measured.heartbeat_wal, measured.heartbeat_wal_frequent),
        "a command, starting with no stored messages": (measured.empty_wal, measured.empty_wal_frequent),
        f"a command, with {measured.stored:,} stored messages": (measured.message_wal, measured.message_wal_frequent),
    }
    rows = [[name, *(f"{size:,.0f}" for size in pair)] for name, pair in wal.items()]
    head = ["Bytes of WAL for", "In the 5 min after a checkpoint", "In the first 30 s"]
    tables["wal"] = markdown.table(head, rows)
    return markdown.replace_tables(page, tables)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the measurements or load saved results, then print the table and optionally update the page."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.disk", description=__doc__)
    parser.add_argument("--seconds", type=float, default=10.0, help="seconds to measure message sizes (%(default)s)")
    parser.add_argument("--stored", type=int, default=20_000, help="old messages for measuring WAL (%(default)s)")
    parser.add_argument(
        "--heartbeat", type=float, default=30.0, help="seconds between a node's heartbeats (%(default)s)"
    )
    parser.add_argument("--messages", type=float, default=1.0, help="messages per node per minute (%(default)s)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the measurements as JSON")
    parser.add_argument(
        "--figures", type=Path, metavar="FILE", help="load a file written by --json instead of measuring"
    )
    parser.add_argument("--page", type=Path, metavar="FILE", help="update the generated tables in FILE")
    given = parser.parse_args(arguments)
    if given.stored < 2 * _HISTORY:
        parser.error(f"--stored must be at least {2 * _HISTORY}")
    if given.figures is not None:
        measured = Measured(**json.loads(given.figures.read_text()))
    else:
        with durable_database(_SERVER) as database:
            measured = measure(database, given.seconds, given.stored)
    loads = [Load.of(nodes, given.heartbeat, given.messages) for nodes in SIZES]
    print(table(measured, loads))
    if given.json is not None:
        given.json.write_text(json.dumps(asdict(measured), indent=2) + "\n")
    if given.page is not None:
        given.page.write_text(update_page(given.page.read_text(), measured, loads))


if __name__ == "__main__":
    main()
