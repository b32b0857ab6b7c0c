"""Record what a worker's outage does to the nodes of that worker, and to the nodes of the other workers."""

from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from time import monotonic

import psycopg

from benchmarks.fleet.library import LibraryService, build_settings
from benchmarks.fleet.plan import COMMAND_CONTENT, NODE_ID_SQL, Plan
from benchmarks.fleet.sample import Sample
from mesh_storage import Delivery
from mesh_storage.aio import AsyncMeshStorage

# Citus is asked directly, so that the result does not depend on the library's own map of the shards.
_ON_LAST_WORKER = f"""
    SELECT node FROM (SELECT {NODE_ID_SQL} AS node FROM generate_series(0, %s::int - 1) AS number) AS fleet
    JOIN pg_dist_placement ON shardid = get_shard_id_for_distribution_column(%s::regclass, node::varchar)
    WHERE groupid = (SELECT max(groupid) FROM pg_dist_node)
"""


@dataclass
class OutageLog:
    """The calls of one client process, by the worker that stores their rows."""

    killed: Sample = field(default_factory=Sample)
    others: Sample = field(default_factory=Sample)
    heartbeats: set[tuple[str, str]] = field(default_factory=set)
    """The node and the state key of each successful heartbeat."""
    acknowledged: set[str] = field(default_factory=set)
    sends: dict[str, tuple[float, float]] = field(default_factory=dict)
    """The times between which each command committed, for the order audit."""
    claims: dict[str, list[tuple[float, list[str]]]] = field(default_factory=dict)
    """The time and the commands of each claim by node, for the order audit."""


class OutageService(LibraryService):
    """The library's service with a log of its calls, for a run in which the last worker is killed."""

    def __init__(self, storage: AsyncMeshStorage, plan: Plan, nodes: set[str], receivers: set[str]) -> None:
        super().__init__(storage, plan)
        self.log = OutageLog()
        self._killed_nodes = nodes
        self._killed_receivers = receivers

    @classmethod
    @asynccontextmanager
    async def open(cls, url: str, plan: Plan) -> AsyncGenerator[LibraryService]:
        """Find the last worker's nodes and receivers, and open a storage with the plan's settings."""
        nodes = _find_on_last_worker(url, "mesh_node_state", plan)
        receivers = _find_on_last_worker(url, "mesh_messages", plan)
        async with AsyncMeshStorage.open(settings=build_settings(url, plan)) as storage:
            yield cls(storage, plan, nodes, receivers)

    async def record_heartbeat(self, node: str, load: float) -> None:
        """Merge the load and a unique key, so that a later heartbeat cannot hide the loss of this one."""
        sample = self.log.killed if node in self._killed_nodes else self.log.others
        started = monotonic()
        key = f"at {started}"
        await count_errors(sample, "heartbeat", self._states.merge(node, {"load": load, key: True}))
        sample.heartbeats.record(monotonic() - started)
        self.log.heartbeats.add((node, key))

    def send(self, command_id: str, node: str, content: bytes) -> Awaitable[object]:
        """Queue a command for one node."""
        return count_errors(self._choose_sample(node), "send", super().send(command_id, node, content))

    def claim(self, node: str, wait: float) -> Awaitable[list[Delivery]]:
        """Wait for the node's next command, and lease it."""
        return count_errors(self._choose_sample(node), "claim", super().claim(node, wait))

    async def acknowledge(self, node: str, claim: Delivery) -> bytes:
        """Store the result of a command, and return the command's content."""
        sample = self._choose_sample(node)
        content = await count_errors(sample, "ack", super().acknowledge(node, claim))
        _, due = COMMAND_CONTENT.unpack(content)
        sample.commands.record(monotonic() - due)
        self.log.acknowledged.add(claim.message.id)
        return content

    def _choose_sample(self, receiver: str) -> Sample:
        return self.log.killed if receiver in self._killed_receivers else self.log.others


def _find_on_last_worker(url: str, table: str, plan: Plan) -> set[str]:
    with psycopg.connect(url) as connection:
        return {node for (node,) in connection.execute(_ON_LAST_WORKER, (plan.online, table))}


async def count_errors[T](sample: Sample, name: str, call: Awaitable[T]) -> T:
    """Await a call, and add its error to the sample if it fails."""
    try:
        return await call
    except Exception as error:
        sample.errors[f"{name}: {type(error).__name__}"] += 1
        raise


def count_lost(url: str, logs: Sequence[OutageLog]) -> tuple[int, int]:
    """Count the successful heartbeats and the successful acknowledgements that the database does not reflect."""
    with psycopg.connect(url, autocommit=True) as connection:
        stored = set(connection.execute("SELECT node_id, jsonb_object_keys(state) FROM mesh_node_state"))
        done = {id_ for (id_,) in connection.execute(LibraryService.ACKNOWLEDGED)}
        done -= {id_ for (id_,) in connection.execute("SELECT message_id FROM mesh_deliveries")}
    return sum(len(log.heartbeats - stored) for log in logs), sum(len(log.acknowledged - done) for log in logs)
