"""One example of each public call, from which docs/reference takes its examples.

Run `python examples/calls.py` to execute all of them.
"""

import os
import tempfile
import threading
import time
from contextlib import chdir, suppress

from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import (
    Delivery,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Message,
    Node,
    Route,
    UnitOfWork,
    backup,
    schema,
    topology,
)
from mesh_storage.models import Base


class Device(Base):
    """An application model."""

    __tablename__ = "devices"

    id: Mapped[int] = mapped_column(primary_key=True)
    serial: Mapped[str] = mapped_column(unique=True)
    room: Mapped[str | None]


def meshes(uow: UnitOfWork) -> None:
    """Demonstrate `uow.meshes`."""
    mesh = uow.meshes.add(Mesh(name="plant"))
    uow.meshes.add_many([Mesh(name="test-1"), Mesh(name="test-2")])
    uow.meshes.put(Mesh(name="plant", allow_join=True), by=[Mesh.name])
    uow.meshes.put_many([Mesh(name="test-1"), Mesh(name="test-3")], by=[Mesh.name])
    uow.meshes.set_join_key(mesh.id, "s3cret")
    assert uow.meshes.admits(mesh.id, "s3cret")
    mesh = uow.meshes.get(mesh.id)
    assert uow.meshes.find(Mesh.name == "nowhere") is None
    mesh = uow.meshes.get_by_name("plant")
    mesh.allow_join = False
    mesh = uow.meshes.update(mesh)  # Writes the changes at once, instead of at the commit.
    print(uow.meshes.count(Mesh.allow_join.is_(True)))
    print(uow.meshes.page(order_by=Mesh.name, limit=20).items)
    print([mesh.name for mesh in uow.meshes.stream()])
    print(uow.meshes.list(Mesh.name.startswith("test-"), order_by=Mesh.name))
    print(uow.meshes.first(order_by=Mesh.created.desc()))
    assert uow.meshes.exists(Mesh.name == "plant")
    assert mesh.id in uow.meshes.get_many([mesh.id])
    uow.meshes.update_many(Mesh.name.startswith("test-"), values={"allow_join": False})
    assert uow.meshes.fallback_reasons == ()
    uow.meshes.delete(mesh.id)
    uow.meshes.delete_many(Mesh.name.startswith("test-"))


def nodes(uow: UnitOfWork) -> None:
    """Demonstrate `uow.nodes`."""
    node = uow.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    uow.nodes.add_many(Node(name=f"gw-{n}", ip_address=f"10.0.0.{n}") for n in range(2, 10))
    node = uow.nodes.put(Node(name="gw-1", ip_address="10.0.1.1"))  # Matches by name, so the node keeps its id.
    uow.nodes.put_many([Node(name="gw-2", ip_address="10.0.1.2"), Node(name="gw-10", ip_address="10.0.1.10")])
    node = uow.nodes.get(node.id)
    assert uow.nodes.find(Node.name == "nobody") is None
    node = uow.nodes.get_by_name("gw-1", load=[Node.state])
    node.port = 9443
    node = uow.nodes.update(node)  # Writes the changes at once, instead of at the commit.
    node = uow.nodes.label(node.id, {"site": "ams", "retired": None})  # Sets one label and removes another.
    print(uow.nodes.count(name_contains="gw"))
    page = uow.nodes.page(name_contains="gw", order_by=Node.name, limit=5)  # Pass after=page.next for the next page.
    print(page.items)
    print([node.name for node in uow.nodes.stream(Node.port == 8443)])
    print({node.name: state and state.state for node, state in uow.nodes.with_state()})
    print(uow.nodes.list(selector="site in (ams,fra),!retired", order_by="name", limit=3))
    print(uow.nodes.first(status="STATUS_PENDING", for_update="skip_locked"))
    assert uow.nodes.exists(Node.port == 9443)
    assert node.id in uow.nodes.get_many([node.id])
    uow.nodes.update_many(Node.port == 9443, values={Node.port: Node.port + 1})
    assert uow.nodes.fallback_reasons == ()
    uow.nodes.delete(node.id)
    uow.nodes.decommission([node.id])
    uow.nodes.delete_many(Node.name.in_(["gw-9", "gw-10"]))


