"""Every deletion of a node removes its state, routing entry and deliveries, whoever deletes it."""

import threading

import pytest
from sqlalchemy import create_engine, delete, make_url, text
from sqlalchemy.orm import Session

from mesh_storage import Mesh, MeshStorage, Node
from tests.support import both_apis, roles
from tests.support.helpers import EMPTY, ids, message

storage = both_apis.storage

BY_REPOSITORY = {
    "delete": lambda uow, node: uow.nodes.delete(node.id),
    "delete_many": lambda uow, node: uow.nodes.delete_many(Node.id == node.id),
    "mesh": lambda uow, node: uow.meshes.delete(node.mesh_id),
    "meshes": lambda uow, node: uow.meshes.delete_many(Mesh.id == node.mesh_id),
}
BY_SESSION = {
    "object": lambda session, node: session.delete(session.get(Node, node.id)),
    "statement": lambda session, node: session.execute(delete(Node).where(Node.id == node.id)),
    "mesh": lambda session, node: session.delete(session.get(Mesh, node.mesh_id)),
}
TENANT = "nullif(current_setting('app.tenant', true), '')"


def add_node(storage, name="gw", mesh="office"):
    return storage.nodes.add(Node(name=name, ip_address="192.0.2.1", mesh_id=storage.meshes.add(Mesh(name=mesh)).id))


def fill(storage, address):
    """Store a state, a routing entry, and a dead, a waiting, a due and a delayed delivery."""
    storage.node_states.put(address, {})
    storage.routing_table.put(address, {})
    for name in ("dead", "waiting"):
        storage.messages.send(message(f"{name} {address}", address), key="k")
    storage.messages.bury(storage.messages.claim(address), "failed")
    storage.messages.send(message(f"due {address}", address))
    storage.messages.send(message(f"delayed {address}", address), delay=600)


def check_removed(storage, node):
    assert (storage.node_states.count(), storage.routing_table.count()) == (1, 1)
    assert storage.messages.backlog(node.id) == storage.messages.backlog(node.name) == EMPTY
    assert len(storage.messages.deliveries("other").items) == 4
    storage.messages.send(message("new", node.name), key="k")
    assert ids(storage.messages.claim(node.name, limit=9)) == ["m-new"]


@pytest.fixture
def node(storage):
    node = add_node(storage)
    for address in (node.id, node.name, "other"):
        fill(storage, address)
    return node


@pytest.fixture
def session(mesh_storage_url):
    engine = create_engine(make_url(mesh_storage_url).set(drivername="postgresql+psycopg"))
    with Session(engine) as session:
        yield session
    engine.dispose()


@pytest.mark.parametrize("deletion", BY_REPOSITORY)
def test_repository_removes_the_runtime_data_of_a_node(storage, node, deletion):
    assert storage.messages.claim(node.id)
    storage.run(lambda uow: BY_REPOSITORY[deletion](uow, node))
    check_removed(storage, node)


@pytest.mark.one_server
@pytest.mark.parametrize("deletion", BY_SESSION)
def test_own_session_removes_the_runtime_data_of_a_node(storage, node, session, deletion):
    BY_SESSION[deletion](session, node)
    session.flush()
    assert session.scalar(text("SHOW enable_seqscan")) == "on"
    session.commit()
    check_removed(storage, node)


@pytest.mark.one_server
def test_session_deletion_lets_a_lease_be_settled_but_not_retried(storage, raw):
    node = add_node(storage)
    for number, key in enumerate("aabb"):
        storage.messages.send(message(number, "gw"), key=key)
    storage.messages.send(message("dead", "gw"), key="c")
    storage.messages.send(message("expired", "gw"), key="c")
    acknowledged, requeued, buried = storage.messages.claim("gw", limit=3)
    storage.messages.bury(buried, "failed")
    raw.execute("UPDATE mesh_deliveries SET expires_at = now() WHERE message_id = 'm-expired'")
    storage.run(lambda uow: BY_SESSION["object"](uow.session, node))
    storage.messages.ack(acknowledged)
    storage.messages.nack(requeued, delay=0)
    for key in "abc":
        storage.messages.send(message(key, "gw"), key=key)
    assert sorted(ids(storage.messages.claim("gw", limit=9))) == ["m-a", "m-b", "m-c"]
    assert storage.messages.count_results("m-expired") == {"expired": 1}


@pytest.mark.parametrize("deletion", BY_REPOSITORY)
def test_handler_may_delete_its_own_receiver(storage, deletion):
    node = add_node(storage)
    storage.messages.send(message(1, "gw"))
    stop = threading.Event()
    storage.consume("gw", lambda uow, _: (stop.set(), BY_REPOSITORY[deletion](uow, node)), stop=stop)
    assert (storage.nodes.count(), storage.messages.backlog()) == (0, EMPTY)


