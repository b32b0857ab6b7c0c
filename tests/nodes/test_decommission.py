"""A decommissioned node leaves nothing for its successor, and concurrent deletions do not deadlock."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from mesh_storage import ConflictError, InvalidInputError, Mesh, MeshStorage, Node, NodeState, Route, SerializationError
from tests.support import both_apis, races, reusable_database, roles
from tests.support.helpers import executed, ids, message
from tests.support.processes import eventually

storage = both_apis.storage
mesh_storage_url = reusable_database.mesh_storage_url


def add_nodes(storage, *names):
    """Add each node to a separate mesh."""
    meshes = storage.meshes.add_many(Mesh(name=f"mesh-{number}") for number in range(len(names)))
    pairs = zip(names, meshes, strict=True)
    return storage.nodes.add_many(Node(name=name, ip_address="192.0.2.1", mesh_id=mesh.id) for name, mesh in pairs)


@pytest.mark.parametrize("attribute", ["id", "name"])
def test_runtime_data_is_removed_but_messages_and_results_stay(storage, attribute):
    node, neighbor = add_nodes(storage, "old", "neighbor")
    key = getattr(node, attribute)
    storage.routes.add(Route(source_node_id=neighbor.id, target_node_id=node.id))
    for repository in (storage.node_states, storage.routing_table):
        repository.put_many({key: {}, "neighbor": {}})
    messages = storage.messages
    for name in ("done", "dead", "leased"):
        messages.send(message(name, key), key=name)
    done, dead, leased = messages.claim(key, limit=3)
    messages.ack(done, result=b"ok")
    messages.bury(dead, "failed")
    messages.send(message("waiting", key), key="dead")
    messages.send(message("delayed", key), delay=600)
    messages.send(message("expired", key), expires=0.001)
    messages.send(message("other", "neighbor"))

    assert storage.nodes.decommission(iter([node.id, node.id, "unknown"])) == 1
    assert [storage.routes.count(), storage.node_states.count(), storage.routing_table.count()] == [0, 1, 1]
    assert (ids(messages.deliveries()), messages.backlog().dead, messages.count()) == (["m-other"], 0, 7)
    assert [result.result for result in messages.results("m-done")] == [b"ok"]
    with pytest.raises(ConflictError):
        messages.ack(leased)
    messages.send(message("new", key), key="dead")
    assert ids(messages.claim(key, limit=9)) == ["m-new"]
    assert storage.nodes.decommission(node.id) == storage.nodes.decommission([]) == 0
    with pytest.raises(InvalidInputError, match="node_ids"):
        storage.nodes.decommission([neighbor])


def test_data_under_a_shared_name_goes_with_the_last_node_even_in_a_race(storage):
    first, second, third = add_nodes(storage, "gw", "gw", "gw")
    storage.messages.send(message(1, "gw"))
    storage.nodes.decommission(first.id)
    assert storage.messages.backlog("gw").due == 1
    races.against(storage, lambda uow: uow.nodes.decommission(second.id), lambda uow: uow.nodes.decommission(third.id))
    assert storage.messages.backlog("gw").due == 0


def test_session_sees_the_removal_and_a_rollback_undoes_it(storage):
    (node,) = add_nodes(storage, "gw")
    storage.node_states.put(node.id, {})
    with storage.unit_of_work() as uow:
        loaded = [uow.session.get(model, node.id) for model in (Node, NodeState)]
        assert all(loaded)
        assert uow.nodes.decommission(node.id) == 1
        assert [uow.session.get(model, node.id) for model in (Node, NodeState)] == [None, None]
        uow.rollback()
    assert storage.nodes.count() == storage.node_states.count() == 1


def test_handler_may_decommission_its_own_receiver(storage):
    (node,) = add_nodes(storage, "gw")
    storage.messages.send(message(1, "gw"))
    stop = threading.Event()
    storage.consume("gw", lambda uow, _: (stop.set(), uow.nodes.decommission(node.id)), stop=stop)
    assert storage.nodes.count() == 0


@pytest.mark.one_server
def test_number_of_statements_is_constant(storage):
    nodes = add_nodes(storage, *map(str, range(200)))
    storage.messages.send(message(1), receivers=[node.id for node in nodes], key="commands")
    counts = []
    for group in (nodes[:2], nodes[2:]):
        with executed() as statements:
            assert storage.nodes.decommission([node.id for node in group]) == len(group)
        counts.append(len(statements))
    assert counts[1] <= counts[0]


@pytest.mark.one_server
def test_deletion_needs_no_privilege_on_its_cascade(storage, raw, mesh_storage_url, service):
    first, second = add_nodes(storage, "first", "second")
    with MeshStorage.open(service.url(mesh_storage_url)) as restricted:
        raw.execute(f"REVOKE ALL ON routes FROM {roles.NAME}")
        restricted.nodes.delete(first.id)
        restricted.meshes.delete(second.mesh_id)
    assert storage.nodes.count() == 0


DELETIONS = {
    "node": lambda uow, node: uow.nodes.delete(node.id),
    "nodes": lambda uow, node: uow.nodes.delete_many(Node.name == node.name),
    "decommission": lambda uow, node: uow.nodes.decommission(node.id),
    "mesh": lambda uow, node: uow.meshes.delete(node.mesh_id),
    "meshes": lambda uow, node: uow.meshes.delete_many(Mesh.id == node.mesh_id),
}


@pytest.mark.one_server
@pytest.mark.parametrize("deletion", DELETIONS)
def test_deleting_neighbors_does_not_deadlock(storage, raw, deletion):
    nodes = add_nodes(storage, "left", "right")
    storage.routes.add_many(
        Route(source_node_id=one.id, target_node_id=other.id) for one, other in (nodes, nodes[::-1])
    )
    raw.execute("""
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN OLD; END';
        CREATE TRIGGER pause BEFORE DELETE ON routes FOR EACH ROW EXECUTE FUNCTION pause();
        SELECT pg_advisory_lock(1)
    """)

    def delete(node):
        with storage.begin() as uow:
            DELETIONS[deletion](uow, node)

    with ThreadPoolExecutor(2) as threads:
        results = threads.map(delete, nodes)
        assert eventually(lambda: races.waiting(storage) == 2)
        raw.execute("SELECT pg_advisory_unlock(1)")
        list(results)
    assert storage.nodes.count() == 0


def test_namesake_in_another_mesh_is_not_blocked(storage):
    old, namesake, edge = add_nodes(storage, "gw", "gw", "edge")
    with storage.begin() as first:
        first.nodes.decommission(old.id)
        with storage.begin(timeout=20) as second:
            second.routes.add(Route(source_node_id=edge.id, target_node_id=namesake.id))
    assert storage.routes.count() == 1


def test_old_snapshot_cannot_leave_the_data_of_a_shared_name(storage):
    first, second = add_nodes(storage, "gw", "gw")
    with storage.unit_of_work(isolation="repeatable read") as uow:
        assert uow.nodes.count() == 2
        storage.nodes.decommission(first.id)
        with pytest.raises(SerializationError):
            uow.nodes.decommission(second.id)
