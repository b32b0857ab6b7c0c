"""The day of mesh_day.py, in which the cities exchange their messages concurrently, through the async API.

    python examples/mesh_day_async.py [NETWORK.graphml] [--picture FILE.svg]

If MESH_STORAGE_URL is set, the script deploys the schema to that database and uses it. Otherwise it starts a temporary
database. The script can be run repeatedly on the same database.
"""

from __future__ import annotations

import asyncio

from mesh_day import BATCH, all_pairs, batches, main
from network import Network

from mesh_storage import MeshStorage, Node
from mesh_storage.aio import AsyncMeshStorage


async def exchange_concurrently(url: str, network: Network, nodes: dict[str, Node]) -> None:
    """Send all messages, and then receive them. Each task uses its own units of work."""
    async with AsyncMeshStorage.open(url) as storage:
        async with asyncio.TaskGroup() as group:
            for batch in batches(all_pairs(network), BATCH):
                group.create_task(storage.messages.send_many(batch))
        async with asyncio.TaskGroup() as group:
            for city, node in nodes.items():
                group.create_task(receive(storage, city, node))


async def receive(storage: AsyncMeshStorage, city: str, node: Node) -> None:
    """Claim the messages for a city, and commit their effects together with their acknowledgments."""
    while deliveries := await storage.messages.claim(city[:64], limit=BATCH):
        async with storage.begin() as uow:
            await uow.node_states.merge(node.id, {"greeted_by": deliveries[-1].message.from_node})
            await uow.messages.ack(deliveries)


def exchange(storage: MeshStorage, network: Network, nodes: dict[str, Node]) -> None:
    """Open the same database with the async API for the exchange."""
    asyncio.run(exchange_concurrently(storage.url, network, nodes))


if __name__ == "__main__":
    main(__doc__, exchange)
