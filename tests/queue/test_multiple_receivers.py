"""Tests that claim, settle, consume, list and cancel the deliveries of several receivers."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest

from mesh_storage import ConflictError, Delivery, MeshStorage, Message, UnitOfWork
from mesh_storage._features.queue import types
from tests.support import both_apis, races
from tests.support.helpers import EMPTY, HOUR, Raw, at_once, backlog, claim, ids, message, pages, send, settle
from tests.support.processes import eventually

# Shared fixtures
storage = both_apis.storage

FLEET = [f"n-{number}" for number in range(1000)]
FOREIGN = """
    WITH stored AS (
        INSERT INTO mesh_messages (id, from_node, to_node, content, queued)
        SELECT 'foreign-' || n, 'a', 'foreign-' || n % 7, '', true FROM generate_series(1, 5000) AS n
        RETURNING id, to_node
    )
    INSERT INTO mesh_deliveries (message_id, receiver, available_at)
    SELECT id, to_node, now() - interval '1 day' FROM stored
"""
"""Queues more unclaimed deliveries for other receivers than a single claim scans."""


def send_to(storage: MeshStorage, *receivers: str, **given: Any) -> None:
    """Send one message to each receiver in order, and number the messages from 0."""
    with storage.begin() as uow:
        for number, receiver in enumerate(receivers):
            uow.messages.send(message(number, receiver), **given)


@pytest.mark.parametrize("foreign", [False, True])
def test_claim_for_several_receivers_returns_oldest_due_deliveries_first(
    storage: MeshStorage, raw: Raw, *, foreign: bool
) -> None:
    if foreign:
        raw.execute(FOREIGN)
    send_to(storage, "b", "c", "x", "b", "d", "c")
    first = claim(storage, (name for name in ["c", "b", "d", "b", "nobody"]), limit=3)
    assert [(each.message.id, each.receiver) for each in first] == [("m-0", "b"), ("m-1", "c"), ("m-3", "b")]
    assert {(each.attempts, each.state) for each in first} == {(1, "leased")}
    assert ids(claim(storage, ["b", "c", "d"], limit=10)) == ["m-4", "m-5"]
    assert claim(storage, ["b", "c", "d"], limit=10) == []
    assert claim(storage, []) == []
    assert ids(claim(storage, receiver="x")) == ["m-2"]


@pytest.mark.parametrize(("receiver", "foreign"), [("b", False), (FLEET, False), (FLEET, True)])
def test_concurrent_claims_neither_overlap_nor_block_each_other(
    storage: MeshStorage, raw: Raw, receiver: str | list[str], *, foreign: bool
) -> None:
    def claim_all() -> list[str]:
        return ids(itertools.chain(*iter(lambda: claim(storage, receiver, limit=7), [])))

    if foreign:
        raw.execute(FOREIGN)
    with storage.begin() as uow:
        uow.messages.send_many(message(number, "b" if receiver == "b" else FLEET[number % 50]) for number in range(400))
    with storage.begin() as held:
        # This claim is not committed, so other claims skip its rows.
        kept = ids(held.messages.claim(receiver, limit=100))
        taken = at_once(4, claim_all)
    assert sorted(itertools.chain(kept, *taken)) == sorted(f"m-{number}" for number in range(400))


SETTLED: dict[str, tuple[tuple[Any, ...], dict[str, int]]] = {
    "ack": ((), {}),
    "nack": ((), {"delayed": 3}),
    "extend": ((HOUR,), {"leased": 3}),
    "bury": (("reason",), {"dead": 3}),
}


@pytest.mark.parametrize("how", SETTLED)
def test_deliveries_of_several_receivers_are_settled_atomically(storage: MeshStorage, raw: Raw, how: str) -> None:
    arguments, left = SETTLED[how]
    send_to(storage, "b", "c", "d")
    deliveries = claim(storage, ["b", "c", "d"], limit=10)
    # Simulate a claim by another worker.
    raw.execute("UPDATE mesh_deliveries SET token = token + 1 WHERE receiver = 'c'")
    with pytest.raises(ConflictError, match="1 of "):
        settle(storage, how, deliveries, *arguments)
    assert backlog(storage, None).leased == 3
    raw.execute("UPDATE mesh_deliveries SET token = token - 1 WHERE receiver = 'c'")
    settled = settle(storage, how, deliveries, *arguments)
    if how == "extend":
        assert {each.receiver for each in settled if each.leased_until > deliveries[0].leased_until} == {"b", "c", "d"}
    found = backlog(storage, None)
    assert {name: getattr(found, name) for name in ("due", "leased", "delayed", "dead") if getattr(found, name)} == left


def test_ack_unblocks_next_keyed_delivery_for_each_receiver(storage: MeshStorage) -> None:
    send_to(storage, "b", "c", "b", "c", "d", key="k")
    for expected in (["m-0", "m-1", "m-4"], ["m-2", "m-3"], []):
        deliveries = claim(storage, ["b", "c", "d"], limit=10)
        assert ids(deliveries) == expected
        settle(storage, "ack", deliveries)
    assert backlog(storage, None) == EMPTY


def test_exhausted_and_orphaned_deliveries_do_not_count_toward_claim_limit(storage: MeshStorage, raw: Raw) -> None:
    send_to(storage, "b", "c", "b", "c", key="k")
    assert ids(claim(storage, ["b", "c"], limit=2, max_attempts=1)) == ["m-0", "m-1"]
    raw.execute("UPDATE mesh_deliveries SET available_at = now()")
    raw.execute("DELETE FROM mesh_messages WHERE id = 'm-1'")
    # Message m-3 was waiting for the deleted message m-1.
    assert ids(claim(storage, ["b", "c"], limit=2, max_attempts=1)) == ["m-3"]
    assert [(each.receiver, each.reason) for each in storage.run(lambda uow: uow.messages.dead()).items] == [
        ("b", "not acknowledged in 1 claims")
    ]


@pytest.mark.parametrize("batch", [1, 4])
@pytest.mark.one_server  # On Citus, the due order holds only per worker.
def test_one_consumer_handles_messages_for_1000_receivers(storage: MeshStorage, batch: int) -> None:
    handled: list[tuple[str, int]] = []
    stop = threading.Event()

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        uow.state.put(delivery.receiver, b"")
        handled.append((delivery.receiver, delivery.attempts))
        if len(handled) == 6:
            stop.set()

    send_to(storage, *FLEET[:3])
    with ThreadPoolExecutor(1) as threads:
        working = threads.submit(storage.consume, FLEET, handle, batch=batch, poll=0.02, stop=stop)
        assert eventually(lambda: len(handled) == 3)
        with storage.begin() as uow:
            uow.messages.send_many(message(f"later-{name}", name) for name in FLEET[3:8])
        working.result(30)
    assert handled == [(name, 1) for name in FLEET[:6]]
    # The consumer requeued the remaining deliveries.
    assert (backlog(storage, None).due, backlog(storage, None).leased) == (2, 0)
    assert storage.run(lambda uow: uow.state.count()) == 6


# Listing and canceling unacknowledged deliveries


def test_unacknowledged_deliveries_are_listed_with_their_state(storage: MeshStorage, raw: Raw) -> None:
    send_to(storage, "b", "c", "b", "c", "b")
    with storage.begin() as uow:
        uow.messages.send(message("later", "b"), delay=HOUR)
        uow.messages.send(message("first", "b"), key="k")
        uow.messages.send(message("second", "b"), key="k")
    leased, buried, lapsed, acknowledged = claim(storage, ["b", "c"], limit=4)
    settle(storage, "bury", [buried], "no use")
    settle(storage, "ack", [acknowledged])
    raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE message_id = 'm-2'")
    states = {
        "m-0": "leased",
        "m-1": "dead",
        "m-2": "due",
        "m-4": "due",
        "m-later": "delayed",
        "m-first": "due",
        "m-second": "waiting",
    }
    with storage.begin(read_only=True) as uow:
        found = uow.messages.deliveries().items
        assert {each.message.id: each.state for each in found} == states
        assert ids(found) == [*states]  # Deliveries are listed in send order.
        assert ids(uow.messages.deliveries(newest_first=True).items) == [*reversed(states)]
        assert ids(uow.messages.deliveries("c").items) == ["m-1"]
        assert ids(uow.messages.deliveries("b", state="due").items) == ["m-2", "m-4", "m-first"]
        assert ids(uow.messages.deliveries(state="delayed", newest_first=True).items) == ["m-later"]
        assert uow.messages.deliveries("nobody").items == []
        (held,) = uow.messages.deliveries("b", state="leased").items
        (dead,) = uow.messages.deliveries(state="dead").items
    assert (held.token, held.leased_until, held.message.content) == (leased.token, leased.leased_until, b"0")
    assert (dead.reason, dead.leased_until, dead.message.from_node) == ("no use", None, "a")
    assert [each.leased_until for each in found if each.state != "leased"] == [None] * 6
    assert lapsed.token == found[2].token


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("receiver", ["b", None])
def test_paging_through_deliveries_returns_each_delivery_once(
    storage: MeshStorage, raw: Raw, receiver: str | None, *, newest_first: bool
) -> None:
    with storage.begin() as uow:
        uow.messages.send_many(message(number) for number in range(25))
    # Simulate a deletion by another service.
    raw.execute("DELETE FROM mesh_messages WHERE id IN ('m-7', 'm-8', 'm-9', 'm-10')")
    with storage.begin(read_only=True) as uow:
        read = pages(uow.messages.deliveries, receiver, newest_first=newest_first, limit=4)
    assert {len(items) for items in read[:-1]} == {4}
    expected = [f"m-{number}" for number in range(25) if number not in range(7, 11)]
    assert ids(itertools.chain(*read)) == (expected[::-1] if newest_first else expected)


def test_cancel_removes_unleased_deliveries_and_unblocks_their_keys(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, 2, 3, key="k")
    send(storage, 4, 5, 6)
    send(storage, 7, delay=HOUR)
    first, held, buried = claim(storage, limit=3)
    settle(storage, "bury", [buried], "no use")
    with storage.begin() as uow:
        # Messages m-1 and m-4 are leased, so their deliveries are not canceled.
        assert uow.messages.cancel("b", ["m-1", "m-2", "m-4", "m-9"]) == 1
        assert uow.messages.cancel("c") == 0
    settle(storage, "nack", [first], delay=HOUR)
    assert ids(claim(storage)) == ["m-6", "m-3"]
    raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE message_id = 'm-3'")
    with storage.begin() as uow:
        # This cancels one delivery with an expired lease, one dead letter and one delayed delivery.
        assert uow.messages.cancel("b") == 3
        assert uow.messages.count() == 7  # Canceling a delivery does not delete its message.
        assert ids(uow.messages.deliveries().items) == ["m-4", "m-6"]
    with pytest.raises(ConflictError):
        settle(storage, "ack", [first])
    settle(storage, "ack", [held])
    send(storage, 8, key="k")
    assert ids(claim(storage)) == ["m-8"]


def test_cancel_waits_for_a_delivery_that_is_being_claimed(storage: MeshStorage) -> None:
    send(storage, 1, 2)
    claimed: list[Any] = []
    cancelled = races.against(
        storage, lambda uow: claimed.extend(uow.messages.claim("b")), lambda uow: uow.messages.cancel("b")
    )
    assert cancelled == 1
    storage.messages.nack(claimed, delay=0)
    assert claim(storage) == []
    assert backlog(storage) == EMPTY


# Listing messages in reverse chronological order


def test_newest_first_lists_messages_in_reverse_timestamp_order(storage: MeshStorage) -> None:
    times = [-(2**63), 5, 5, 6, 7, 2**63 - 1]
    with storage.begin() as uow:
        for number, timestamp in enumerate(times):
            to_node = "b" if number % 2 else "c"
            uow.messages.store(
                Message(id=f"m-{number}", from_node="a", to_node=to_node, content=b"", timestamp=timestamp)
            )

        def newest(**given: Any) -> list[str]:
            return [each.id for each in uow.messages.stream(newest_first=True, **given)]

        assert newest() == newest(batch_size=1) == newest(batch_size=2) == [f"m-{n}" for n in (5, 4, 3, 2, 1, 0)]
        assert newest(to_node="b") == ["m-5", "m-3", "m-1"]
        assert newest(from_node="a", to_node="c", batch_size=1) == ["m-4", "m-2", "m-0"]
        assert newest(since=5, until=7) == ["m-3", "m-2", "m-1"]
        assert newest(since=6, until=6) == []
        page = uow.messages.page(newest_first=True, limit=4)
        assert [each.id for each in page.items] == ["m-5", "m-4", "m-3", "m-2"]
        rest = uow.messages.page(newest_first=True, after=page.next, until=6)
        assert ([each.id for each in rest.items], rest.next) == (["m-1", "m-0"], None)


def test_consumer_validates_its_receivers_once(storage, monkeypatch):
    send_to(storage, *FLEET[:5])
    stop = threading.Event()
    handled = []

    def handle(_uow, delivery):
        handled.append(delivery.receiver)
        if len(handled) == 5:
            stop.set()

    validate = Mock(wraps=types.distinct_names)
    monkeypatch.setattr(types, "distinct_names", validate)
    storage.consume(FLEET, handle, stop=stop)
    assert (sorted(handled), validate.call_count) == (FLEET[:5], 1)
