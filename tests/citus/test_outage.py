"""A worker that crashes loses nothing, and does not affect the receivers and nodes of other workers."""

import pytest

from mesh_storage.errors import UnavailableError
from tests.citus.cluster import message


@pytest.mark.parametrize("fault", ["outage", "killed"])
def test_failed_worker_raises_a_retryable_error_and_keeps_its_messages(cluster, storage, fault):
    worker = cluster.workers[1]
    receiver = cluster.receiver_on(worker)
    sent = storage.messages.send(message(receiver))
    with getattr(cluster, fault)(worker), pytest.raises(UnavailableError) as raised, storage.begin() as uow:
        uow.messages.claim(receiver)
    assert raised.value.retryable
    assert [delivery.message.id for delivery in storage.messages.claim(receiver)] == [sent.id]


@pytest.mark.parametrize("fault", ["outage", "killed", "frozen"])
def test_failed_worker_does_not_affect_the_other_workers(cluster, storage, fault):
    receiver = cluster.receiver_on(cluster.workers[0])
    node = cluster.node_on(cluster.workers[0])
    with getattr(cluster, fault)(cluster.workers[1]):
        storage.node_states.put(node, {"load": 0.5})
        assert storage.node_states.get(node).node_id == node
        sent = storage.messages.send(message(receiver))
        (delivery,) = storage.messages.claim(receiver)
        assert delivery.message.id == sent.id
        storage.messages.ack(delivery)
