"""Simulate one day of a mesh on a real network topology, then read the results back from the database.

    python examples/mesh_day.py [NETWORK.graphml] [--picture FILE.svg]

If MESH_STORAGE_URL is set, the script deploys the schema to that database and uses it. Otherwise it starts a temporary
database. The script can be run repeatedly on the same database.
"""

import os
import uuid
from collections.abc import Callable, Iterator
from datetime import timedelta
from decimal import Decimal
from functools import partial

from network import LinkFailure, Network
from picture import draw, save
from report import Facts, arguments, in_short, print_report, printable, step
from sqlalchemy import func

from mesh_storage import (
    AlreadyExistsError,
    Lease,
    LogEntry,
    Mesh,
    MeshStorage,
    Message,
    Mirror,
    Node,
    NodeState,
    Route,
    UnitOfWork,
    schema,
)

JOIN_KEY = "an example, not a secret"
BATCH = 1000


def main() -> None:
    """Simulate the day, print the report, and draw the network."""
    options = arguments(__doc__)
    network: Network = options.network
    url = os.environ.get("MESH_STORAGE_URL")
    if url:
        with step("Deploying the schema to the database of MESH_STORAGE_URL"):
            schema.upgrade(url)
        storage = MeshStorage.open(url)
    else:
        with step("Starting a temporary PostgreSQL server"):
            storage = MeshStorage.open("memory:")
    with storage:
        failure = run(storage, network)
    picture = save(draw(network, failure), network.name, options.picture)
    print(f"\nA picture of it, to open in a browser: {printable(str(picture))}")


def run(storage: MeshStorage, network: Network) -> LinkFailure | None:
    """Simulate one day of a network, print the report, and return the link failure, if there was one."""
    with step(f"Simulating a day of {in_short(network)}"):
        with storage.begin() as uow:
            mesh = define_mesh(uow, network)
        with storage.begin() as uow:
            nodes = register_nodes(uow, network, mesh)
            configure_routes(uow, network, nodes)
        with storage.begin(durability="relaxed") as uow:  # A lost heartbeat is soon replaced by the next one.
            report_states(uow, nodes)
        with storage.begin() as uow:
            uow.runtime_config.put("gossip.interval_ms", 500)
            uow.runtime_config.put("gossip.fanout", min(3, len(nodes) - 1))
        exchange_messages(storage, network, nodes)
        # Do not use `storage.run` here, because it retries automatically. A retry would read the log's last index
        # again, and could append the same entries a second time.
        with storage.begin() as uow:
            grow_log(uow, network)

        # Only the node that holds the lease computes the best routes. That node recomputes them whenever a route
        # changes.
        holder = network.cities[0].encode()
        with storage.lease("routing", holder, ttl=timedelta(seconds=10)) as lease, storage.mirror("routes") as routes:
            compute = partial(compute_routes, storage, network, nodes, lease, routes)
            compute()
            failure = fail_link(storage, network, nodes, routes, compute)
        undone = fail_half_way(storage, nodes)
    print_report(network, collect_facts(storage, mesh.id, undone=undone), failure)
    return failure


def define_mesh(uow: UnitOfWork, network: Network) -> Mesh:
    """Create the mesh or reuse it from an earlier run, and set the key that nodes need in order to join."""
    try:
        with uow.savepoint():
            mesh = uow.meshes.add(Mesh(name=network.name, description="a day of a real network", allow_join=True))
    except AlreadyExistsError:
        mesh = uow.meshes.get_by_name(network.name)
        mesh.allow_join = True  # Joining may have been disabled since the last run.
    uow.meshes.set_join_key(mesh.id, JOIN_KEY)
    return mesh


def register_nodes(uow: UnitOfWork, network: Network, mesh: Mesh) -> dict[str, Node]:
    """Register a node in the mesh for each city that does not have one yet."""
    existing = {node.name: node for node in uow.nodes.stream(mesh_id=mesh.id)}
    new = [
        Node(mesh_id=mesh.id, name=f"{network.name}/{city}", ip_address=f"10.{i >> 16 & 255}.{i >> 8 & 255}.{i & 255}")
        for i, city in enumerate(network.cities)
        if f"{network.name}/{city}" not in existing
    ]
    existing |= {node.name: node for node in uow.nodes.add_many(new)}
    return {city: existing[f"{network.name}/{city}"] for city in network.cities}


def configure_routes(uow: UnitOfWork, network: Network, nodes: dict[str, Node]) -> None:
    """Add a route for each link that lacks one, and reconnect the routes that failed in an earlier run."""
    existing = {(route.source_node_id, route.target_node_id): route for route in uow.routes.stream()}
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
    uow.routes.add_many(new)


def report_states(uow: UnitOfWork, nodes: dict[str, Node]) -> None:
    """Store the state of every node in one statement, then merge an extra field into the first node's state."""
    uow.node_states.put_many({node.id: {"status": "up", "load": i % 10 / 10} for i, node in enumerate(nodes.values())})
    uow.node_states.merge(next(iter(nodes.values())).id, {"leader": True})


def all_pairs(network: Network) -> Iterator[Message]:
    """Yield a message from each city to every other city."""
    day = uuid.uuid4().hex[:8]
    number = 0
    for source in network.cities:
        for target in network.cities:
            if source != target:
                number += 1
                content = f"{source} greets {target}".encode()
                yield Message(id=f"{day}-{number}", from_node=source[:64], to_node=target[:64], content=content)