def routes(uow: UnitOfWork) -> None:
    """Demonstrate `uow.routes`."""
    a, b, c = (peer.id for peer in uow.nodes.page(limit=3).items)
    route = uow.routes.add(Route(source_node_id=a, target_node_id=b, cost=10))
    uow.routes.add_many(Route(source_node_id=endpoint, target_node_id=c) for endpoint in (a, b))
    route = uow.routes.put(Route(id=route.id, source_node_id=a, target_node_id=b, cost=20))
    (route,) = uow.routes.put_many([route])
    route = uow.routes.get(route.id)
    assert uow.routes.find(Route.cost > 1000) is None
    route.cost = 30
    route = uow.routes.update(route)  # Writes the changes at once, instead of at the commit.
    print(uow.routes.between(a, b))
    print(uow.routes.for_node(a))
    print(uow.routes.count(Route.cost < 50))
    print(uow.routes.page(order_by=Route.cost.desc(), limit=10).items)
    print([route.cost for route in uow.routes.stream()])
    print(uow.routes.list(Route.source_node_id == a))
    print(uow.routes.first(order_by=Route.cost))
    assert uow.routes.exists(Route.cost == 30)
    assert route.id in uow.routes.get_many([route.id])
    uow.routes.update_many(Route.source_node_id == a, values={Route.cost: Route.cost * 2})
    assert uow.routes.fallback_reasons == ()
    uow.routes.delete(route.id)
    uow.routes.delete_many(Route.target_node_id == c)


def node_states(uow: UnitOfWork) -> None:
    """Demonstrate `uow.node_states`."""
    node, *others = uow.nodes.page(limit=3).items
    uow.node_states.put(node.id, {"load": 0.3, "version": "1.4"})
    uow.node_states.put_many({peer.id: {"load": 0.1} for peer in others})
    uow.node_states.merge(node.id, {"load": 0.4})  # Records a heartbeat and keeps the "version" key.
    uow.node_states.merge_many({peer.id: {"load": 0.2} for peer in others})
    print(uow.node_states.get(node.id).state)
    print(uow.node_states.get_many([node.id, "gw-2"]))
    assert uow.node_states.find("nobody") is None
    while lost := uow.node_states.mark_lost(older_than=30):  # Run this in storage.every(..., grace=30).
        print([state.node_id for state in lost])
    print([state.node_id for state in uow.node_states.stale(older_than=30, limit=20, existing=True)])
    print(uow.node_states.count())
    print(uow.node_states.page(limit=50).items)
    print({state.node_id: state.updated_at for state in uow.node_states.stream()})
    print(uow.node_states.list(limit=50))
    reported = uow.node_states.get(node.id)
    reported.state = {"load": 0.1}
    uow.node_states.update(reported)
    uow.node_states.delete(node.id)