@pytest.mark.one_server
def test_cleanup_needs_no_privilege_on_the_runtime_tables(storage, node, raw, mesh_storage_url, service):
    raw.execute("ALTER TABLE nodes ADD address text, ADD target text")  # The trigger has variables with these names.
    with MeshStorage.open(service.url(mesh_storage_url)) as restricted:
        raw.execute(f"REVOKE ALL ON mesh_node_state, mesh_routing_table, mesh_deliveries FROM {roles.NAME}")
        restricted.nodes.delete(node.id)
    raw.execute(f"GRANT ALL ON mesh_node_state, mesh_routing_table, mesh_deliveries TO {roles.NAME}")
    check_removed(storage, node)


@pytest.mark.one_server
@pytest.mark.parametrize("has_namesake", [False, True])
@pytest.mark.parametrize("by_session", [False, True])
def test_tenant_removes_only_its_own_data(raw, mesh_storage_url, service, has_namesake, by_session):
    for table in ("mesh", "nodes", "mesh_node_state", "mesh_messages", "mesh_deliveries", "mesh_delivery_lanes"):
        raw.execute(f"""
            ALTER TABLE {table} ADD tenant text NOT NULL DEFAULT {TENANT}, ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING (tenant = {TENANT})
        """)
    url = make_url(service.url(mesh_storage_url))
    red_url, blue_url = (url.update_query_dict({"options": f"-capp.tenant={name}"}) for name in ("red", "blue"))
    with MeshStorage.open(red_url) as red, MeshStorage.open(blue_url) as blue:
        node = add_node(red)
        if has_namesake:
            add_node(blue, mesh="lab")
        blue.routing_table.put("gw", {})
        for name, tenant in (("red", red), ("blue", blue)):
            tenant.messages.send(message(name, "gw"), key=name)
        red.run(lambda uow: BY_SESSION["mesh"](uow.session, node) if by_session else uow.nodes.delete(node.id))
        assert (ids(red.messages.claim("gw")), ids(blue.messages.claim("gw"))) == ([], ["m-blue"])
        assert blue.routing_table.count() == has_namesake  # This table has no policy.


@pytest.mark.one_server
@pytest.mark.parametrize("by_administrator", [False, True])
@pytest.mark.parametrize("queue_policy", [f"tenant = {TENANT}", "true"])
def test_deletion_keeps_another_tenants_queue(raw, mesh_storage_url, service, queue_policy, by_administrator):
    own = f"tenant = {TENANT}"
    for table, policy in {"mesh": own, "nodes": own, "mesh_messages": own, "mesh_deliveries": queue_policy}.items():
        raw.execute(f"""
            ALTER TABLE {table} ADD tenant text NOT NULL DEFAULT {TENANT}, ENABLE ROW LEVEL SECURITY;
            CREATE POLICY own ON {table} USING ({policy})
        """)
    url = make_url(service.url(mesh_storage_url))
    red_url, blue_url = (url.update_query_dict({"options": f"-capp.tenant={name}"}) for name in ("red", "blue"))
    with MeshStorage.open(red_url) as red, MeshStorage.open(blue_url) as blue:
        node = add_node(red)
        for name, tenant in (("red", red), ("blue", blue)):
            tenant.messages.send(message(name, "gw"))
    with MeshStorage.open(mesh_storage_url if by_administrator else red_url) as storage:
        storage.meshes.delete(node.mesh_id)
    assert raw.execute("SELECT message_id FROM mesh_deliveries").fetchall() == [("m-blue",)]


@pytest.mark.heavy
@pytest.mark.one_server
@pytest.mark.parametrize("by_session", [False, True])
def test_deleting_a_mesh_reads_a_constant_number_of_rows_per_node(mesh_storage_url, by_session):
    rows_read = text("""
        SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relnamespace = 'public'::regnamespace
    """)
    per_node = []
    with MeshStorage.open(mesh_storage_url) as storage:
        for size in (10, 1000, 10_000):  # The first deletions leave their plans for tiny tables in the session.
            mesh = storage.meshes.add(Mesh(name="office"))
            new = (Node(name=f"{size}-{number}", ip_address="192.0.2.1", mesh_id=mesh.id) for number in range(size))
            nodes = storage.nodes.add_many(new)
            storage.node_states.put_many({node.id: {} for node in nodes})
            storage.messages.send(message(f"{size}-id"), receivers=[node.id for node in nodes], key="k")
            storage.messages.send(message(f"{size}-name"), receivers=[node.name for node in nodes])
            with storage.begin() as uow:
                before = uow.session.scalar(rows_read)
                if by_session:
                    uow.session.execute(delete(Mesh))
                else:
                    uow.meshes.delete(mesh.id)
                per_node.append((uow.session.scalar(rows_read) - before) / size)
            assert (storage.messages.backlog(), storage.node_states.count()) == (EMPTY, 0)
    assert max(per_node[1:]) < 50, per_node
