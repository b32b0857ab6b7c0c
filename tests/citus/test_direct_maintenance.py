"""No acknowledged write is lost during a maintenance operation of Citus, with or without `citus_direct`."""

from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import psycopg
import pytest

from mesh_storage import MeshStorageError
from tests.citus.cluster import Cluster, message, sql, unique
from tests.citus.test_batches import running
from tests.citus.test_direct import wait_until_direct
from tests.citus.test_direct_guard import drain, locate, move, split
from tests.support.helpers import opened
from tests.support.processes import eventually
from tools.citus_cluster import local_cluster

LOCK = "LOCK TABLE mesh_deliveries, mesh_node_state"


@contextmanager
def checked_traffic(cluster, modes=(False, True)):
    """Write with each setting of `citus_direct` before, during and after the block, and look for every write."""
    written = {"messages": [], "node_states": []}

    def write(arguments, _):
        storage, kind = arguments
        name = unique()
        with suppress(MeshStorageError):
            if kind == "messages":
                storage.messages.send(message(name, name))
            else:
                storage.node_states.put(name, {})
            written[kind].append(name)

    def wait_for_writes():
        for names in written.values():
            assert eventually(partial(lambda names, start: len(names) > start + 30, names, len(names)))

    with ExitStack() as stack:
        storages = [
            stack.enter_context(opened(cluster.url(username=cluster.service), citus_direct=mode)) for mode in modes
        ]
        with running(write, [(storage, kind) for storage in storages for kind in written]):
            wait_for_writes()
            yield storages[-1]
            wait_for_writes()
    assert not {*written["messages"]} - {
        name for (name,) in sql(cluster.url(), "SELECT message_id FROM mesh_deliveries")
    }
    assert not {*written["messages"]} - {name for (name,) in sql(cluster.url(), "SELECT id FROM mesh_messages")}
    assert not {*written["node_states"]} - {
        name for (name,) in sql(cluster.url(), "SELECT node_id FROM mesh_node_state")
    }


def rebalance(cluster, name, mode):
    drain(cluster, name, mode=mode)
    sql(cluster.url(), "CALL citus_cleanup_orphaned_resources()")
    sql(cluster.url(), "SELECT rebalance_table_shards(shard_transfer_mode => %s)", mode)


def isolate(cluster, name, mode):
    sql(cluster.url(), "SELECT isolate_tenant_to_new_shard('mesh_deliveries', %s::varchar, 'CASCADE', %s)", name, mode)


def update_address(cluster, _name, mode):
    for host in ("localhost", cluster.workers[0][0]):
        query = "SELECT citus_update_node(nodeid, %s, nodeport) FROM pg_dist_node WHERE nodeport = %s"
        sql(cluster.url(), query, host, cluster.workers[0][1])
        assert eventually(lambda: sql(cluster.url(), "SELECT bool_and(metadatasynced) FROM pg_dist_node")[0][0]), mode


@pytest.mark.parametrize(
    ("change", "mode"),
    [
        *((change, "block_writes") for change in (move, split, rebalance, isolate, update_address)),
        *((change, "force_logical") for change in (move, split)),
    ],
)
def test_writes_survive_a_change_of_placements(own_servers, change, mode):
    with Cluster(own_servers.url, {}).created() as cluster:
        cluster.deploy()
        with checked_traffic(cluster):
            change(cluster, unique(), mode=mode)


@pytest.mark.parametrize("is_direct", [False, True])
def test_writes_survive_rewrites_of_a_table(new_cluster, is_direct):
    with new_cluster() as cluster:
        cluster.deploy()
        for server in cluster.servers:
            sql(cluster.url(server), "CREATE ACCESS METHOD second_heap TYPE TABLE HANDLER heap_tableam_handler")
        for call in (
            "alter_distributed_table('mesh_node_state', shard_count => 6)",
            "alter_table_set_access_method('mesh_node_state', 'second_heap')",
            "undistribute_table('mesh_node_state')",
            "create_distributed_table('mesh_node_state', 'node_id', colocate_with => 'none')",
        ):
            with checked_traffic(cluster, [is_direct]):
                assert eventually(partial(rewrite, cluster, call, locks=is_direct))


def rewrite(cluster, call, *, locks):
    with suppress(psycopg.errors.DeadlockDetected), psycopg.connect(cluster.url()) as connection:
        if locks:
            connection.execute(LOCK)
        return connection.execute(f"SELECT {call}").fetchall()


@pytest.mark.usefixtures("own_servers")
def test_writes_survive_the_promotion_of_a_clone():
    with local_cluster(parameters={"fsync": "off"}) as local, Cluster(local.url, {}).created() as cluster:
        cluster.deploy()
        source = local.workers[0]
        clone = source.create_standby()
        clone.start()
        try:
            streaming = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"
            assert eventually(lambda: sql(cluster.url(source.address), streaming))
            with checked_traffic(cluster) as direct:
                ((node,),) = sql(
                    cluster.url(), "SELECT citus_add_clone_node(%s, %s, %s, %s)", *clone.address, *source.address
                )
                with psycopg.connect(cluster.url()) as connection:
                    connection.execute(LOCK)
                    connection.commit()
                    connection.execute("SELECT citus_promote_clone_and_rebalance(%s, 'by_shard_count')", [node])
                    assert eventually(lambda: "clone" in "".join(direct.health().advice))
                wait_until_direct(cluster, lambda: direct.node_states.put(unique(), {}))
        finally:
            clone.kill()


def test_shards_cannot_be_replicated(cluster):
    shard, source, target = locate(cluster, "gw")
    with pytest.raises(psycopg.Error, match="streaming replicated"):
        sql(cluster.url(), "SELECT citus_copy_shard_placement(%s, %s, %s, %s, %s)", shard, *source, *target)
    with pytest.raises(psycopg.Error, match="streaming replicated"):
        sql(cluster.url(), "SELECT replicate_table_shards('mesh_deliveries', 2)")
