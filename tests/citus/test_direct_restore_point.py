"""A cluster that is recovered to a restore point is consistent, although direct calls bypass the coordinator."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.citus.cluster import Cluster, message, sql, unique
from tests.support.helpers import executed, opened
from tests.support.processes import eventually

BACKLOG = 3
"""The number of deliveries that each ordering key keeps between rounds."""


class Traffic:
    """A sequence of numbered rounds of writes."""

    def __init__(self, receivers):
        self.name = unique()
        self.receivers = receivers
        self.rounds = 0

    def repeat(self, storage, stop):
        while not stop.is_set():
            self.write(storage, self.rounds)
            self.rounds += 1

    def send(self, sender, number):
        for receiver in self.receivers:
            sender.messages.send(message(receiver, f"{receiver}-{number}"), key="k")

    def list_stored(self, storage, receiver):
        """Return the ids of a receiver's messages, after checking that they have no gap."""
        sent = [f"{receiver}-{number}" for number in range(self.rounds)]
        stored = [name for name in sent if storage.messages.find(name)]
        assert stored == sent[: len(stored)]
        return stored


class DirectCalls(Traffic):
    """Each round sends a message, acknowledges an earlier one with a result, and writes a heartbeat."""

    def __init__(self, receiver, node):
        super().__init__([receiver])
        self.node = node
        self.claimed = {}

    def write(self, storage, number):
        self.send(storage, number)
        if number >= BACKLOG:
            (delivery,) = storage.messages.claim(self.receivers[0], lease=600)
            self.claimed[delivery.message.id] = delivery
            assert storage.messages.ack(delivery, result=delivery.message.id.encode())
        heartbeat = storage.node_states.merge if number % 2 else storage.node_states.put
        heartbeat(self.node, {"rounds": number + 1})

    def check(self, storage, fewest, most):
        (receiver,) = self.receivers
        assert fewest <= storage.node_states.get(self.node).state["rounds"] <= most
        stored = self.list_stored(storage, receiver)
        assert fewest <= len(stored) <= most
        done = [name for name in stored if storage.messages.results(name).items[0].result == name.encode()]
        assert fewest <= len(done) + BACKLOG <= most
        if storage.messages.backlog(receiver).leased:
            storage.messages.nack(self.claimed[stored[len(done)]], delay=0)
        assert done + drain(storage, receiver) == stored


class UnitsOfWork(Traffic):
    """Each round sends a message to each receiver and updates a counter on the coordinator, in one transaction."""

    def write(self, storage, number):
        with storage.begin() as uow:
            self.send(uow, number)
            uow.runtime_config.put(self.name, number + 1)

    def check(self, storage, fewest, most):
        committed = storage.runtime_config.get(self.name).value
        assert fewest <= committed <= most
        for receiver in self.receivers:
            stored = self.list_stored(storage, receiver)
            assert len(stored) == committed
            assert drain(storage, receiver) == stored


def drain(storage, receiver):
    """Return the ids of a receiver's deliveries in order of arrival, after checking that a new one follows them."""
    sent = storage.messages.send(message(receiver), key="k")
    received = []
    while deliveries := storage.messages.claim(receiver, limit=9):
        (delivery,) = deliveries
        assert storage.messages.ack(delivery, result=b"after recovery")
        received.append(delivery.message.id)
    assert received[-1:] == [sent.id]
    return received[:-1]


@contextmanager
def running(storage, streams):
    """Run the traffic from ten rounds before the block until ten rounds after it."""
    stop = threading.Event()

    def wait_for_rounds():
        goals = {stream: stream.rounds + 10 for stream in streams}
        assert eventually(lambda: stop.is_set() or all(stream.rounds >= goal for stream, goal in goals.items()))

    with ThreadPoolExecutor(len(streams)) as threads:
        futures = [threads.submit(stream.repeat, storage, stop) for stream in streams]
        for future in futures:
            future.add_done_callback(lambda _: stop.set())
        try:
            wait_for_rounds()
            yield
            wait_for_rounds()
        finally:
            stop.set()
            for future in futures:
                future.result()


def test_restore_point_is_consistent_under_direct_traffic(own_servers):
    servers = [*own_servers.workers, own_servers.coordinator]
    with Cluster(own_servers.url, {}).created() as cluster:
        cluster.deploy()
        url = cluster.url(username=cluster.service)
        streams = [
            *(DirectCalls(cluster.receiver_on(worker), cluster.node_on(worker)) for worker in cluster.workers * 3),
            *(UnitsOfWork([cluster.receiver_on(worker) for worker in cluster.workers]) for _ in range(2)),
            *(UnitsOfWork([cluster.receiver_on(worker)]) for worker in cluster.workers),
        ]
        for server in servers:
            server.back_up()

        with opened(url, citus_direct=True) as storage, executed() as statements, running(storage, streams):
            finished = {stream: stream.rounds for stream in streams}
            sql(cluster.url(), "SELECT citus_create_restore_point('busy')")
            begun = {stream: stream.rounds + 1 for stream in streams}
        assert any(re.search(r"mesh_outcomes_\d+", statement) for statement in statements), "no call used a shard"

        for server in servers:
            server.kill()
        for server in servers:
            server.restore("busy")
        sql(cluster.url(), "SELECT recover_prepared_transactions()")

        with opened(url, citus_direct=True) as storage:
            for stream in streams:
                stream.check(storage, finished[stream], begun[stream])
