"""The commands that retire nodes and their messages."""

import pytest

from mesh_storage import Mesh, Node
from tests.support.helpers import message


@pytest.mark.parametrize("action", ["delete", "decommission"])
def test_deleting_a_node_asks_before_it_removes_its_runtime_data(call, storage, action):
    storage.messages.send_many([message(1, "gw"), message(2, "gw")])
    storage.node_states.put("gw", {})
    storage.nodes.add(Node(name="gw", ip_address="192.0.2.1"))
    assert "1 state, 2 deliveries; nothing was deleted" in call("nodes", action, "gw", "--url", storage.url)[2]
    assert call("nodes", action, "gw", "--yes", "--url", storage.url)[0] == 0
    assert storage.nodes.count() == storage.node_states.count() == storage.messages.backlog().due == 0


def test_name_of_a_node_covers_its_id(call, storage):
    def answer(*arguments):
        return call("--json", *arguments, "--url", storage.url)[1]

    node = storage.nodes.add(Node(name="gw", ip_address="192.0.2.1"))
    ends = [("gw", node.id), (node.id, "gw"), ("gw", "gw"), ("other", "other")]
    for number, (receiver, sender) in enumerate(ends):
        storage.messages.send(message(number, receiver, from_node=sender, timestamp=number))
    assert answer("queue", "backlog", "gw")["due"] == 3
    for flags in (["--to", "gw"], ["--from", "gw"], ["--to", "gw", "--from", "gw"]):
        assert [item["id"] for item in answer("messages", "list", *flags)["items"]] == ["m-0", "m-1", "m-2"]
    storage.messages.bury(storage.messages.claim(["gw", node.id, "other"], limit=9), "failed")
    assert len(answer("queue", "dead", "gw")["items"]) == 3
    assert answer("queue", "redrive", "gw") == {"redriven": 3}


def test_redrive_refuses_to_choose_between_namesakes(call, storage):
    for name in ("office", "lab"):
        node = storage.nodes.add(Node(name="gw", ip_address="192.0.2.1", mesh=Mesh(name=name)))
        storage.messages.send(message(name, node.id))
        storage.messages.bury(storage.messages.claim(node.id), "failed")
    assert "several nodes are named 'gw'" in call("queue", "redrive", "gw", "--url", storage.url)[2]
    assert storage.messages.backlog().dead == 2


@pytest.mark.parametrize("labels", ["site=ams,role=gateway", "site=ams, role=gateway", "site=ams,old-", "old-,a=b"])
def test_label_refuses_a_list_with_commas(call, storage, labels):
    node = storage.nodes.add(Node(name="gw", ip_address="192.0.2.1"))
    assert "separate them with spaces" in call("nodes", "label", "gw", labels, "--url", storage.url)[2]
    assert storage.nodes.get(node.id).labels == {}


def test_maintain_waits_for_a_young_result(call, storage, raw):
    storage.messages.send(message(1, timestamp=1))
    raw.execute("UPDATE mesh_messages SET created_at = '2001-01-01'")
    storage.messages.ack(storage.messages.claim("b"), result=b"late")
    for flags, remaining in (([], 1), (["--results-older-than", 600], 1), (["--results-older-than", 0], 0)):
        assert call("maintain", "--messages-older-than", 60, *flags, "--url", storage.url)[0] == 0
        assert storage.messages.count() == remaining
