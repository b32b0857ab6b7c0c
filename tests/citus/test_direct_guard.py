"""Direct writes survive changes of the shards. Each test of a loss also runs without the guard, and then loses rows."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg
import pytest

from mesh_storage import schema
from tests.citus.cluster import message, sql, unique
from tests.citus.test_batches import running
from tests.citus.test_direct import wait_until_direct
from tests.support.helpers import listening, opened
from tests.support.processes import eventually

GUARD = "SELECT mesh_guard_shards(false, %s, %s)"
REMOVALS = {
    "nothing": ("BEGIN", "BEGIN"),
    "lock": ("lock_shard_metadata(5, ARRAY[shards[place]])", "1"),
    "guard": ("BEGIN", "BEGIN RETURN;"),
}


@pytest.fixture
def storage(cluster):
    with opened(cluster.url(username=cluster.service), citus_direct=True) as direct:
        yield direct


@contextmanager
def editing_guard(cluster, replacement):
    """Replace a part of the guard during the block."""
    owner_url = cluster.url(username=cluster.migrator)
    ((definition,),) = sql(owner_url, "SELECT pg_get_functiondef('mesh_guard_shards'::regproc)")
    sql(owner_url, definition.replace(*replacement))
    try:
        yield
    finally:
        sql(owner_url, definition)


def locate(cluster, name, table="mesh_deliveries"):
    """Return the shard of a name, its worker and another worker."""
    query = """
        SELECT shardid, nodename, nodeport FROM pg_dist_shard_placement
        WHERE shardid = get_shard_id_for_distribution_column(%s, %s::varchar)
    """
    ((shard, host, port),) = sql(cluster.url(), query, table, name)
    return shard, (host, port), next(worker for worker in cluster.workers if worker != (host, port))


def move(cluster, name, table="mesh_deliveries", mode="block_writes"):
    shard, source, target = locate(cluster, name, table)
    sql(cluster.url(), "SELECT citus_move_shard_placement(%s, %s, %s, %s, %s, %s)", shard, *source, *target, mode)


def split(cluster, name, table="mesh_deliveries", mode="block_writes"):
    shard, source, other = locate(cluster, name, table)
    # An online split can hang in Citus 13.2.2 if a part stays on its worker; see docs/citus.md.
    targets = (source if mode == "block_writes" else other, other)
    nodes = {row[:2]: row[2] for row in sql(cluster.url(), "SELECT nodename, nodeport, nodeid FROM pg_dist_node")}
    query = """
        SELECT citus_split_shard_by_split_points(
            shardid, ARRAY[((shardminvalue::bigint + shardmaxvalue::bigint) / 2)::text], %s::int[], %s
        ) FROM pg_dist_shard WHERE shardid = %s
    """
    sql(cluster.url(), query, [nodes[worker] for worker in targets], mode, shard)


def drain(cluster, name, table="mesh_deliveries", mode="block_writes"):
    _, worker, _ = locate(cluster, name, table)
    sql(cluster.url(), "SELECT citus_drain_node(%s, %s, %s)", *worker, mode)
    sql(cluster.url(), "SELECT citus_set_node_property(%s, %s, 'shouldhaveshards', true)", *worker)


@contextmanager
def keeping_old_shard(cluster, name, table):
    """Keep Citus from dropping a shard's old table, which it would do at an unpredictable time.

    The lock stops the cleanup that a move runs itself. The periodic cleanup must not even try, because a direct call
    that waits behind its DROP TABLE falls back to the coordinator.
    """
    sql(cluster.url(), "ALTER SYSTEM SET citus.defer_shard_delete_interval = -1")
    sql(cluster.url(), "SELECT pg_reload_conf()")
    try:
        sql(cluster.url(), "CALL citus_cleanup_orphaned_resources()")
        shard, worker, _ = locate(cluster, name, table)
        with psycopg.connect(cluster.url(worker)) as reader:
            reader.execute(f"SELECT FROM {table}_{shard}")
            yield worker
    finally:
        sql(cluster.url(), "ALTER SYSTEM RESET citus.defer_shard_delete_interval")
        sql(cluster.url(), "SELECT pg_reload_conf()")


@pytest.mark.parametrize("removed", ["nothing", "guard"])
@pytest.mark.parametrize("change", [move, split, drain])
def test_write_with_a_stale_map_is_lost_only_without_the_guard(cluster, storage, monkeypatch, change, removed):
    monkeypatch.setattr("mesh_storage.sync._features.citus.shards._MAX_AGE_S", math.inf)
    node = unique()
    with editing_guard(cluster, REMOVALS[removed]), keeping_old_shard(cluster, node, "mesh_node_state"):
        wait_until_direct(cluster, lambda: storage.node_states.put(node, "before"))
        change(cluster, node, "mesh_node_state")
        storage.node_states.put(node, "after")
    assert storage.node_states.get(node).state == ("after" if removed == "nothing" else "before")


@pytest.mark.parametrize("change", [move, split])
def test_queue_calls_with_a_stale_map_reach_the_new_shard(cluster, storage, monkeypatch, change):
    monkeypatch.setattr("mesh_storage.sync._features.citus.shards._MAX_AGE_S", math.inf)
    receiver = unique()

    def after_change(call):
        with keeping_old_shard(cluster, receiver, "mesh_deliveries"):
            wait_until_direct(cluster, lambda: storage.messages.store(message(receiver)))
            change(cluster, receiver)
            return call()

    sent = after_change(lambda: storage.messages.send(message(receiver), key="k"))
    (delivery,) = after_change(lambda: storage.messages.claim(receiver, lease=600))
    assert after_change(lambda: storage.messages.ack(delivery, result=b"ok"))
    assert [result.result for result in storage.messages.results(sent.id).items] == [b"ok"]


@pytest.mark.parametrize("removed", ["nothing", "lock"])
@pytest.mark.parametrize("change", [move, split])
def test_write_that_commits_during_a_change_is_lost_only_without_the_lock(cluster, storage, change, removed):
    sent = message(unique())
    has_written = threading.Event()
    may_commit = threading.Event()

    def pause(_connection, _cursor, statement, *_):
        if "mesh_deliveries_" in statement:
            has_written.set()
            assert may_commit.wait(60)

    waiting = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
    with (
        editing_guard(cluster, REMOVALS[removed]),
        keeping_old_shard(cluster, sent.to_node, "mesh_deliveries") as worker,
    ):
        wait_until_direct(cluster, lambda: storage.messages.claim(sent.to_node))
        with listening("after_cursor_execute", pause), ThreadPoolExecutor(2) as threads:
            sending = threads.submit(storage.messages.send, sent)
            assert has_written.wait(60)
            changing = threads.submit(change, cluster, sent.to_node)
            assert eventually(lambda: changing.done() or sql(cluster.url(worker), waiting))
            may_commit.set()
    changing.result()
    assert (storage.messages.find(sending.result().id) is not None) == (removed == "nothing")


@pytest.mark.parametrize("change", [move, split, drain])
def test_traffic_stays_correct_during_an_online_change(new_cluster, change):
    def serve(name, number):
        assert len(storage.node_states.merge(name, {str(number): 1}).state) == number + 1
        for sent in [storage.messages.send(message(name), key="k", delay=0.05) for _ in range(2)]:
            (delivery,) = storage.messages.claim(name, wait=60, limit=5)
            assert (delivery.message.id, delivery.attempts) == (sent.id, 1)
            assert storage.messages.ack(delivery, result=b"ok")
            acknowledged.append((sent.id,))

    names = [unique() for _ in range(8)]
    acknowledged = []
    with new_cluster() as own:
        own.deploy()
        with opened(own.url(username=own.service), citus_direct=True) as storage:
            with running(serve, names):
                change(own, names[0], mode="force_logical")
            wait_until_direct(own, lambda: storage.messages.claim(names[0]))
        assert sorted(sql(own.url(), "SELECT message_id FROM mesh_outcomes")) == sorted(acknowledged)
        assert sql(own.url(), "SELECT count(*) FROM mesh_deliveries") == [(0,)]


def test_row_that_the_client_assigns_to_the_wrong_shard_goes_through_the_coordinator(storage, monkeypatch):
    monkeypatch.setattr("mesh_storage._features.citus.shard_map.hash_text", lambda _: 0)
    nodes = [unique() for _ in range(20)]
    for node in nodes:
        storage.node_states.put(node, 1)
    assert all(storage.node_states.find(node) for node in nodes)


def test_guard_gives_no_role_a_lock_that_it_could_not_get_by_writing(cluster):
    name = unique()
    shard, worker, _ = locate(cluster, name)
    reader = cluster.create_role("reader")
    schema.grants(cluster.url(username=cluster.migrator), service=cluster.service, reader=reader, apply=True)
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        sql(cluster.url(worker, username=reader), GUARD, [name], [shard])

    locks = "SELECT classid, objid, objsubid, mode FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    with psycopg.connect(cluster.url(worker, username=cluster.service)) as service:
        service.execute("DELETE FROM mesh_deliveries WHERE receiver = %s", [name])
        of_write = service.execute(locks).fetchall()
        service.rollback()
        service.execute(GUARD, [[name], [shard]])
        assert service.execute(locks).fetchall() == of_write != []


def test_guard_refuses_other_tables_and_old_snapshots(cluster):
    name = unique()
    shard, worker, _ = locate(cluster, name)
    foreign, _, _ = locate(cluster, name, "mesh_messages")
    for isolation, given in (("read committed", foreign), ("repeatable read", shard)):
        with psycopg.connect(cluster.url(worker, username=cluster.service)) as service:
            service.execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}")
            with pytest.raises(psycopg.errors.SerializationFailure):
                service.execute(GUARD, [[name], [given]])


def test_internal_error_of_the_guard_leads_to_the_coordinator(cluster, storage):
    node = unique()
    wait_until_direct(cluster, lambda: storage.node_states.put(node, "before"))
    with editing_guard(cluster, ("BEGIN", "BEGIN RAISE internal_error;")):
        assert storage.node_states.put(node, "after").state == "after"


@pytest.mark.parametrize("is_cleared", [True, False])
def test_worker_without_synchronized_metadata_is_not_used_directly(cluster, storage, monkeypatch, is_cleared):
    # Citus tells a worker nothing if it keeps its metadata, so the client learns of that only with its next map.
    monkeypatch.setattr("mesh_storage.sync._features.citus.shards._MAX_AGE_S", math.inf if is_cleared else 0)
    node = unique()
    _, worker, _ = locate(cluster, node, "mesh_node_state")
    wait_until_direct(cluster, lambda: storage.node_states.put(node, "before"))
    sql(cluster.url(), "CALL citus_cleanup_orphaned_resources()")
    sql(cluster.url(), "SELECT stop_metadata_sync_to_node(%s, %s, clear_metadata => %s)", *worker, is_cleared)
    try:
        if not is_cleared:  # Citus cannot move a shard from a worker without metadata.
            move(cluster, node, "mesh_node_state")
        storage.node_states.put(node, "after")
        assert storage.node_states.get(node).state == "after"
    finally:
        sql(cluster.url(), "SELECT start_metadata_sync_to_node(%s, %s)", *worker)
