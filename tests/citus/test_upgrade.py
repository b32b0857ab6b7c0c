"""Upgrade, downgrade and repair a distributed database as an owner who is not a superuser."""

import io
import subprocess

import pytest
from alembic import command

from mesh_storage import MeshStorage, schema
from tests.citus.cluster import sql
from tests.citus.test_roles import add_namesakes
from tests.rolling.conftest import taken
from tools.test_matrix import find

COMMIT, HEAD = "0b23817", "0030"
"""The last release without the worker functions, and its head revision."""
SERVICE = """
import sys
from mesh_storage import MeshStorage, Message

with MeshStorage.open() as storage:
    for line in sys.stdin:
        for name in sys.argv[1:]:
            storage.node_states.put(name, line.strip())
            storage.messages.ack(storage.messages.claim(name))
            storage.messages.send(Message(id=line.strip(), from_node="api", to_node=name, content=b""), key="k")
        print("done", flush=True)
"""
FUNCTIONS = """
    SELECT proname, prosrc, proconfig, prosecdef FROM pg_proc
    WHERE pronamespace = 'public'::regnamespace
    AND proname ~ '^(mesh_worker_|mesh_guard_|mesh_ambiguous_|nodes_log)' ORDER BY 1
"""


def list_functions(cluster):
    return [sql(cluster.url(server), FUNCTIONS) for server in cluster.servers]


def check_shared_names(storage):
    node = add_namesakes(storage)
    with storage.begin() as uow:
        uow.node_states.put(node.name, 2)
        uow.nodes.delete(node.id)
    assert storage.node_states.find(node.name) is None


def test_previous_release_keeps_running_when_the_database_that_it_distributed_is_upgraded(
    cluster, new_cluster, tmp_path_factory
):
    release = taken(COMMIT, tmp_path_factory.mktemp("release"))
    with new_cluster() as old:
        owner_url = old.url(username=old.migrator)
        service_url = old.url(username=old.service)
        for arguments in (["upgrade"], ["roles", "--service", old.service, "--apply"], ["distribute"]):
            status, output = release.run(owner_url, "-m", "mesh_storage", *arguments)
            assert status == 0, output
        before = list_functions(old)
        names = [old.receiver_on(worker) for worker in old.workers]
        with release.start(service_url, "-c", SERVICE, *names) as process:

            def send(message_id):
                print(message_id, file=process.stdin, flush=True)
                assert process.stdout.readline() == "done\n", process.communicate()

            send("before")
            schema.upgrade(owner_url)
            send("upgraded")
            assert list_functions(old) == list_functions(cluster)
            remaining = schema.distribute(owner_url, apply=False).statements
            assert all("mesh_outcomes" in step or "mesh_alembic_version" in step for step in remaining)
            assert release.run(service_url, "-m", "mesh_storage", "health")[0] == 0
            with MeshStorage.open(service_url) as storage:
                check_shared_names(storage)
                node = storage.nodes.label(storage.nodes.first().id, {"site": "ams"})
                assert [found.id for found in storage.nodes.stream(selector="site in (ams,fra)")] == [node.id]
                assert [found.id for found, _ in storage.nodes.with_state(selector="site=ams")] == [node.id]
                storage.nodes.label(node.id, {"site": None})
                for name in names:
                    assert [delivery.message.id for delivery in storage.messages.claim(name)] == ["upgraded"]
            schema.downgrade(HEAD, owner_url)
            send("downgraded")
            assert list_functions(old) == before


def test_offline_script_upgrades_a_distributed_database(cluster, storage):
    url = cluster.url(username=cluster.migrator)
    expected = list_functions(cluster)
    schema.downgrade(HEAD, url)
    config = schema.alembic_config()
    config.output_buffer = script = io.StringIO()
    command.upgrade(config, f"{HEAD}:head", sql=True)
    subprocess.run(
        [find("18") / "psql", "-Xq", "-vON_ERROR_STOP=1", url], input=script.getvalue(), text=True, check=True
    )
    assert list_functions(cluster) == expected
    check_shared_names(storage)


@pytest.mark.parametrize("restore", [schema.repair, schema.distribute])
def test_dropped_function_and_trigger_are_restored(cluster, storage, restore):
    url = cluster.url(username=cluster.migrator)
    expected = list_functions(cluster)
    sql(url, "DROP FUNCTION mesh_worker_poll, mesh_guard_shards")
    sql(url, "DROP TRIGGER nodes_ambiguous_state ON nodes")
    restore(url)
    assert list_functions(cluster) == expected
    check_shared_names(storage)


def test_functions_and_trigger_are_created_in_the_schema_of_the_tables(new_cluster):
    with new_cluster() as other:
        sql(other.url(), f"CREATE SCHEMA fleet AUTHORIZATION {other.migrator}")
        sql(other.url(), f"ALTER DATABASE {other.name} SET search_path = fleet")
        other.deploy()
        assert not any(list_functions(other))
        assert schema.distribute(other.url(username=other.migrator)).steps == ()
        with MeshStorage.open(other.url(username=other.service)) as storage:
            check_shared_names(storage)
