"""Repository calls involve only the workers of their rows, and bulk writes stay atomic and ordered."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import NullPool, create_engine, make_url, select
from sqlalchemy.exc import ProgrammingError

from mesh_storage import Mesh, MeshStorage, MeshStorageError, Node, NodeState, schema, send_statement
from mesh_storage.errors import AlreadyExistsError, ConflictError, UnavailableError
from tests.citus.cluster import message, sql, unique
from tests.support.both_apis import opener
from tests.support.helpers import at_second


@pytest.fixture(params=["sync", "asyncio"])
def open_storage(request, cluster):
    with opener(request.param) as open_url:
        yield lambda: open_url(cluster.url(username=cluster.service))


@pytest.fixture
def storage(open_storage):
    with open_storage() as opened:
        yield opened


@pytest.fixture
def degraded(cluster, open_storage):
    """Yield a storage that is opened and used while the second worker is down."""
    with cluster.outage(cluster.workers[1]), open_storage() as opened:
        yield opened


@pytest.fixture
def receiver(cluster):
    """Return a receiver on the first worker, and check that the test makes no two-phase commit."""
    before = set(sql(cluster.url(), "SELECT gid FROM pg_dist_transaction"))
    yield cluster.receiver_on(cluster.workers[0])
    assert set(sql(cluster.url(), "SELECT gid FROM pg_dist_transaction")) <= before


def ids_of(deliveries):
    return [delivery.message.id for delivery in deliveries]


@pytest.mark.parametrize("key", [None, "firmware"])
def test_send_needs_only_its_worker(degraded, receiver, key):
    messages = degraded.messages
    for _ in range(4):  # The server changes its plan after five executions.
        messages.store(message(receiver, "stored"))
        messages.send(message(receiver, "new"), key=key, expires=60)
        messages.send(message(receiver, "stored"), key=key)
    different = message(receiver, "new")
    different.content = b"halt"
    with pytest.raises(AlreadyExistsError):
        messages.send(different, key=key)
    assert [delivery.state for delivery in messages.deliveries(receiver).items] == ["due", "waiting" if key else "due"]
    for expected in ("new", "stored"):
        claimed = messages.claim(receiver)
        assert ids_of(claimed) == [expected]
        messages.ack(claimed)
    assert messages.claim(receiver) == []


def test_queue_calls_need_only_their_worker(degraded, receiver):
    messages = degraded.messages
    for _ in range(7):
        sent = messages.send(message(receiver), key="firmware")
        (delivery,) = messages.claim(receiver)
        assert messages.extend(delivery.receipt, 60)[0].message.content == sent.content
        messages.bury(delivery, "failed")
        assert ids_of(messages.dead(receiver).items) == ids_of(messages.deliveries(receiver).items) == [sent.id]
        assert messages.backlog(receiver).dead == 1
        assert messages.redrive(receiver, [sent.id]) == 1
        assert messages.redrive(receiver) == 0
        messages.nack(messages.claim(receiver))
        assert messages.cancel(receiver, [sent.id]) == 1
        assert messages.cancel(receiver, held=True) == 0


@pytest.mark.parametrize(
    "spoil",
    [
        "DELETE FROM mesh_messages WHERE to_node = %s",
        "UPDATE mesh_deliveries SET expires_at = now() WHERE receiver = %s",
        "UPDATE mesh_deliveries SET attempts = 10 WHERE receiver = %s",
    ],
)
def test_claim_past_undeliverable_messages_needs_only_its_worker(cluster, degraded, spoil):
    receiver = cluster.receiver_on(cluster.workers[0])
    for key in (None, "a", "a", "b", None):
        degraded.messages.send(message(receiver), key=key)
    sql(cluster.url(), spoil, receiver)
    sent = degraded.messages.send(message(receiver))
    assert ids_of(degraded.messages.deliveries(receiver).items)[-1] == sent.id
    claimed = degraded.messages.claim(receiver)
    assert ids_of(claimed) == [sent.id]
    assert degraded.messages.ack(claimed, result=b"done")


def test_bulk_calls_need_only_the_workers_of_their_rows(cluster, degraded):
    nodes = [cluster.node_on(cluster.workers[0]) for _ in range(6)]
    receivers = [cluster.receiver_on(cluster.workers[0]) for _ in range(6)]
    for number in range(7):
        written = degraded.node_states.put_many({node: {"name": node} for node in nodes})
        assert [state.state["name"] for state in written] == nodes
        degraded.node_states.merge_many({node: {"load": number} for node in nodes})
        states = degraded.node_states.get_many(nodes)
        assert [state.state for state in states.values()] == [{"name": node, "load": number} for node in nodes]
        batch = [message(receiver) for receiver in receivers]
        assert [degraded.messages.store_many(batch[:3]) for _ in range(2)] == [3, 0]
        assert [degraded.messages.send_many(batch) for _ in range(2)] == [6, 0]


@pytest.mark.parametrize("is_stored", [False, True])
def test_send_many_keeps_the_order_of_each_receiver(cluster, storage, is_stored):
    receivers = [cluster.receiver_on(worker) for worker in cluster.workers]
    batch = [message(receiver) for _ in range(600) for receiver in receivers]
    if is_stored:
        storage.messages.store_many(batch)
    assert storage.messages.send_many(batch) == len(batch)
    for receiver in receivers:
        expected = [sent.id for sent in batch if sent.to_node == receiver]
        assert ids_of(storage.messages.claim(receiver, limit=1000)) == expected


def test_failed_bulk_write_stores_nothing(cluster, storage):
    states = {unique(): {"load": 1} for _ in range(3000)}
    with cluster.outage(cluster.workers[1]), pytest.raises(UnavailableError):
        storage.node_states.put_many(states)
    scalar = storage.node_states.put(unique(), 1).node_id
    with pytest.raises(ConflictError):
        storage.node_states.merge_many({**states, scalar: {"load": 1}})
    assert storage.node_states.get_many(states) == {}


def test_overlapping_bulk_writes_do_not_deadlock(storage):
    nodes = [unique() for _ in range(1200)]
    barrier = threading.Barrier(3)

    def write(own):
        for number in range(3):
            barrier.wait(30)
            with storage.begin() as uow:  # A direct call would retry after a deadlock.
                uow.node_states.put_many(dict.fromkeys(own, number))

    with ThreadPoolExecutor(3) as executor:
        list(executor.map(write, [nodes, nodes[::-2], nodes[::5]]))


def test_rejected_state_criterion_names_a_working_remedy(storage):
    mesh = storage.meshes.add(Mesh(name=unique()))
    node = storage.nodes.add(Node(name=unique(), ip_address="10.0.0.1", mesh_id=mesh.id))
    storage.node_states.put(node.id, {})
    with pytest.raises(MeshStorageError, match=r"Node\.id\.in_\(select"):
        storage.nodes.list(Node.state.has())
    reporting = Node.id.in_(select(NodeState.node_id).where(NodeState.lost_at.is_(None)))
    assert [found.id for found in storage.nodes.list(reporting, mesh_id=mesh.id)] == [node.id]


def test_storage_opened_before_distribution_keeps_working(new_cluster):
    def work(uow):
        batch = [message(receiver) for receiver in "abcd"]
        uow.node_states.put_many({"a": {}, "b": {}})
        uow.messages.store_many(batch[:3])
        uow.messages.send(batch[0], key="firmware")
        assert uow.messages.send_many(batch) == 3
        claimed = uow.messages.claim([*"abcd"], limit=9)
        assert len(claimed) == 4
        uow.messages.ack(claimed)

    with new_cluster() as cluster:
        url = cluster.url(username=cluster.migrator)
        schema.upgrade(url)
        with MeshStorage.open(url) as storage:
            storage.run(work)
            storage.messages.send_many(message("early") for _ in range(9))
            first, *others = storage.messages.claim("early", limit=9, lease=600)
            storage.messages.ack(first, result=b"ok")
            schema.distribute(url)
            for delivery in others:
                with storage.begin() as uow:
                    assert uow.messages.ack(delivery.receipt, result=b"ok")
                    assert not uow.messages.ack(delivery.receipt, result=b"ok")
            storage.run(work)
            storage.run(work)


@pytest.mark.parametrize("method", ["delete", "purge"])
def test_result_is_deleted_with_its_message(cluster, storage, method):
    old, kept = (message(unique()) for _ in range(2))
    old.timestamp = 1
    for sent in (old, kept):
        storage.messages.send(sent)
        storage.messages.ack(storage.messages.claim(sent.to_node), result=b"ok")
    getattr(storage.messages, method)(old.id if method == "delete" else at_second(2))
    query = "SELECT message_id FROM mesh_outcomes WHERE message_id IN (%s, %s)"
    assert sql(cluster.url(), query, old.id, kept.id) == [(kept.id,)]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize("options", [{}, {"key": "k"}, {"receivers": ["a", "b"]}], ids=str)
def test_send_statement_is_rejected(cluster, receiver, driver, options):
    url = make_url(cluster.url(username=cluster.service)).set(drivername=f"postgresql+{driver}")
    with create_engine(url, poolclass=NullPool).connect() as connection, pytest.raises(ProgrammingError) as raised:
        connection.execute(send_statement(message(receiver, "rejected"), **options))
    assert "unsupported_on_citus" in raised.value.orig.diag.message_primary