def batches(messages: Iterator[Message], size: int) -> Iterator[list[Message]]:
    """Split the messages into lists of up to `size`, each of which is sent in one statement."""
    batch: list[Message] = []
    for message in messages:
        batch.append(message)
        if len(batch) == size:
            yield batch
            batch = []
    if batch:
        yield batch


def exchange_messages(storage: MeshStorage, network: Network, nodes: dict[str, Node]) -> None:
    """Send a message from each city to every other, and receive them all."""
    for batch in batches(all_pairs(network), BATCH):
        storage.run(partial(send, batch))
    for city, node in nodes.items():
        receive(storage, city, node)


def send(batch: list[Message], uow: UnitOfWork) -> None:
    """Send messages. `run` stores them once, even if it retries after a lost connection."""
    uow.messages.send_many(batch)


def receive(storage: MeshStorage, city: str, node: Node) -> None:
    """Claim and process the messages for a city.

    A message's effect and its acknowledgment are committed in the same transaction, so the effect is applied exactly
    once.
    """
    while True:
        with storage.begin() as uow:
            deliveries = uow.messages.claim(city[:64], limit=BATCH)
        if not deliveries:
            return
        with storage.begin() as uow:
            uow.node_states.merge(node.id, {"greeted_by": deliveries[-1].message.from_node})
            uow.messages.ack(deliveries)


def grow_log(uow: UnitOfWork, network: Network) -> None:
    """Start a new term in the consensus log, and append one entry for the leader and one for each city."""
    term = uow.consensus_log.last_term() + 1
    index = uow.consensus_log.last_index()
    uow.consensus_log.append(term, index + 1, {"command": "leader", "city": network.cities[0]})
    uow.consensus_log.append_many(
        LogEntry(term=term, index=index + 2 + i, entry={"command": "join", "city": city})
        for i, city in enumerate(network.cities)
    )


def compute_routes(
    storage: MeshStorage, network: Network, nodes: dict[str, Node], lease: Lease, routes: Mirror
) -> None:
    """Compute the best routes from the currently configured routes, and replace the routing table atomically."""
    cities = {node.id: city for city, node in nodes.items()}
    network.down = {
        frozenset((cities[route.source_node_id], cities[route.target_node_id]))
        for route in routes.values()
        if route.status == "STATUS_DISCONNECTED" and route.source_node_id in cities  # Skip other networks.
    }
    with storage.begin(lease=lease) as uow:  # The unit of work fails if another process holds the lease.
        uow.routing_table.replace_all(network.routing_table())


def fail_link(
    storage: MeshStorage, network: Network, nodes: dict[str, Node], routes: Mirror, compute: Callable[[], None]
) -> LinkFailure | None:
    """Mark one link's route as disconnected, wait for the mirror to see the change, and recompute the best routes."""
    link = network.link_to_fail()
    if link is None:
        return None
    with storage.begin(read_only=True) as uow:
        before = uow.routing_table.all()
    with storage.begin() as uow:
        for route in uow.routes.between(nodes[link.a].id, nodes[link.b].id):
            route.status = "STATUS_DISCONNECTED"
    routes.wait()
    compute()
    with storage.begin(read_only=True) as uow:
        return LinkFailure(network.cities, link, before, uow.routing_table.all())


def fail_half_way(storage: MeshStorage, nodes: dict[str, Node]) -> bool:
    """Run a transaction that fails partway through, and return whether it was completely rolled back."""
    node = next(iter(nodes.values()))
    try:
        with storage.begin() as uow:
            uow.state.put("half-way", b"this must not stay")
            # The mesh already has a node with this name.
            uow.nodes.add(Node(mesh_id=node.mesh_id, name=node.name, ip_address="10.0.0.1"))
    except AlreadyExistsError:
        with storage.begin(read_only=True) as uow:
            return uow.state.find("half-way") is None
    return False


def collect_facts(storage: MeshStorage, mesh_id: str, *, undone: bool) -> Facts:
    """Read the data for the report from one consistent snapshot."""
    health = storage.health()
    with storage.unit_of_work(read_only=True, isolation="repeatable read") as uow:
        return Facts(
            mesh=uow.meshes.get(mesh_id),
            right_key_admitted=uow.meshes.admits(mesh_id, JOIN_KEY),
            wrong_key_admitted=uow.meshes.admits(mesh_id, "a guess"),
            nodes=uow.nodes.count(),
            reporting=sum(state is not None for _, state in uow.nodes.with_state()),
            silent=uow.nodes.count(Node.state.has(NodeState.updated_at < func.now() - timedelta(hours=1))),
            routes=uow.routes.count(),
            messages=uow.messages.count(),
            backlog=uow.messages.backlog(),
            best_routes=uow.routing_table.count(),
            log_entries=uow.consensus_log.count(),
            first_index=uow.consensus_log.first_index(),
            last_index=uow.consensus_log.last_index(),
            term=uow.consensus_log.last_term(),
            settings=uow.runtime_config.all("gossip."),
            undone=undone,
            health=health,
        )


if __name__ == "__main__":
    main()