def messages(uow: UnitOfWork) -> None:
    """Demonstrate `uow.messages`, including the delivery queue."""
    many = [Message(id=f"m-{n}", from_node="hub", to_node="gw-2", content=b"") for n in range(2, 9)]
    uow.messages.store(Message(id="m-1", from_node="hub", to_node="gw-2", content=b"hello"))
    uow.messages.store_many(many)
    uow.messages.send(Message(id="reboot-7", from_node="hub", to_node="gw-3", content=b"reboot"), expires=60)
    uow.messages.send_many(many)
    uow.messages.enqueue(since=int(time.time()) - 3600)
    print(uow.messages.get("m-1").content)
    print(uow.messages.get_many(["m-1", "m-2"]))
    assert uow.messages.find("m-404") is None
    print(uow.messages.count(to_node="gw-2"))
    print(uow.messages.page(to_node="gw-2", newest_first=True, limit=20).items)
    print([message.id for message in uow.messages.stream(from_node="hub")])
    print(uow.messages.list(to_node="gw-2", limit=20))
    deliveries = uow.messages.claim("gw-2", limit=3, lease=60)
    deliveries = uow.messages.extend(deliveries, lease=120)
    uow.messages.ack(deliveries[0].receipt, receiver="gw-2", result=b"done")
    uow.messages.nack(deliveries[1].receipt, receiver="gw-2", delay=10)
    uow.messages.bury(deliveries[2], "unreadable")
    uow.messages.send(Message(from_node="api", to_node="gw-4", json={"firmware": "2.0"}))
    uow.messages.fail(uow.messages.claim("gw-4"), json={"error": "no space left"})
    print([result.json() for result in uow.messages.history("gw-4", limit=20)])
    print(uow.messages.count_results("reboot-7")["done"])
    print({result.receiver: result.state for result in uow.messages.stream_results("reboot-7")})
    print(uow.messages.results("reboot-7", limit=20).items)
    print(uow.messages.deliveries("gw-2", state="due", limit=20).items)
    print([letter.reason for letter in uow.messages.stream_dead("gw-2")])
    print(uow.messages.dead("gw-2", limit=20).items)
    uow.messages.withdraw("m-6")
    print(uow.messages.backlog("gw-2").oldest_due)
    uow.messages.redrive("gw-2")
    uow.messages.cancel("gw-2", ["m-7", "m-8"])
    uow.messages.delete("m-1")
    uow.messages.delete_many(["m-7", "m-8"])
    uow.messages.purge(before=int(time.time()) - 7 * 86400)


def state(uow: UnitOfWork) -> None:
    """Demonstrate `uow.state`."""
    entry = uow.state.put("jobs/7", b"gw-2", if_version=0, ttl=30)  # Succeeds only if the key does not exist.
    assert entry.version is not None  # Every stored entry has a version.
    uow.state.put_many({"jobs/8": b"gw-3", "jobs/9": b"gw-3"})
    uow.state.touch("jobs/7", if_version=entry.version, ttl=60)
    uow.state.check("jobs/7", version=entry.version)
    print(uow.state.get("jobs/7").value)
    assert uow.state.find("jobs/404") is None
    print(uow.state.get_many(["jobs/7", "jobs/8"]))
    print(uow.state.count("jobs/"))
    print(uow.state.page("jobs/", limit=50).items)
    print({entry.key: entry.value for entry in uow.state.stream("jobs/")})
    (job,) = uow.state.list("jobs/", limit=1)
    job.value = b"paused"
    entry = uow.state.update(job)
    uow.state.delete("jobs/7", if_version=entry.version)
    uow.state.delete_prefix("jobs/")


def runtime_config(uow: UnitOfWork) -> None:
    """Demonstrate `uow.runtime_config`."""
    entry = uow.runtime_config.put("gossip.interval_ms", 500)
    assert entry.version is not None
    uow.runtime_config.put_many({"gossip.fanout": 3, "gossip.seeds": ["gw-2", "gw-3"]})
    uow.runtime_config.touch("gossip.interval_ms", if_version=entry.version, ttl=3600)
    print(uow.runtime_config.value("gossip.retries", default=2))
    print(uow.runtime_config.all("gossip."))
    print(uow.runtime_config.get("gossip.fanout").version)
    assert uow.runtime_config.find("gossip.retries") is None
    print(uow.runtime_config.get_many(["gossip.fanout", "gossip.seeds"]))
    print(uow.runtime_config.count("gossip."))
    print(uow.runtime_config.page("gossip.", limit=50).items)
    print([entry.key for entry in uow.runtime_config.stream()])
    (setting,) = uow.runtime_config.list(limit=1)
    setting.value = 5
    uow.runtime_config.update(setting)
    uow.runtime_config.delete("gossip.fanout")
    uow.runtime_config.delete_prefix("gossip.")


