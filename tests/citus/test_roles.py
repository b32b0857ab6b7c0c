"""Separate roles on a distributed database, where Citus opens one worker connection per role."""

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from mesh_storage import Mesh, MeshStorage, Node, Telemetry, schema
from tests.citus.cluster import message, sql, unique
from tests.nodes.test_shared_names import GIVE_UP_NAME


def add_namesakes(storage):
    """Add two nodes that have the same name, store a state under that name, and return the first node."""
    name = unique()
    meshes = storage.meshes.add_many([Mesh(name=unique()), Mesh(name=unique())])
    first, _ = storage.nodes.add_many([Node(name=name, ip_address="::1", mesh_id=mesh.id) for mesh in meshes])
    storage.node_states.put(name, 1)
    return first


@pytest.mark.parametrize("action", GIVE_UP_NAME)
def test_service_writes_states_before_and_after_it_gives_up_a_shared_name(storage, action):
    node = add_namesakes(storage)
    with storage.begin() as uow:
        uow.node_states.put(node.name, 2)
        if action == "delete mesh" and uow.session.connection().dialect.server_version_info >= (18,):
            uow.nodes.delete_many(mesh_id=node.mesh_id)  # See "Roles on Citus" in docs/roles.md.
        GIVE_UP_NAME[action](uow, node)
        assert uow.node_states.find(node.name) is None
        uow.node_states.put(node.name, 3)
    assert storage.node_states.get(node.name).state == 3


def test_role_without_access_to_states_gives_up_a_shared_name(cluster, storage):
    role = cluster.create_role("inventory")
    sql(cluster.url(), f"GRANT SELECT, DELETE ON nodes TO {role}")
    node = add_namesakes(storage)
    sql(cluster.url(username=role), "DELETE FROM nodes WHERE node_id = %s", node.id)
    assert storage.node_states.find(node.name) is None


def test_reader_and_maintainer_get_their_privileges_on_the_workers(cluster, storage):
    reader = cluster.create_role("reader")
    maintainer = cluster.create_role("maintainer")
    owner_url = cluster.url(username=cluster.migrator)
    schema.grants(owner_url, service=cluster.service, reader=reader, maintainer=maintainer, apply=True)
    storage.messages.store_many([message(cluster.receiver_on(worker)) for worker in cluster.workers])
    sql(owner_url, "UPDATE mesh_messages SET timestamp = 1, created_at = '2000-01-01'")
    assert sql(cluster.url(username=reader), "SELECT count(*) FROM mesh_messages") == [(len(cluster.workers),)]
    with MeshStorage.open(cluster.url(username=maintainer)) as maintaining:
        assert maintaining.maintain(messages_older_than=60).messages == len(cluster.workers)


def test_service_role_gets_the_server_gauges(cluster):
    reader = InMemoryMetricReader()
    with MeshStorage.open(cluster.url(username=cluster.service), telemetry=Telemetry(MeterProvider([reader]))):
        assert "mesh_storage.transaction.oldest_age" in reader.get_metrics_data().to_json()
