"""The commands that retire nodes and their messages."""

from mesh_storage import Node
from tests.support.helpers import message


def test_delete_names_what_it_leaves_and_decommission_removes_it(call, storage):
    storage.messages.send_many([message(1, "gw"), message(2, "gw")])
    storage.node_states.put("gw", {})
    storage.nodes.add(Node(name="gw", ip_address="192.0.2.1"))
    assert "leaving behind 1 state, 2 deliveries" in call("nodes", "delete", "gw", "--url", storage.url)[1]
    storage.nodes.add(Node(name="gw", ip_address="192.0.2.1"))
    assert "--yes" in call("nodes", "decommission", "gw", "--url", storage.url)[2]
    assert call("nodes", "decommission", "gw", "--yes", "--url", storage.url)[0] == 0
    assert storage.nodes.count() == storage.node_states.count() == storage.messages.backlog().due == 0


def test_maintain_waits_for_a_young_result(call, storage):
    storage.messages.send(message(1, timestamp=1))
    storage.messages.ack(storage.messages.claim("b"), result=b"late")
    for age, remaining in ((600, 1), (0, 0)):
        assert call("maintain", "--messages-older-than", 60, "--results-older-than", age, "--url", storage.url)[0] == 0
        assert storage.messages.count() == remaining