def routing_table(uow: UnitOfWork) -> None:
    """Demonstrate `uow.routing_table`."""
    uow.routing_table.replace_all({"gw-2": {"next_hop": "gw-2"}, "gw-3": {"next_hop": "gw-2"}})
    uow.routing_table.put("gw-4", {"next_hop": "gw-3"})
    uow.routing_table.put_many({"gw-5": {"next_hop": "gw-3"}, "gw-6": {"next_hop": "gw-3"}})
    print(uow.routing_table.get("gw-4").route)
    print(uow.routing_table.get_many(["gw-2", "gw-4"]))
    assert uow.routing_table.find("nowhere") is None
    print(uow.routing_table.all())
    print(uow.routing_table.count())
    print(uow.routing_table.page(limit=50).items)
    print([entry.destination for entry in uow.routing_table.stream()])
    uow.routing_table.replace_all({"gw-1/gw-3": {"next_hop": "gw-2"}}, prefix="gw-1/")
    (hop,) = uow.routing_table.list("gw-1/")
    hop.route = {"next_hop": "gw-4"}
    uow.routing_table.update(hop)
    uow.routing_table.delete_prefix("gw-1/")
    uow.routing_table.delete("gw-6")


def consensus_log(uow: UnitOfWork) -> None:
    """Demonstrate `uow.consensus_log`."""
    uow.consensus_log.vote(term=1, candidate="gw-2")
    uow.consensus_log.append(term=1, index=1, entry={"set": "a"})
    uow.consensus_log.append_many([(1, 2, {"set": "b"}), (1, 3, b"raw")])
    uow.consensus_log.append_entries(term=2, previous_index=3, previous_term=1, entries=[(2, 4, {"set": "c"})])
    uow.consensus_log.advance_commit(3)
    print(uow.consensus_log.hard_state().commit_index)
    print(uow.consensus_log.get(2).entry)
    assert uow.consensus_log.find(99) is None
    print(uow.consensus_log.range(1, 100, max_bytes=1_000_000))
    print(uow.consensus_log.term(3))
    print(uow.consensus_log.count())
    print(uow.consensus_log.first_index())
    print(uow.consensus_log.last_index())
    print(uow.consensus_log.last_term())
    uow.consensus_log.delete_range(4, 100)
    uow.consensus_log.compact(1)
    uow.consensus_log.install_snapshot(index=2, term=1, data=b"the state machine")
    print(uow.consensus_log.snapshot())
    assert uow.consensus_log.verify() == []
    uow.consensus_log.group("shard-7").append(term=1, index=1, entry=b"")
    print(uow.consensus_log.groups())


def changes(uow: UnitOfWork) -> None:
    """Demonstrate `uow.changes`."""
    cursor = uow.changes.cursor()
    print(uow.changes.since(cursor, ["nodes", "state"]).changes)


def own_model(uow: UnitOfWork) -> None:
    """Demonstrate the repository of an application model."""
    Base.metadata.tables["devices"].create(uow.session.connection())
    devices = uow.repository(Device)
    assert devices.session is uow.session  # The methods of your own repository class use it as `self.session`.
    device = devices.add(Device(serial="A1"))
    devices.add_many([Device(serial="A2"), Device(serial="A3")])
    device = devices.put(Device(serial="A1", room="lab"), by=[Device.serial])
    devices.put_many([Device(serial="A2", room="hall"), Device(serial="A4")], by=[Device.serial])
    device = devices.get(Device.serial == "A1")
    assert devices.find(404) is None
    device.room = "cellar"
    device = devices.update(device)  # Writes the changes at once, instead of at the commit.
    device = devices.patch(device.id, {"room": "attic"})
    print(devices.count(Device.room.is_(None)))
    print(devices.page(Device.serial.startswith("A"), order_by=Device.room.desc(), limit=20).items)
    print([device.serial for device in devices.stream(order_by=Device.serial)])
    print(devices.list(Device.room.is_not(None), order_by=Device.serial, limit=10))
    print(devices.first(Device.room.is_(None), for_update="skip_locked"))
    assert devices.exists(Device.serial == "A1")
    assert list(devices.get_many([device.id, 404])) == [device.id]
    devices.update_many(Device.room == "hall", values={"room": "lobby"})
    assert devices.fallback_reasons == ()
    devices.delete(device.id)
    devices.delete_many(Device.room.is_(None))


