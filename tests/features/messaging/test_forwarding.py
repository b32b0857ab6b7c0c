"""Tests of messages that are edited after a claim, or sent more than once."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from mesh_storage import Message, SerializationError
from tests.support import both_apis
from tests.support.helpers import consume_all, logged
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
    assert len(storage.messages.results("m").items) == (action in {"result", "bury"})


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


@pytest.mark.one_server  # A distributed database rejects other receivers.
@pytest.mark.parametrize("first", ["direct", "concurrent", "unit of work"])
@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_send_to_a_new_receiver_is_reported_but_a_retry_is_not(storage, caplog, monkeypatch, first, is_rebuilt):
    monkeypatch.setattr("mesh_storage._features.messaging.repeated_sends.is_first_report", lambda *_: True)
    messages = [packet(str(number)) for number in range(8 if is_rebuilt else 20)]
    if first == "unit of work":
        storage.run(lambda uow: [uow.messages.send(message, receivers=["b"]) for message in messages])
    else:
        with ThreadPoolExecutor(1 if first == "direct" else 8) as threads:
            [*threads.map(storage.messages.send, messages)]
    storage.messages.ack(storage.messages.claim("b", limit=20))
    for receiver in ("b", "c", "b"):
        caplog.clear()
        for message in messages:
            storage.messages.send(packet(message.id) if is_rebuilt else message, receivers=[receiver])
        assert len(logged(caplog, "not_forwarded")) == (len(messages) if receiver == "c" else 0)


def test_delivery_with_a_mock_message_has_the_same_receipt(storage):
    storage.messages.send(Message(id="mocked", from_node="a", to_node="mocked", content=b""))
    (delivery,) = storage.messages.claim("mocked")
    assert replace(delivery, message=MagicMock(id="mocked")).receipt == delivery.receipt
