"""A call finds a row although a concurrent update has changed its `ctid`."""

import pytest
from sqlalchemy import text

from mesh_storage import ConflictError, Node
from tests.support.helpers import message, node
from tests.support.races import against

pytestmark = pytest.mark.one_server


def update_messages(uow):
    uow.session.execute(text("UPDATE mesh_messages SET queued = queued"))


@pytest.fixture(params=[None, "key"])
def leased(request, storage):
    storage.messages.send(message(1), receivers=["a", "b"], key=request.param)
    return storage.messages.claim(["a", "b"], limit=2)


def test_ack_waits_for_an_extension_and_succeeds(storage, leased):
    assert against(storage, lambda uow: uow.messages.extend(leased, 600), lambda uow: uow.messages.ack(leased))
    assert not storage.messages.deliveries().items


def test_ack_waits_for_a_cancellation_and_fails(storage, leased):
    with pytest.raises(ConflictError):
        against(storage, lambda uow: uow.messages.cancel("b", held=True), lambda uow: uow.messages.ack(leased))
    assert [delivery.receiver for delivery in storage.messages.deliveries().items] == ["a"]


def test_cancellation_waits_for_an_extension_and_succeeds(storage, leased):
    assert against(
        storage, lambda uow: uow.messages.extend(leased, 600), lambda uow: uow.messages.cancel("b", held=True)
    )


def test_put_many_replaces_a_node_that_was_updated_meanwhile(storage):
    storage.nodes.add_many([node("a"), node("b")])
    against(
        storage,
        lambda uow: uow.nodes.update_many(Node.name == "a", values={"port": 1}),
        lambda uow: uow.nodes.put_many([node("a", port=2), node("b", port=2)]),
    )
    assert [stored.port for stored in storage.nodes.list()] == [2, 2]


@pytest.mark.parametrize(
    ("call", "stored", "due"),
    [
        (lambda uow: uow.messages.delete("m-1"), 0, 0),
        (lambda uow: uow.messages.delete_many(["m-1"]), 0, 0),
        (lambda uow: uow.messages.send(message(1)), 1, 1),
        (lambda uow: uow.messages.send_many([message(1)]), 1, 1),
    ],
    ids=["delete", "delete_many", "send", "send_many"],
)
def test_call_finds_a_message_that_the_application_updated_meanwhile(storage, call, stored, due):
    storage.messages.store(message(1))
    against(storage, update_messages, call)
    assert (storage.messages.count(), storage.messages.backlog().due) == (stored, due)


def test_delete_many_finds_a_dead_letter_that_the_application_updated_meanwhile(storage, leased):
    storage.messages.bury(leased, "failed")
    assert against(storage, update_messages, lambda uow: uow.messages.delete_many(["m-1"])) == 1
