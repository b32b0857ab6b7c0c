"""Check "Shards per call" in docs/citus.md: run each call, and ask the workers whether it contacted them."""

from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from mesh_storage import MeshStorage, Node
from tests.citus.cluster import message, sql, unique
from tests.support.repository_calls import METHODS

# Citus keeps one connection per worker open until the coordinator's session ends.
CONTACTED = "SELECT 1 FROM pg_stat_activity WHERE usename = %s AND query_start > %s"

ONE = [
    "messages.send(message)",
    "messages.send(message, key=key)",
    "messages.store(message)",
    "messages.claim(receiver)",
    "messages.claim(receiver, limit=100)",
    "messages.extend(delivery, lease=60)",
    "messages.ack(delivery)",
    'messages.ack(delivery, result=b"ok")',
    "messages.fail(delivery)",
    "messages.history(receiver)",
    "messages.nack(delivery)",
    'messages.bury(delivery, "reason")',
    "messages.cancel(receiver)",
    "messages.cancel(receiver, ids, held=True)",
    "messages.redrive(receiver)",
    "messages.backlog(receiver)",
    "messages.deliveries(receiver)",
    "messages.dead(receiver)",
    "messages.stream_dead(receiver)",
    "messages.page(to_node=receiver)",
    "messages.stream(to_node=receiver)",
    "messages.count(to_node=receiver)",
    "messages.list(to_node=receiver)",
    "node_states.put(node_id, state)",
    "node_states.merge(node_id, state)",
    "node_states.delete(node_id)",
    "node_states.get(node_id)",
    "node_states.find(node_id)",
    "node_states.update(entry)",
]
OF_ROWS = [
    "messages.send_many(batch)",
    "messages.store_many(batch)",
    "messages.claim(receivers, limit=100)",
    "messages.extend(deliveries, lease=60)",
    "messages.ack(deliveries)",
    "messages.fail(deliveries)",
    "messages.nack(deliveries)",
    'messages.bury(deliveries, "reason")',
    "node_states.put_many(states)",
    "node_states.merge_many(states)",
    "node_states.get_many(node_ids)",
]
ALL = [
    "messages.get(message_id)",
    "messages.find(message_id)",
    "messages.get_many(ids)",
    "messages.delete(message_id)",
    "messages.delete_many(ids)",
    "messages.results(message_id)",
    "messages.stream_results(message_id)",
    "messages.count_results(message_id)",
    "messages.withdraw(message_id)",
    "messages.backlog()",
    "messages.deliveries()",
    "messages.dead()",
    "messages.page()",
    'messages.page(from_node="api")',
    "messages.stream()",
    "messages.count()",
    "messages.enqueue(since=cutoff)",
    "messages.purge(before=cutoff)",
    "node_states.page()",
    "node_states.stream()",
    "node_states.count()",
    "node_states.stale(older_than=90)",
    "node_states.mark_lost(older_than=90)",
    "node_states.list()",
    "nodes.with_state()",
    'nodes.page(order_by="last_seen")',
    "nodes.page(lost=True)",
    "nodes.count(lost=False)",
]
COORDINATOR_ONLY = [
    "meshes.page()",
    "nodes.page()",
    "routes.page()",
    "routing_table.all()",
    'state.put(key, b"value")',
    "runtime_config.put(key, 1)",
    "consensus_log.last_index()",
]


@pytest.fixture(scope="module")
def owner(cluster):
    """Yield a storage whose worker connections are not counted, because it uses another role."""
    with MeshStorage.open(cluster.url(username=cluster.migrator)) as storage:
        storage.nodes.add(Node(name=unique(), ip_address="::1"))
        yield storage


def prepare_arguments(cluster, owner, workers, *, key, is_stored):
    """Store rows on the given workers, and return the variables that the documented calls use."""
    receivers = [cluster.receiver_on(worker) for worker in workers]
    node_ids = [cluster.node_on(worker) for worker in workers]
    states = {node_id: {"load": 1} for node_id in node_ids}
    batch = [message(receiver) for receiver in receivers]
    with owner.begin() as uow:
        uow.node_states.put_many(states)
        ids = [uow.messages.send(message(receiver), key=key).id for receiver in receivers]
        deliveries = [uow.messages.claim(receiver)[0] for receiver in receivers]
        uow.messages.send_many([message(receiver) for receiver in receivers])
        if is_stored:
            uow.messages.store_many([message(given.to_node, given.id) for given in batch])
        stored = uow.messages.store(message(receivers[0]))
    return {
        "receiver": receivers[0],
        "receivers": receivers,
        "node_id": node_ids[0],
        "node_ids": node_ids,
        "state": {"load": 2},
        "entry": owner.node_states.get(node_ids[0]),
        "states": states,
        "message": batch[0],
        "batch": batch,
        "message_id": stored.id,
        "ids": ids,
        "delivery": deliveries[0],
        "deliveries": deliveries,
        "key": "k",
        "cutoff": 10**9,
    }


@pytest.fixture(params=["direct", "unit of work"])
def find_contacted(request, cluster, owner):
    """Return a function that runs a call for rows on some workers, and returns the workers that were contacted."""

    def run(call, workers, *, key=None, is_stored=False):
        arguments = prepare_arguments(cluster, owner, workers, key=key, is_stored=is_stored)
        with MeshStorage.open(cluster.url(username=cluster.service)) as storage:
            started = {worker: sql(cluster.url(worker), "SELECT now()")[0][0] for worker in cluster.workers}
            with nullcontext(storage) if request.param == "direct" else storage.begin() as target:
                result = eval(f"target.{call}", {"target": target, **arguments})  # noqa: S307 - from the manual
                if isinstance(result, Iterator):
                    list(result)
            return [
                worker for worker in started if sql(cluster.url(worker), CONTACTED, cluster.service, started[worker])
            ]

    return run


@pytest.mark.parametrize("call", ONE)
def test_call_for_one_name_contacts_only_its_worker(cluster, find_contacted, call):
    first, second = cluster.workers[:2]
    assert find_contacted(call, [first]) == [first]
    assert find_contacted(call, [second], key="k", is_stored=True) == [second]


@pytest.mark.parametrize("call", OF_ROWS)
def test_bulk_call_contacts_only_the_workers_of_its_rows(cluster, find_contacted, call):
    first, second = cluster.workers[:2]
    assert find_contacted(call, [first] * 3) == [first]
    assert find_contacted(call, [second] * 3, key="k", is_stored=True) == [second]
    assert find_contacted(call, [first, second]) == [first, second]


@pytest.mark.parametrize("call", ALL)
def test_call_without_a_name_contacts_all_workers(cluster, find_contacted, call):
    assert find_contacted(call, cluster.workers[:1]) == cluster.workers


@pytest.mark.parametrize("call", COORDINATOR_ONLY)
def test_call_on_a_local_table_contacts_no_worker(cluster, find_contacted, call):
    assert find_contacted(call, cluster.workers[:1]) == []


def test_lists_cover_every_method_of_the_distributed_repositories():
    methods = {name.partition(" ")[0] for name in METHODS if name.startswith(("messages.", "node_states."))}
    assert methods <= {call.partition("(")[0] for call in (*ONE, *OF_ROWS, *ALL)}
