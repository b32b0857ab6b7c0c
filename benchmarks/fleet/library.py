"""A fleet service that makes one direct call of the library for each event."""

from collections.abc import AsyncGenerator, Awaitable
from contextlib import asynccontextmanager

import psycopg
from pydantic import SecretStr

from benchmarks.fleet.plan import LEASE_S, LOST_AFTER_S, NODE_ID_SQL, PROBES, RETRY_WITHIN_S, Plan, format_node_id
from benchmarks.harness.samples import CONTENT
from mesh_storage import Delivery, MeshStorage, Message, Settings, schema
from mesh_storage.aio import AsyncMeshStorage

_REGISTER = f"""
    INSERT INTO nodes (node_id, node_name, ip_address)
    SELECT {NODE_ID_SQL}, 'device-' || number, '10.0.0.1' FROM generate_series(0, %(nodes)s::int - 1) AS number
"""
# Offline nodes fell silent at different times, so each `mark_lost` in the first 90 s finds some.
INITIAL_STATES = f"""
    SELECT {NODE_ID_SQL}, '{{"load": 0}}',
        now() - interval '1 s' * CASE WHEN number < %(online)s THEN 0 ELSE mod(number, {LOST_AFTER_S}) END
    FROM generate_series(0, %(nodes)s::int - 1) AS number
"""


class LibraryService:
    """The library's side. Its methods return the library's awaitables, so that a waiting node has no extra frame."""

    ACKNOWLEDGED = "SELECT message_id FROM mesh_outcomes WHERE state = 'done' AND message_id NOT LIKE 'rollout-%'"

    def __init__(self, storage: AsyncMeshStorage, plan: Plan) -> None:
        view = storage.with_options(within=RETRY_WITHIN_S) if plan.soak else storage
        self._storage = storage
        self._messages = view.messages
        self._states = view.node_states
        self._key = plan.ordering_key
        self._is_distributed = bool(plan.workers)

    @staticmethod
    def populate(url: str, plan: Plan) -> None:
        """Create the tables, register the nodes, and queue two commands for each offline node."""
        schema.upgrade(url)
        sizes = {"nodes": plan.nodes, "online": plan.online}
        with psycopg.connect(url) as connection:
            connection.execute(_REGISTER, {"nodes": plan.nodes + PROBES})
            connection.execute(f"INSERT INTO mesh_node_state (node_id, state, updated_at) {INITIAL_STATES}", sizes)
        offline = [format_node_id(number) for number in range(plan.online, plan.nodes)]
        with MeshStorage.open(url) as storage:
            for start in range(0, len(offline), 5000):
                nodes = offline[start : start + 5000]
                for turn in range(2):
                    if plan.workers or "tenants" in plan.features:
                        storage.messages.send_many(_address_separately(f"old-{turn}", nodes, CONTENT))
                    else:
                        message = Message(id=f"old-{turn}-{start}", from_node="api", to_node="fleet", content=CONTENT)
                        storage.messages.send(message, receivers=nodes, key=plan.ordering_key)

    @classmethod
    @asynccontextmanager
    async def open(cls, url: str, plan: Plan) -> AsyncGenerator[LibraryService]:
        """Open a storage with the plan's settings."""
        async with AsyncMeshStorage.open(settings=build_settings(url, plan)) as storage:
            yield cls(storage, plan)

    def record_heartbeat(self, node: str, load: float) -> Awaitable[object]:
        """Merge the load into the node's state."""
        return self._states.merge(node, {"load": load})

    def send(self, command_id: str, node: str, content: bytes) -> Awaitable[object]:
        """Queue a command for one node."""
        message = Message(id=command_id, from_node="api", to_node=node, content=content)
        return self._messages.send(message, key=self._key)

    def broadcast(self, command_id: str, nodes: list[str], content: bytes) -> Awaitable[object]:
        """Queue a command for many nodes."""
        if self._is_distributed:
            return self._messages.send_many(_address_separately(command_id, nodes, content))
        message = Message(id=command_id, from_node="api", to_node="fleet", content=content)
        return self._messages.send(message, receivers=nodes, key=self._key)

    def claim(self, node: str, wait: float) -> Awaitable[list[Delivery]]:
        """Wait for the node's next command, and lease it."""
        return self._messages.claim(node, wait=wait, lease=LEASE_S)

    async def acknowledge(self, node: str, claim: Delivery) -> bytes:
        """Store the result of a command, and return the command's content."""
        await self._messages.ack(claim.receipt, receiver=node, result=b"ok")
        return claim.message.content

    async def mark_lost(self) -> int:
        """Mark silent nodes, and return their number."""
        return len(await self._states.mark_lost(LOST_AFTER_S, limit=10_000))

    def maintain(self) -> Awaitable[object]:
        """Delete expired rows, and messages that are older than a week."""
        return self._storage.maintain(messages_older_than=7 * 86_400)


def build_settings(url: str, plan: Plan) -> Settings:
    """Return the default settings, with the plan's path to the Citus workers."""
    if plan.direct:  # Earlier releases do not have this setting.
        return Settings(url=SecretStr(url), citus_direct=True)
    return Settings(url=SecretStr(url)) if plan.notify else Settings(url=SecretStr(url), notify=False)


def _address_separately(command_id: str, nodes: list[str], content: bytes) -> list[Message]:
    """Return one message for each node, because a message on Citus has only one receiver."""
    return [Message(id=f"{command_id}-{node}", from_node="api", to_node=node, content=content) for node in nodes]
