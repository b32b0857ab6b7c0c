"""The asyncio version of mesh_day.py, which awaits the same calls and runs independent steps concurrently.

    python examples/mesh_day_async.py [NETWORK.graphml] [--picture FILE.svg]

If MESH_STORAGE_URL is set, the script deploys the schema to that database and uses it. Otherwise it starts a temporary
database. The script can be run repeatedly on the same database.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from datetime import timedelta
from decimal import Decimal
from functools import partial

from mesh_day import BATCH, JOIN_KEY, all_pairs, batches
from network import LinkFailure, Network
from picture import draw, save
from report import Facts, arguments, in_short, print_report, step
from sqlalchemy import func

from mesh_storage import AlreadyExistsError, LogEntry, Mesh, Message, Node, NodeState, Route, schema
from mesh_storage.aio import AsyncLease, AsyncMeshStorage, AsyncMirror, AsyncUnitOfWork


async def main() -> None:
    """Simulate the day, print the report, and draw the network."""
    options = arguments(__doc__)
    network: Network = options.network
    url = os.environ.get("MESH_STORAGE_URL")
    if url:
        with step("Deploying the schema to the database of MESH_STORAGE_URL"):
            await asyncio.to_thread(schema.upgrade, url)
        storage = await AsyncMeshStorage.open(url)
    else:
        with step("Starting a temporary PostgreSQL server"):
            storage = await AsyncMeshStorage.open("memory:")
    async with storage:
        failure = await run(storage, network)
    picture = save(draw(network, failure), network.name, options.picture)
    print(f"\nA picture of it, to open in a browser: {picture}")


async def run(storage: AsyncMeshStorage, network: Network) -> LinkFailure | None:
    """Simulate one day of a network, print the report, and return the link failure, if there was one."""
    with step(f"Simulating a day of {in_short(network)}"):
        async with storage.begin() as uow:
            mesh = await define_mesh(uow, network)
        async with storage.begin() as uow:
            nodes = await register_nodes(uow, network, mesh)
            await configure_routes(uow, network, nodes)
        async with storage.begin(durability="relaxed") as uow:  # A lost heartbeat is soon replaced by the next one.
            await report_states(uow, nodes)
        async with storage.begin() as uow:
            await uow.runtime_config.put("gossip.interval_ms", 500)
            await uow.runtime_config.put("gossip.fanout", min(3, len(nodes) - 1))
        async with asyncio.TaskGroup() as group:  # Each task uses its own units of work.
            group.create_task(agree(storage, network))
            for batch in batches(all_pairs(network), BATCH):
                group.create_task(storage.run(partial(send, batch)))
        async with asyncio.TaskGroup() as group:
            for city, node in nodes.items():
                group.create_task(receive(storage, city, node))

        # Only the node that holds the lease computes the best routes. That node recomputes them whenever a route
        # changes.
        lease_of_routing = storage.lease("routing", network.cities[0].encode(), ttl=timedelta(seconds=10))
        async with lease_of_routing as lease, storage.mirror("routes") as routes:
            compute = partial(compute_routes, storage, network, nodes, lease, routes)
            await compute()
            failure = await fail_link(storage, network, nodes, routes, compute)
        undone = await fail_half_way(storage, nodes)
    print_report(network, await collect_facts(storage, mesh.id, undone=undone), failure)
    return failure


async def define_mesh(uow: AsyncUnitOfWork, network: Network) -> Mesh:
    """Create the mesh or reuse it from an earlier run, and set the key that nodes need in order to join."""
    try:
        async with uow.savepoint():
            mesh = await uow.meshes.add(Mesh(name=network.name, description="a day of a real network", allow_join=True))
    except AlreadyExistsError:
        mesh = await uow.meshes.get_by_name(network.name)
        mesh.allow_join = True  # Joining may have been disabled since the last run.
        await uow.meshes.update(mesh)
    await uow.meshes.set_join_key(mesh.id, JOIN_KEY)
    return mesh


async def register_nodes(uow: AsyncUnitOfWork, network: Network, mesh: Mesh) -> dict[str, Node]:
    """Register a node in the mesh for each city that does not have one yet."""
    existing = {node.name: node async for node in uow.nodes.stream(mesh_id=mesh.id)}
    new = [
        Node(mesh_id=mesh.id, name=f"{network.name}/{city}", ip_address=f"10.{i >> 16 & 255}.{i >> 8 & 255}.{i & 255}")
        for i, city in enumerate(network.cities)
        if f"{network.name}/{city}" not in existing
    ]
    existing |= {node.name: node for node in await uow.nodes.add_many(new)}
    return {city: existing[f"{network.name}/{city}"] for city in network.cities}


async def configure_routes(uow: AsyncUnitOfWork, network: Network, nodes: dict[str, Node]) -> None:
    """Add a route for each link that lacks one, and reconnect the routes that failed in an earlier run."""
    existing = {(route.source_node_id, route.target_node_id): route async for route in uow.routes.stream()}
    new = []
    for link in network.links:
        ends = (nodes[link.a].id, nodes[link.b].id)
        route = existing.get(ends)
        if route is None:
            new.append(
                Route(
                    source_node_id=ends[0],
                    target_node_id=ends[1],
                    bidirectional=True,
                    latency_ms=Decimal(link.latency_ms),
                    bandwidth_mbps=Decimal(10_000),
                    status="STATUS_CONNECTED",
                )
            )
        elif route.status != "STATUS_CONNECTED":
            route.status = "STATUS_CONNECTED"
            await uow.routes.update(route)
    await uow.routes.add_many(new)


async def report_states(uow: AsyncUnitOfWork, nodes: dict[str, Node]) -> None:
    """Store the state of every node in one statement, then merge an extra field into the first node's state."""
    states = {node.id: {"status": "up", "load": i % 10 / 10} for i, node in enumerate(nodes.values())}
    await uow.node_states.put_many(states)
    await uow.node_states.merge(next(iter(nodes.values())).id, {"leader": True})


