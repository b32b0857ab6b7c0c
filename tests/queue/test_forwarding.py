"""Tests of messages that are edited after a claim, or sent more than once."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from mesh_storage import AlreadyExistsError, MeshStorage, Message, SerializationError, send_statement
from tests.support import both_apis, roles
from tests.support.helpers import consume_all, ids
from tests.support.processes import eventually

# Shared fixtures
storage = both_apis.storage

SETTLE = {
    "ack": lambda messages, delivery: messages.ack(delivery),
    "result": lambda messages, delivery: messages.ack(delivery, result=b"done"),
    "receipt": lambda messages, delivery: messages.ack(delivery.receipt, receiver="b"),
    "extend": lambda messages, delivery: messages.ack(messages.extend(delivery, 60)),
    "bury": lambda messages, delivery: messages.bury(delivery, "bad"),
    "nack": lambda messages, delivery: (messages.nack(delivery), messages.cancel("b")),
}


def packet(name="m"):
    return Message(id=name, from_node="a", to_node="b", content=b"a")


def forward(messages, delivery):
    message = delivery.message
    message.id += "/1"
    message.to_node = "c"
    message.content += b">b"
    messages.send(message)


def list_forwarded(storage):
    return sorted((message.id, message.content) for message in storage.messages.list(to_node="c"))


@pytest.mark.parametrize("concurrency", [1, 2])
def test_split_and_repeated_calls_get_the_stored_messages(storage, concurrency):
    failures = [SerializationError("try again") for _ in range(3)]
    seen = set()

    def handle(uow, deliveries):
        for delivery in deliveries:
            seen.add((delivery, delivery.message.created_at))
            forward(uow.messages, delivery)
        if failures:
            raise failures.pop()

    storage.messages.send_many([packet("m"), packet("n")])
    batches = SimpleNamespace(consume=storage.consume_batches, begin=storage.begin)
    consume_all(batches, handle, max_attempts=1, concurrency=concurrency)
    assert list_forwarded(storage) == [("m/1", b"a>b"), ("n/1", b"a>b")]
    assert len(seen) == 2


@pytest.mark.parametrize("action", SETTLE)
@pytest.mark.parametrize("in_handler", [False, True])
def test_renamed_delivery_can_be_settled(storage, action, in_handler):
    def handle(uow, delivery):
        forward(uow.messages, delivery)
        SETTLE[action](uow.messages, delivery)

    storage.messages.send(packet())
    if in_handler:
        consume_all(storage, handle, max_attempts=1)
    else:
        handle(storage, *storage.messages.claim("b"))
    assert list_forwarded(storage) == [("m/1", b"a>b")]
    assert [delivery.reason for delivery in storage.messages.deliveries("b").items] == ["bad"] * (action == "bury")
    assert len(storage.messages.results("m").items) == (action in {"result", "bury", "nack"})


def test_lease_of_a_renamed_delivery_is_renewed(storage, raw):
    def read_expiry():
        return raw.execute("SELECT available_at FROM mesh_deliveries WHERE message_id = 'm'").fetchone()

    def handle(uow, delivery):
        forward(uow.messages, delivery)
        before = read_expiry()
        eventually(lambda: read_expiry() > before)

    storage.messages.send(packet())
    consume_all(storage, handle, lease=3, max_attempts=1)
    assert list_forwarded(storage) == [("m/1", b"a>b")]


def test_unpickled_delivery_can_be_acknowledged(storage):
    storage.messages.send(packet())
    assert storage.messages.ack(pickle.loads(pickle.dumps(storage.messages.claim("b"))))  # noqa: S301


def send_concurrently(storage, messages):
    with ThreadPoolExecutor(8) as threads:
        [*threads.map(storage.messages.send, messages)]


def store_and_send(storage, messages, **options):
    storage.messages.store_many(messages)
    for message in messages:
        storage.messages.send(message, **options)


def store_and_enqueue(storage, messages):
    storage.run(lambda uow: uow.session.add_all(messages))
    storage.messages.enqueue(since=0)


FIRST_SENDS = {
    "batch": (["b"], send_concurrently),
    "send_many": (["b"], lambda storage, messages: storage.messages.send_many(messages)),
    "enqueue": (["b"], store_and_enqueue),
    "stored": (["b"], store_and_send),
    "stored, to others": (
        ["c", "d"],
        lambda storage, messages: store_and_send(storage, messages, receivers=["d", "c"]),
    ),
    "to others": (
        ["b", "c"],
        lambda storage, messages: [storage.messages.send(message, receivers=["c", "b"]) for message in messages],
    ),
    "send_statement": (
        ["c"],
        lambda storage, messages: storage.run(
            lambda uow: [uow.session.execute(send_statement(message, receivers=["c"])) for message in messages]
        ),
    ),
}


@pytest.mark.one_server  # A distributed database rejects other receivers.
@pytest.mark.parametrize("first", FIRST_SENDS)
def test_send_to_other_receivers_raises_but_a_retry_is_harmless(storage, first):
    receivers, send = FIRST_SENDS[first]
    send(storage, [packet(str(number)) for number in range(8)])
    for expected in (8 * len(receivers), 0):
        for others in (["e"], [*receivers, "e"]):
            with pytest.raises(AlreadyExistsError, match="'0' was sent to other receivers"):
                storage.messages.send(packet("0"), receivers=others)
        if receivers == ["b"]:
            assert storage.messages.send_many([packet("0")]) == 0
        else:
            with pytest.raises(AlreadyExistsError, match="'0' was sent to other receivers"):
                storage.messages.send_many([packet("new"), packet("0")])
            with pytest.raises(AlreadyExistsError, match="'0' was sent to other receivers"):
                send_concurrently(storage, [packet("0")] * 4)
        storage.messages.send(packet("0"), receivers=[*receivers, *receivers])
        claimed = storage.messages.claim(["b", "c", "d", "e"], limit=99)
        assert len(claimed) == expected
        storage.messages.ack(claimed)


@pytest.mark.one_server
@pytest.mark.parametrize("digest", [None, b""], ids=["before the upgrade", "after the upgrade"])
def test_send_of_an_earlier_release_is_compared_with_its_remaining_deliveries(storage, raw, digest):
    storage.messages.send(packet(), receivers=["c", "d"])
    raw.execute("UPDATE mesh_messages SET mesh_receivers_digest = %s", [digest])
    storage.messages.ack(storage.messages.claim("c"))
    storage.messages.send(packet(), receivers=["c", "d"])
    with pytest.raises(AlreadyExistsError):
        storage.messages.send(packet(), receivers=["e"])
    assert ids(storage.messages.claim(["c", "d", "e"], limit=9)) == ["m"]


@pytest.mark.one_server
def test_stored_message_is_sent_without_the_privilege_to_record_its_receivers(storage, raw, mesh_storage_url, service):
    with MeshStorage.open(service.url(mesh_storage_url)) as restricted:
        raw.execute(f"REVOKE UPDATE (mesh_receivers_digest) ON mesh_messages FROM {roles.NAME}")
        for _ in range(2):
            store_and_send(restricted, [packet()], receivers=["c", "d"])
    assert storage.messages.backlog().due == 2


def test_delivery_with_a_mock_message_has_the_same_receipt(storage):
    storage.messages.send(Message(id="mocked", from_node="a", to_node="mocked", content=b""))
    (delivery,) = storage.messages.claim("mocked")
    assert replace(delivery, message=MagicMock(id="mocked")).receipt == delivery.receipt
