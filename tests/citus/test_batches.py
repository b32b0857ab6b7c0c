"""Batched direct calls and long polls on a real cluster, in both APIs."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import StorageTimeoutError, UnavailableError
from tests.citus.cluster import message, sql, unique
from tests.direct.test_batching_equivalence import compare
from tests.support.batches import outcomes, started
from tests.support.both_apis import opener, unwrapped
from tests.support.helpers import executed, opened
from tests.support.processes import eventually

POLL = re.compile(r"mesh_worker_poll\(|pg_current_snapshot")


@pytest.fixture(params=["sync", "asyncio"])
def open_storage(request):
    with opener(request.param) as opens:
        yield opens


@pytest.fixture
def storage(open_storage, cluster):
    with open_storage(cluster.url(username=cluster.service)) as opened:
        opened.messages.claim(unique(), wait=0.3)  # Load the map of the shards.
        yield opened


@pytest.fixture(autouse=True)
def _only_the_cursor(monkeypatch):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._features.queue.delivery_poller._RECHECKED", 0)


def wait_for_polls(number):
    with executed() as statements:
        assert eventually(lambda: sum(bool(POLL.search(statement)) for statement in statements) >= number)


def test_worker_is_polled_only_while_one_of_its_receivers_is_awaited(cluster, storage):
    awaited, visited = (cluster.receiver_on(worker) for worker in cluster.workers[:2])
    poller = unwrapped(storage)._executor.shared.poller
    with started(storage, [partial(storage.messages.claim, awaited, wait=60)]) as polls:
        assert storage.messages.claim(visited, wait=0.5) == []
        assert eventually(lambda: [query.assigned for query in poller._worker_queries.values()] == [{awaited}])
        for receiver in (visited, awaited):
            storage.messages.send(message(receiver), delay=0.5)
        assert len(storage.messages.claim(visited, wait=10)) == 1
        assert len(polls[0].result()) == 1


def test_batched_calls_are_equivalent_to_unbatched_calls(open_storage, cluster, new_cluster, monkeypatch):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._direct.batcher.max_bypassing", lambda _: 0)
    with new_cluster() as reference:
        reference.deploy()
        compare(open_storage, cluster.url(), reference.url(), is_distributed=True)


def test_calls_for_one_worker_share_one_function_call(open_storage, cluster, monkeypatch):
    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._direct.batcher.max_bypassing", lambda _: 0)
    nodes = [cluster.node_on(worker) for worker in cluster.workers * 3]
    receivers = [cluster.receiver_on(worker) for worker in cluster.workers * 3]
    with open_storage(cluster.url(username=cluster.service), citus_direct=False) as storage:
        storage.node_states.find(unique())
        with executed() as statements:
            outcomes(storage, [partial(storage.node_states.put, node, {}) for node in nodes])
            outcomes(storage, [partial(storage.messages.send, message(name)) for name in receivers])
            claims = outcomes(storage, [partial(storage.messages.claim, name) for name in receivers])
            assert all(done is True for done in outcomes(storage, [partial(storage.messages.ack, c) for c in claims]))
    for function in ("write_states", "send", "claim", "ack"):
        assert sum(f"mesh_worker_{function}(" in statement for statement in statements) == len(cluster.workers)
    assert not any("mesh_deliveries" in statement for statement in statements)


@pytest.mark.parametrize("fault", ["outage", "frozen"])
def test_failed_worker_affects_only_its_own_receivers_and_nodes(cluster, storage, fault):
    healthy, failed = cluster.workers[:2]
    node, receiver = cluster.node_on(healthy), cluster.receiver_on(healthy)
    lost_nodes = [cluster.node_on(failed) for _ in range(12)]
    lost_receiver = cluster.receiver_on(failed)
    with ThreadPoolExecutor(60) as threads:
        with getattr(cluster, fault)(failed):
            patient = threads.submit(storage.messages.claim, lost_receiver, wait=60)
            for name in lost_nodes:
                threads.submit(storage.node_states.put, name, {})
                threads.submit(storage.node_states.find, name)
                threads.submit(storage.messages.backlog, lost_receiver)
                threads.submit(storage.messages.store, message(lost_receiver))
            with pytest.raises((UnavailableError, StorageTimeoutError)):
                storage.with_options(timeout=3).node_states.merge(lost_nodes[0], {})
            prompt = storage.with_options(timeout=5)
            assert prompt.node_states.put(node, {"load": 1}).state == {"load": 1}
            sent = prompt.messages.send(message(receiver), delay=1)
            (delivery,) = prompt.messages.claim(receiver, wait=10)
            assert delivery.message.id == sent.id
            assert prompt.messages.ack(delivery, result=b"ok")
            assert prompt.messages.claim(receiver, wait=1) == []
            assert not patient.done()
        sent = storage.with_options(within=30).messages.send(message(lost_receiver))
        assert [delivery.message.id for delivery in patient.result()] == [sent.id]


def test_claim_that_times_out_on_a_frozen_worker_releases_its_lease(cluster, storage):
    receiver = cluster.receiver_on(cluster.workers[0])
    storage.messages.send(message(receiver))
    with started(storage, [partial(storage.messages.claim, cluster.receiver_on(cluster.workers[1]), wait=5)]) as polls:
        with cluster.frozen(cluster.workers[0]):
            with pytest.raises(StorageTimeoutError):
                storage.with_options(timeout=0.5).messages.claim(receiver, lease=600)
            assert polls[0].result() == []
        assert [delivery.attempts for delivery in storage.messages.claim(receiver, wait=10)] == [1]


def test_worker_functions_do_not_accumulate_memory(cluster):
    receiver = cluster.receiver_on(cluster.workers[0])
    node = cluster.node_on(cluster.workers[0])
    calls = f"""
        SELECT mesh_worker_write_states('{node}', 1000, true, '{{"{node}": {{}}}}');
        SELECT mesh_worker_send('{receiver}', 1000, ARRAY[random()::text], '{{a}}', '{{{receiver}}}', '{{x}}', '{{}}',
            '{{}}', '{{}}', '{{k}}', '{{0}}', '{{1}}');
        SELECT mesh_worker_ack(claimer, 1000, ARRAY[claimer], ARRAY[claimed_id], ARRAY[new_token])
        FROM mesh_worker_claim('{receiver}', '{{{receiver}}}', '{{1}}', '{{1 min}}', '{{9}}', 9)
    """
    sizes = []
    with psycopg.connect(cluster.url(cluster.workers[0]), autocommit=True, prepare_threshold=None) as worker:
        for _ in range(2):
            for _ in range(100):
                assert worker.execute(calls).set_result(-1).rowcount == 1
            sizes += worker.execute("SELECT sum(used_bytes) FROM pg_backend_memory_contexts").fetchone()
    assert sizes[1] - sizes[0] < 1_000_000


def test_writes_on_the_coordinator_do_not_accumulate_memory(cluster):
    sizes = []
    with opened(cluster.url()) as storage, storage.begin() as uow:
        for _ in range(2):
            for _ in range(100):
                uow.state.put("k", b"")
            uow.commit()
            sizes.append(uow.session.scalar(text("SELECT sum(used_bytes) FROM pg_backend_memory_contexts")))
    assert sizes[1] - sizes[0] < 1_000_000


def test_only_a_sender_may_draw_delivery_numbers(cluster):
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        sql(cluster.url(username=cluster.create_role("stranger")), "SELECT mesh_delivery_numbers(1)")


def test_long_poll_raises_if_its_worker_is_still_down_at_the_end(cluster, storage):
    receiver = cluster.receiver_on(cluster.workers[0])
    with cluster.outage(cluster.workers[0]), pytest.raises(UnavailableError):
        storage.messages.claim(receiver, wait=1)


def test_long_poll_finds_a_delivery_that_commits_late(storage):
    receiver = unique()
    with started(storage, [partial(storage.messages.claim, receiver, wait=20)]) as (poll,):
        wait_for_polls(2)
        with storage.begin() as uow:
            sent = uow.messages.send(message(receiver))
            wait_for_polls(15)
    assert [delivery.message.id for delivery in poll.result()] == [sent.id]


def test_locked_row_does_not_delay_the_other_calls_of_its_worker(cluster, storage):
    names = [cluster.receiver_on(cluster.workers[0]) for _ in range(8)]
    storage.messages.send_many(map(message, names))
    deliveries = storage.messages.claim(names, limit=8)
    with ThreadPoolExecutor(8) as threads, storage.begin() as uow:
        uow.messages.extend(deliveries[:4], 60)
        acks = [threads.submit(storage.messages.ack, delivery, result=b"ok") for delivery in deliveries]
        assert all(ack.result(4) for ack in acks[4:])
        assert not any(ack.done() for ack in acks[:4])
    assert all(ack.result() for ack in acks)


def test_concurrent_senders_of_one_ordering_key_lose_no_delivery(open_storage, cluster, storage):
    receiver = unique()

    def send(sender, prefix):
        for number in range(40):
            sender.messages.send(message(receiver, f"{prefix}{number:02}"), key="k")

    with open_storage(cluster.url()) as other, ThreadPoolExecutor(2) as threads:
        list(threads.map(send, (storage, other), "ab"))
    received = []
    while deliveries := storage.messages.claim(receiver, limit=9):
        (delivery,) = deliveries
        storage.messages.ack(delivery)
        received.append(delivery.message.id)
    assert sorted(received, key=lambda name: name[0]) == [f"{prefix}{n:02}" for prefix in "ab" for n in range(40)]


@contextmanager
def running(work, arguments):
    """Call `work(argument, round)` repeatedly in one thread per argument, during the block."""
    stop = threading.Event()

    def repeat(argument):
        for number in count():
            is_last = stop.is_set()
            work(argument, number)
            if is_last:
                return

    with ThreadPoolExecutor(len(arguments)) as threads:
        results = threads.map(repeat, arguments)
        try:
            yield
        finally:
            stop.set()
        list(results)


def test_results_stay_correct_while_shards_move(cluster, storage):
    def serve(name, number):
        assert len(storage.node_states.merge(name, {str(number): 1}).state) == number + 1
        sent = storage.messages.send(message(name), key="k", delay=0.05)
        (delivery,) = storage.messages.claim(name, wait=20, limit=5)
        assert (delivery.message.id, delivery.attempts) == (sent.id, 1)
        assert storage.messages.ack(delivery, result=b"ok" if number % 2 else None)

    source, target = cluster.workers[:2]
    moved = {"mesh_messages": cluster.receiver_on(source), "mesh_node_state": cluster.node_on(source)}
    move = "SELECT citus_move_shard_placement(get_shard_id_for_distribution_column(%s, %s::varchar), %s, %s, %s, %s)"
    with running(serve, [*moved.values(), *(unique() for _ in range(12))]):
        for ends in ((*source, *target), (*target, *source)):
            for table, name in moved.items():
                sql(cluster.url(), "CALL citus_cleanup_orphaned_resources()")
                sql(cluster.url(), move, table, name, *ends)