def transactions(storage: MeshStorage) -> None:
    """Demonstrate how to start, commit and roll back units of work."""
    with storage.begin(timeout=2) as uow:
        uow.state.put("leader", b"gw-2")
    with storage.unit_of_work() as uow:
        uow.state.put("leader", b"gw-3")  # This write is rolled back, because the block does not commit.
    print(storage.run(lambda uow: uow.state.get("leader").value, isolation="serializable", within=30))
    with storage.unit_of_work(position=True) as uow:
        with uow.savepoint():
            uow.state.put("leader", b"gw-3")
        uow.commit()
        print(uow.position)
        uow.session.add(Mesh(name="by the session"))
        uow.rollback()
    print(storage.position())


def coordination(storage: MeshStorage) -> None:
    """Demonstrate consumers, periodic tasks, leases, watches and mirrors."""
    storage.messages.send(Message(id="ping-1", from_node="hub", to_node="gw-9", content=b"ping"))
    print(storage.messages.wait_for_results("reboot-7", timeout=0.1)["done"])
    for delivery in storage.messages.subscribe("gw-9", lease=60):
        storage.messages.ack(delivery, result=b"pong")
        break

    stop = threading.Event()

    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        stop.set()

    storage.consume("gw-3", handle, concurrency=10, stop=stop)

    def handle_batch(uow: UnitOfWork, deliveries: list[Delivery]) -> None:
        uow.state.put_many({delivery.message.id: delivery.message.content for delivery in deliveries})

    storage.consume_batches("gw-3", handle_batch, batch=100, stop=stop)

    def find_lost_nodes(uow: UnitOfWork) -> None:
        while lost := uow.node_states.mark_lost(older_than=90):
            print(len(lost), "nodes are lost")

    storage.every("lost-nodes", 10, find_lost_nodes, grace=90, stop=stop)
    with storage.lease("leader-of-routing", b"gw-2", ttl=10) as lease, storage.begin(lease=lease) as uow:
        uow.routing_table.put("gw-7", {"next_hop": "gw-2"})  # Commits only while the lease is held.
    with storage.lease("cleaner", b"gw-2", ttl=10, wait=0) as lease:
        assert lease.held
        print(lease.token)
        print(lease.wait_lost(timeout=0.01))  # False, because the lease is still held.
    storage.lead("planner", b"gw-2", lambda lease: lease.wait_lost(), ttl=10, stop=stop)
    for batch in storage.watch("nodes", "routes"):
        print(batch.changes)  # The first batch contains all existing rows.
        break
    with storage.mirror("routing_table") as mirror:
        print(mirror["gw-2"].route)
    with storage.mirror("state") as mirror:
        print(mirror.age)
        print(list(mirror.keys()))
        print(list(mirror.values()))
        print(dict(mirror.items()))
        print(mirror.snapshot().get("leader"))
        print(mirror.wait(timeout=0.1))
    storage.end_long_polls()


def operations(storage: MeshStorage) -> None:
    """Demonstrate health checks, maintenance, backup and restore."""
    assert storage.health().ok
    storage.maintain(messages_older_than=7 * 86400, results_older_than=86400)
    storage.backup("monday", tables=["devices"])
    backup.verify("monday")
    storage.restore("monday", overwrite=True)


