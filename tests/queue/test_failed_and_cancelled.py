"""The results of failed and cancelled deliveries, and a receiver's history."""

import threading

import pytest

from mesh_storage import ConflictError, InvalidInputError, Message, Node
from tests.history.case import make_cursor
from tests.support import both_apis

storage = both_apis.storage


def send(storage, receiver="gw", **options):
    return storage.messages.send(Message(from_node="api", to_node=receiver, json={}), **options).id


def history(storage, receiver="gw"):
    return [(result.message_id, result.state) for result in storage.messages.history(receiver)]


def test_fail_frees_the_ordering_key(storage):
    first, second = send(storage, key="k"), send(storage, key="k")
    (delivery,) = storage.messages.claim("gw", limit=2)
    assert storage.messages.fail(delivery.receipt, json={"error": "no space"}, receiver="gw")
    (result,) = storage.messages.results(first)
    assert (result.message_id, result.state, result.json()) == (first, "failed", {"error": "no space"})
    assert storage.messages.count_results(first) == {"failed": 1}
    assert storage.messages.backlog("gw").dead == 0
    assert storage.messages.claim("gw")[0].message.id == second


def test_fail_can_be_repeated_but_not_changed(storage):
    send(storage)
    (delivery,) = storage.messages.claim("gw")
    with pytest.raises(ConflictError, match="another receiver"):
        storage.messages.fail(delivery, receiver="other")
    assert storage.messages.fail(delivery)
    assert not storage.messages.fail(delivery)
    with pytest.raises(ConflictError, match="another result"):
        storage.messages.fail(delivery, result=b"")
    with pytest.raises(ConflictError, match="not held"):
        storage.messages.ack(delivery, result=b"")
    assert storage.messages.history("gw").items[0].json() is None


def test_fail_with_one_lost_lease_changes_nothing(storage):
    send(storage)
    send(storage)
    deliveries = storage.messages.claim("gw", limit=2)
    storage.messages.ack(deliveries[1])
    with pytest.raises(ConflictError):
        storage.messages.fail(deliveries)
    assert (history(storage), storage.messages.backlog("gw").leased) == ([], 1)


@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_handler_ends_its_own_delivery(storage, state):
    stop = threading.Event()

    def handle(uow, delivery):
        uow.state.put("seen", b"")
        if state == "failed":
            uow.messages.fail(delivery)
        else:
            uow.messages.cancel("gw", held=True)
        stop.set()

    message_id = send(storage)
    storage.consume("gw", handle, stop=stop)
    assert history(storage) == [(message_id, state)]
    assert storage.state.find("seen")


def test_cancel_and_withdraw_leave_results(storage):
    dead, held, withdrawn = send(storage), send(storage), send(storage, delay=60)
    storage.messages.bury(storage.messages.claim("gw"), "broken")
    storage.messages.claim("gw")
    assert storage.messages.withdraw(withdrawn) == storage.messages.cancel("gw") == 1
    assert storage.messages.cancel("gw", held=True) == 1
    assert history(storage) == [(held, "cancelled"), (dead, "cancelled"), (withdrawn, "cancelled")]
    assert storage.messages.count_results(withdrawn) == {"cancelled": 1}


def test_cancelled_message_is_not_sent_again_until_it_is_deleted(storage):
    message = Message(from_node="api", to_node="gw", json=1)
    storage.messages.withdraw(storage.messages.send(message).id)
    storage.messages.send(message)
    assert storage.messages.count_results(message.id) == {"cancelled": 1}
    storage.messages.delete(message.id)
    storage.messages.send(message)
    assert (storage.messages.count_results(message.id), history(storage)) == ({"due": 1}, [])


@pytest.mark.parametrize(
    "way", ["repository", *(pytest.param(way, marks=pytest.mark.one_server) for way in ("session", "sql"))]
)
def test_deleted_node_leaves_cancelled_results(mesh_storage, raw, way):
    node = mesh_storage.nodes.add(Node(name="gw", ip_address="10.0.0.1"))
    by_name = [send(mesh_storage, key="k") for _ in range(2)]
    by_id = send(mesh_storage, node.id)
    with mesh_storage.begin() as uow:
        if way == "repository":
            uow.nodes.delete(node.id)
        elif way == "session":
            uow.session.delete(uow.nodes.get(node.id))
        else:
            raw.execute("DELETE FROM nodes")
    assert sorted(history(mesh_storage)) == [(message_id, "cancelled") for message_id in by_name]
    assert history(mesh_storage, node.id) == [(by_id, "cancelled")]