async def send(batch: list[Message], uow: AsyncUnitOfWork) -> None:
    """Send messages. Sending is idempotent per message id, so `run` can safely retry after a lost connection."""
    await uow.messages.send_many(batch)


async def receive(storage: AsyncMeshStorage, city: str, node: Node) -> None:
    """Claim and process the messages for a city.

    A message's effect and its acknowledgment are committed in the same transaction, so the effect is applied exactly
    once.
    """
    while True:
        async with storage.begin() as uow:
            deliveries = await uow.messages.claim(city[:64], limit=BATCH)
        if not deliveries:
            return
        async with storage.begin() as uow:
            await uow.node_states.merge(node.id, {"greeted_by": deliveries[-1].message.from_node})
            await uow.messages.ack(deliveries)


async def agree(storage: AsyncMeshStorage, network: Network) -> None:
    """Append to the log without `run`, because a retry would reread the last index and could append twice."""
    async with storage.begin() as uow:
        await grow_log(network, uow)


async def grow_log(network: Network, uow: AsyncUnitOfWork) -> None:
    """Start a new term in the consensus log, and append one entry for the leader and one for each city."""
    term = await uow.consensus_log.last_term() + 1
    index = await uow.consensus_log.last_index()
    await uow.consensus_log.append(term, index + 1, {"command": "leader", "city": network.cities[0]})
    await uow.consensus_log.append_many(
        LogEntry(term=term, index=index + 2 + i, entry={"command": "join", "city": city})
        for i, city in enumerate(network.cities)
    )


async def compute_routes(
    storage: AsyncMeshStorage, network: Network, nodes: dict[str, Node], lease: AsyncLease, routes: AsyncMirror
) -> None:
    """Compute the best routes from the currently configured routes, and replace the routing table atomically."""
    cities = {node.id: city for city, node in nodes.items()}
    network.down = {
        frozenset((cities[route.source_node_id], cities[route.target_node_id]))
        for route in routes.values()
        if route.status == "STATUS_DISCONNECTED" and route.source_node_id in cities  # Skip other networks.
    }
    # Compute in a thread so that the event loop can keep renewing the lease.
    table = await asyncio.to_thread(network.routing_table)
    async with storage.begin(lease=lease) as uow:  # The unit of work fails if another process holds the lease.
        await uow.routing_table.replace_all(table)


async def fail_link(
    storage: AsyncMeshStorage,
    network: Network,
    nodes: dict[str, Node],
    routes: AsyncMirror,
    compute: Callable[[], Awaitable[None]],
) -> LinkFailure | None:
    """Mark one link's route as disconnected, wait for the mirror to see the change, and recompute the best routes."""
    link = network.link_to_fail()
    if link is None:
        return None
    async with storage.begin(read_only=True) as uow:
        before = await uow.routing_table.all()
    async with storage.begin() as uow:
        for route in await uow.routes.between(nodes[link.a].id, nodes[link.b].id):
            route.status = "STATUS_DISCONNECTED"
            await uow.routes.update(route)
    await routes.wait()
    await compute()
    async with storage.begin(read_only=True) as uow:
        return LinkFailure(network.cities, link, before, await uow.routing_table.all())


async def fail_half_way(storage: AsyncMeshStorage, nodes: dict[str, Node]) -> bool:
    """Run a transaction that fails partway through, and return whether it was completely rolled back."""
    node = next(iter(nodes.values()))
    try:
        async with storage.begin() as uow:
            await uow.state.put("half-way", b"this must not stay")
            # The mesh already has a node with this name.
            await uow.nodes.add(Node(mesh_id=node.mesh_id, name=node.name, ip_address="10.0.0.1"))
    except AlreadyExistsError:
        async with storage.begin(read_only=True) as uow:
            return await uow.state.find("half-way") is None
    return False


async def collect_facts(storage: AsyncMeshStorage, mesh_id: str, *, undone: bool) -> Facts:
    """Read the data for the report from one consistent snapshot."""
    health = await storage.health()
    async with storage.unit_of_work(read_only=True, isolation="repeatable read") as uow:
        return Facts(
            mesh=await uow.meshes.get(mesh_id),
            right_key_admitted=await uow.meshes.admits(mesh_id, JOIN_KEY),
            wrong_key_admitted=await uow.meshes.admits(mesh_id, "a guess"),
            nodes=await uow.nodes.count(),
            reporting=sum([state is not None async for _, state in uow.nodes.with_state()]),
            silent=await uow.nodes.count(Node.state.has(NodeState.updated_at < func.now() - timedelta(hours=1))),
            routes=await uow.routes.count(),
            messages=await uow.messages.count(),
            backlog=await uow.messages.backlog(),
            best_routes=await uow.routing_table.count(),
            log_entries=await uow.consensus_log.count(),
            first_index=await uow.consensus_log.first_index(),
            last_index=await uow.consensus_log.last_index(),
            term=await uow.consensus_log.last_term(),
            settings=await uow.runtime_config.all("gossip."),
            undone=undone,
            health=health,
        )


if __name__ == "__main__":
    asyncio.run(main())
