"""Ordering keys and results do not depend on the servers' clocks, whichever path a call takes."""

import re
import time
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import cycle, islice, product
from pathlib import Path

import pytest

from tests.citus.cluster import Cluster, message, sql
from tests.support.helpers import executed, opened
from tests.support.processes import eventually

FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
OFFSETS_S = (2, -2)
"""How far each worker's clock is ahead of the coordinator's."""
# A move with logical replication can take so long that the slower clock catches up.
MOVE = """
    SELECT citus_move_shard_placement(
        get_shard_id_for_distribution_column('mesh_messages', %s::varchar), %s, %s, %s, %s, 'block_writes'
    )
"""

pytestmark = pytest.mark.skipif(FAKETIME is None, reason="needs libfaketime: apt-get install libfaketime")


@pytest.fixture(scope="module")
def cluster(own_servers):
    with Cluster(own_servers.url, {}).created() as created:
        created.deploy()
        for worker, offset in zip(own_servers.workers, OFFSETS_S, strict=True):
            worker.kill()
            worker.environment.update(LD_PRELOAD=str(FAKETIME), FAKETIME=f"{offset:+}", DONT_FAKE_MONOTONIC="1")
            worker.start()
            before = time.time()
            ((now,),) = sql(created.url(worker.address), "SELECT clock_timestamp()")
            assert before <= now.timestamp() - offset <= time.time()
        yield created


@pytest.fixture(params=["clock falls back", "clock jumps ahead"])
def workers(request, cluster):
    """Return the source and the target of a shard move."""
    return cluster.workers if request.param == "clock falls back" else cluster.workers[::-1]


@pytest.fixture
def paths(cluster):
    """Yield a function for each path to the queue. It returns a block whose calls are committed by its end."""
    url = cluster.url(username=cluster.service)
    with (
        opened(url, citus_direct=True) as first,
        opened(url, citus_direct=True) as second,
        opened(url, citus_direct=False) as default,
        executed() as statements,
    ):
        yield [*(partial(nullcontext, storage) for storage in (first, second, default)), first.begin]
    assert any(re.search(r"mesh_deliveries_\d+", statement) for statement in statements), "no call used a shard"


@contextmanager
def moved(cluster, receiver, source, target):
    """Keep a receiver's shard on another worker during the block."""
    sql(cluster.url(), MOVE, receiver, *source, *target)
    try:
        yield
    finally:
        sql(cluster.url(), "CALL citus_cleanup_orphaned_resources()")
        sql(cluster.url(), MOVE, receiver, *target, *source)
        sql(cluster.url(), "CALL citus_cleanup_orphaned_resources()")


def send(path, receiver, key=None):
    with path() as sender:
        return sender.messages.send(message(receiver), key=key).id


def claim(path, receiver):
    """Claim the only due delivery. One that a faster clock has stamped becomes due a few seconds late."""
    claimed = []

    def try_claim():
        with path() as consumer:
            claimed.extend(consumer.messages.claim(receiver, limit=9, lease=600))
        return bool(claimed)

    assert eventually(try_claim, 20)
    (delivery,) = claimed
    return delivery


def acknowledge(path, delivery):
    with path() as consumer:
        assert consumer.messages.ack(delivery, result=delivery.message.id.encode())


def check_results(paths, ids):
    for path in paths:
        with path() as reader:
            results = {name: [result.result for result in reader.messages.results(name).items] for name in ids}
        assert results == {name: [name.encode()] for name in ids}


def test_ordering_key_keeps_commit_order_across_paths_and_a_shard_move(cluster, paths, workers):
    receiver = cluster.receiver_on(workers[0])
    senders = [paths[index] for index in (0, 1, 2, 0, 3, 1)]  # A direct send precedes and follows each other kind.
    sent = [send(path, receiver, "k") for path in senders]
    with moved(cluster, receiver, *workers):
        sent += [send(path, receiver, "k") for path in senders]
        received = []
        for path in islice(cycle(paths), len(sent)):
            delivery = claim(path, receiver)
            acknowledge(path, delivery)
            received.append(delivery.message.id)
        assert received == sent
        check_results(paths, sent)


@pytest.mark.parametrize("is_moved", [False, True], ids=["in place", "moved"])
def test_prompt_result_is_visible_whichever_paths_sent_and_acknowledged(cluster, paths, workers, is_moved):
    receiver = cluster.receiver_on(workers[0])
    claimed = []
    for sender, consumer in product(paths, repeat=2):
        send(sender, receiver)
        claimed.append((consumer, claim(consumer, receiver)))
    with moved(cluster, receiver, *workers) if is_moved else nullcontext():
        for consumer, delivery in claimed:
            acknowledge(consumer, delivery)
        check_results(paths, [delivery.message.id for _, delivery in claimed])