def test_history_pages_through_results_with_equal_times(storage):
    oldest = send(storage)
    storage.messages.ack(storage.messages.claim("gw"), result=b"ok")
    cancelled = [send(storage) for _ in range(4)]
    storage.messages.cancel("gw")
    send(storage)
    storage.messages.withdraw(send(storage, "other"))
    first = storage.messages.history("gw", limit=3)
    second = storage.messages.history("gw", after=first.next, limit=3)
    assert [result.message_id for result in (*first, *second)] == [*reversed(cancelled), oldest]
    assert second.next is None
    assert second.items[-1:] == storage.messages.results(oldest).items
    assert len(storage.messages.history("gw", after=make_cursor(2**62, "m")).items) == 5
    with pytest.raises(InvalidInputError):
        storage.messages.history("gw", after=make_cursor("gw"))


def expire(raw, ids):
    raw.execute("UPDATE mesh_deliveries SET expires_at = statement_timestamp() WHERE message_id = ANY(%s)", [list(ids)])


def test_history_lists_an_expired_delivery_as_it_will_be_stored(storage, raw):
    held, dead = send(storage), send(storage)
    storage.messages.bury(storage.messages.claim("gw", limit=2)[1], "broken")
    first, waiting, cancelled, late = send(storage, key="k"), send(storage, key="k"), send(storage), send(storage)
    expire(raw, [held, dead, first, waiting, send(storage, "other")])
    storage.messages.withdraw(cancelled)
    expire(raw, [late])
    listed = storage.messages.history("gw").items
    assert [result.message_id for result in listed] == [late, cancelled, waiting, first]
    assert listed == [storage.messages.results(result.message_id).items[0] for result in listed]
    assert [delivery.message.id for delivery in storage.messages.deliveries("gw")] == [held, dead]
    for size in (1, 3):
        page = storage.messages.history("gw", limit=size)
        storage.maintain()
        assert page.items + storage.messages.history("gw", after=page.next).items == listed


def test_history_omits_an_expired_delivery_that_is_being_acknowledged(storage, raw):
    message_id = send(storage)
    storage.messages.claim("gw")
    raw.execute("UPDATE mesh_deliveries SET available_at = now(), expires_at = now()")
    with raw.transaction():
        raw.execute("SELECT FROM mesh_deliveries WHERE receiver = 'gw' FOR UPDATE")
        assert storage.messages.history("gw").items == []
    assert [result.message_id for result in storage.messages.history("gw").items] == [message_id]


@pytest.mark.parametrize(("own_pending", "others_expired"), [(60, 0), (0, 60), (120, 120)])
def test_history_finds_expired_deliveries_among_many_others(storage, raw, own_pending, others_expired):
    def send_many(receiver, number):
        messages = [Message(from_node="api", to_node=receiver, json={}) for _ in range(number)]
        storage.messages.send_many(messages)
        return [message.id for message in messages]

    send_many("gw", own_pending)
    cancelled = send(storage)
    storage.messages.withdraw(cancelled)
    expired = send_many("gw", 5)
    expire(raw, expired + send_many("other", others_expired))
    page = storage.messages.history("gw", limit=2)
    listed = page.items
    while page.next is not None:
        page = storage.messages.history("gw", after=page.next, limit=2)
        listed += page.items
    assert [result.message_id for result in listed] == [*sorted(expired, reverse=True), cancelled]


def test_history_omits_a_message_that_another_application_has_deleted(storage, raw):
    message_id = send(storage)
    storage.messages.cancel("gw")
    raw.execute("DELETE FROM mesh_messages")
    assert history(storage) == []
    storage.messages.send(Message(id=message_id, from_node="api", to_node="gw", json=2))
    assert history(storage) == []
    storage.messages.cancel("gw")
    assert history(storage) == [(message_id, "cancelled")]