def migrations(storage: MeshStorage, url: str) -> None:
    """Demonstrate the schema management functions."""
    with storage.begin() as uow:
        connection = uow.session.connection()
        op = Operations(MigrationContext.configure(connection))  # In a migration, use `from alembic import op`.
        schema.watch_table(op, "devices")
        schema.unwatch_table(op, "devices")
        revision = schema.current(connection)
        revision, missing = schema.examine(connection)
    assert not missing
    assert schema.fits(revision)
    schema.check(revision)
    print(schema.head())
    print(schema.script_location())
    print(schema.alembic_config().get_main_option("script_location"))
    print(schema.repair(url))
    with suppress(MeshStorageError):  # The call fails if the role does not exist.
        print(schema.grants(url, service="mesh_service"))
    with suppress(MeshStorageError):  # The call fails if Citus is not installed.
        print(schema.distribute(url, apply=False).steps)
    before = schema.revisions()[-2]
    schema.downgrade(before, url, discard=True)
    schema.upgrade(url)


def tenants(storage: MeshStorage) -> None:
    """Demonstrate the isolation of tenants."""
    with storage.begin() as uow:
        op = Operations(MigrationContext.configure(uow.session.connection()))
        schema.isolate_tenants(op, owner="red")
        schema.isolate_table(op, "devices", owner="red")
    print(storage.erase_tenant("red")["nodes"])


def cached(storage: MeshStorage, redis_url: str) -> None:
    """Demonstrate cached reads through Redis."""
    with storage.begin() as uow:
        a, b = (peer.id for peer in uow.nodes.page(limit=2).items)
        mesh = uow.meshes.add(Mesh(name="plant"))
        route = uow.routes.add(Route(source_node_id=a, target_node_id=b))
        uow.runtime_config.put("gossip.fanout", 3)
    cache = storage.cached(redis_url)
    print(cache.meshes.get(mesh.id))
    print(cache.meshes.find(mesh.id))
    print(cache.meshes.get_by_name("plant"))
    print(cache.nodes.get(a))
    print(cache.nodes.find(a))
    print(cache.nodes.get_by_name("gw-2"))
    print(cache.routes.get(route.id))
    print(cache.routes.find(route.id))
    print(cache.routes.between(a, b))
    print(cache.routes.for_node(a))
    print(cache.state.get("leader").value)
    print(cache.state.find("leader"))
    print(cache.runtime_config.get("gossip.fanout"))
    print(cache.runtime_config.find("gossip.fanout"))
    print(cache.runtime_config.value("gossip.retries", default=2))
    print(cache.runtime_config.all("gossip."))
    print(cache.routing_table.get("gw-2").route)
    print(cache.routing_table.find("gw-2"))
    print(cache.routing_table.all())
    cache.close()
    assert cache.closed


def direct_calls(storage: MeshStorage) -> None:
    """Demonstrate the repositories of a storage."""
    print(storage.repository(Node).count())
    heartbeats = storage.with_options(durability="relaxed", timeout=2)
    heartbeats.node_states.merge("gw-1", {"load": 0.2})


def files(storage: MeshStorage) -> None:
    """Export and import nodes and routes."""
    topology.export_file(storage, "mesh.graphml")
    topology.export_text(storage, format="csv", routes=True)
    topology.import_file(storage, "mesh.graphml", dry_run=True)
    content = topology.read_file("mesh.graphml")
    topology.import_topology(storage, content)


def main(redis_url: str | None = None) -> None:
    """Run all examples on a temporary database. The cache examples run only if `redis_url` is given."""
    storage = MeshStorage.open("memory:")
    for use in (meshes, nodes, routes, node_states, messages, state, runtime_config, routing_table, consensus_log):
        storage.run(use)
    storage.run(changes)
    storage.run(own_model)
    transactions(storage)
    direct_calls(storage)
    coordination(storage)
    if redis_url:
        cached(storage, redis_url)
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        files(storage)
        operations(storage)
    url = storage.url
    migrations(storage, url)
    tenants(storage)
    storage.close()


if __name__ == "__main__":
    main(os.environ.get("REDIS_URL"))
