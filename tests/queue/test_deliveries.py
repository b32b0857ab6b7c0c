"""Tests of deliveries: sending, ordering by key, leasing, requeuing, dead-lettering and deletion."""

import itertools
import pickle
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from mesh_storage import AlreadyExistsError, ConflictError, Delivery, MeshStorage, MeshStorageError, Message
from tests.support import kept_storage
from tests.support.helpers import (
    EMPTY,
    Raw,
    at_second,
    backlog,
    claim,
    dead,
    ids,
    in_order,
    message,
    refused,
    send,
    settle,
)

# Shared fixtures
kept = kept_storage.kept
mesh_storage_url = kept_storage.mesh_storage_url
storage = kept_storage.storage

LEASE = timedelta(seconds=30)
NOW = timedelta(0)
OLD, NEW = 1_000, 2**40
SETTLING: dict[str, tuple[Any, ...]] = {"ack": (), "nack": (), "extend": (LEASE,), "bury": ("reason",)}


def lapse(raw: Raw, message_id: str = "%") -> None:
    """Make the leases and delays of the matching deliveries expire now."""
    raw.execute(
        "UPDATE mesh_deliveries SET available_at = now() WHERE state IN ('leased', 'queued') AND message_id LIKE %s",
        [message_id],
    )


def test_message_sent_twice_is_delivered_once(storage: MeshStorage) -> None:
    send(storage, 1, 2)
    (first, second) = claim(storage)
    assert (first.message.id, first.message.content, first.message.from_node) == ("m-1", b"1", "a")
    assert (first.receiver, first.attempts, first.key, first.reason) == ("b", 1, None, None)
    assert claim(storage) == []
    restored = pickle.loads(pickle.dumps(second))  # noqa: S301 - trusted data
    assert (restored.message.id, restored.token, restored.leased_until) == ("m-2", second.token, second.leased_until)
    settle(storage, "ack", [first, restored])
    send(storage, 1, 2)  # Send the same messages again.
    assert claim(storage) == []
    assert backlog(storage) == EMPTY
    with storage.begin() as uow:
        assert uow.messages.count() == 2
        assert uow.messages.send_many([message(3), message(2), message(1)]) == 1
        with pytest.raises(AlreadyExistsError):
            uow.messages.send(Message(id="m-1", from_node="a", to_node="b", content=b"another"))
    assert ids(claim(storage)) == ["m-3"]


def test_rollback_undoes_send_and_claim(storage: MeshStorage) -> None:
    with storage.unit_of_work() as uow:
        uow.messages.send(message(1))
        assert ids(uow.messages.claim("b")) == ["m-1"]
    assert claim(storage) == []
    send(storage, 1)
    with storage.unit_of_work() as uow:
        assert ids(uow.messages.claim("b")) == ["m-1"]
    (delivery,) = claim(storage)
    assert delivery.attempts == 1


@pytest.mark.one_server
def test_send_to_several_receivers_stores_one_message_with_separate_deliveries(storage: MeshStorage) -> None:
    send(storage, 1, receivers=["c", "d", "c"])
    send(storage, 2)
    with storage.begin(read_only=True) as uow:
        assert uow.messages.count() == 2
    deliveries = [*claim(storage, receiver="c"), *claim(storage, receiver="d")]
    assert [(each.message.id, each.receiver) for each in deliveries] == [("m-1", "c"), ("m-1", "d")]
    settle(storage, "ack", deliveries)
    assert ids(claim(storage)) == ["m-2"]
    assert backlog(storage, None).leased == 1


@pytest.mark.parametrize("since", ["nobody", "another"])
def test_settling_lost_lease_raises_conflict_and_aborts_unit_of_work(
    storage: MeshStorage, raw: Raw, since: str
) -> None:
    send(storage, 1, 2)
    lost, *held = claim(storage)
    lapse(raw, "m-1")
    if since == "another":
        (again,) = claim(storage)
        assert (again.attempts, again.message.id) == (2, "m-1")
        assert again.token > lost.token
        held.append(again)
    for (call, arguments), beside in itertools.product(SETTLING.items(), held):
        with storage.unit_of_work() as uow:
            uow.state.put("effect", b"never")
            with pytest.raises(ConflictError, match="1 of 2 leases"):
                getattr(uow.messages, call)([lost, beside], *arguments)
            with pytest.raises(MeshStorageError, match="an earlier call"):
                uow.state.get("effect")
            with pytest.raises(MeshStorageError, match="rolled back"):
                uow.commit()
    with storage.begin() as uow:  # The rejected calls changed nothing.
        assert uow.state.find("effect") is None
        with pytest.raises(ConflictError), uow.savepoint():
            uow.messages.ack([lost])
        uow.messages.ack(held)


@pytest.mark.timing
def test_uncommitted_ack_prevents_redelivery_after_lease_expires(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1)
    for lease in (0.3, 1, 5):  # On a busy machine, a short lease can expire before the ack.
        (delivery,) = claim(storage, lease=lease)
        with suppress(ConflictError), storage.begin() as uow:
            uow.messages.ack([delivery])
            raw.execute("SELECT pg_sleep(%s)", [lease + 0.1])
            assert claim(storage) == []  # The lease has expired, but the uncommitted ack still locks the delivery.
            break
    assert backlog(storage).due == 0


def test_nack_uses_exponential_backoff_unless_delay_is_given(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, 2)
    for attempt, longest in enumerate((1, 2, 4, 8), start=1):
        deliveries = claim(storage)
        assert [each.attempts for each in deliveries] == [attempt] * 2
        settle(storage, "nack", deliveries)
        assert claim(storage) == []
        assert backlog(storage).delayed == 2
        (least, most) = raw.execute(
            "SELECT min(available_at) - now(), max(available_at) - now() FROM mesh_deliveries"
        ).fetchall()[0]
        assert timedelta(seconds=longest / 2 - 0.4) <= least <= most <= timedelta(seconds=longest)
        lapse(raw)
    settle(storage, "nack", claim(storage), delay=NOW)
    settle(storage, "nack", claim(storage), delay=timedelta(hours=1))
    assert claim(storage) == []


@pytest.mark.one_server
@pytest.mark.parametrize("receivers", [["b"], ["b", "c"]])
@pytest.mark.parametrize("number", [1, 2])
def test_settling_uses_stored_key_and_attempts_not_delivery_object_fields(
    storage: MeshStorage, raw: Raw, receivers: list[str], number: int
) -> None:
    """The test rebuilds each `Delivery` from its message id, receiver and token, as another process would."""

    def rebuilt(found: list[Delivery]) -> list[Delivery]:
        return [
            Delivery(message(each.message.id[2:]), each.receiver, 0, each.token, None, key="wrong" if wrong else None)
            for each in found
        ]

    for wrong in (False, True):
        for each in range(number):
            for sent in range(2):
                send(storage, 10 * each + sent + 100 * wrong, key=f"k{each}", receivers=receivers)
        for _ in range(2):
            with storage.begin() as uow:
                found = uow.messages.claim(receivers, limit=10)
                held = rebuilt(found)
                assert len(held) == number * len(receivers)
                extended = uow.messages.extend(held, LEASE)
                assert sorted((each.receiver, each.key, each.attempts) for each in extended) == sorted(
                    (each.receiver, each.key, 1) for each in found
                )
                uow.messages.ack(held)
    assert backlog(storage, None) == EMPTY
    send(storage, 1000)
    raw.execute("UPDATE mesh_deliveries SET attempts = 5")
    settle(storage, "nack", rebuilt(claim(storage)))
    (waits,) = raw.execute("SELECT extract(epoch FROM available_at - now()) FROM mesh_deliveries").fetchall()[0]
    assert 15 < waits <= 32


def test_extend_prolongs_lease_and_keeps_token(storage: MeshStorage) -> None:
    send(storage, 1)
    (delivery,) = claim(storage, lease=LEASE)
    (extended,) = settle(storage, "extend", [delivery], timedelta(hours=1))
    assert extended.token == delivery.token
    assert extended.leased_until - delivery.leased_until > timedelta(minutes=59)
    settle(storage, "ack", [delivery])


def test_ack_nack_extend_and_bury_accept_single_delivery(storage: MeshStorage) -> None:
    send(storage, 1, 2, 3, 4)
    with storage.begin() as uow:
        for delivery, (call, arguments) in zip(uow.messages.claim("b", limit=4), SETTLING.items(), strict=True):
            getattr(uow.messages, call)(delivery, *arguments)
    found = backlog(storage)
    assert (found.leased, found.delayed, found.dead) == (1, 1, 1)


def test_delayed_message_is_not_claimed_until_delay_has_passed(storage: MeshStorage, raw: Raw) -> None:
    with storage.begin() as uow:
        uow.messages.send(message(1), delay=timedelta(hours=1))
        uow.messages.send_many([message(2)], delay=timedelta(hours=1))
        uow.messages.send(message(3))
    assert ids(claim(storage)) == ["m-3"]
    assert backlog(storage).delayed == 2
    lapse(raw)
    assert sorted(ids(claim(storage))) == ["m-1", "m-2", "m-3"]


def test_dead_letters_can_be_listed_and_redriven_individually_or_together(storage: MeshStorage) -> None:
    send(storage, 1, 2, 3, 4)
    first, *others = claim(storage)
    settle(storage, "bury", [first], "no use")
    settle(storage, "bury", others, "not now")
    assert claim(storage) == []
    with storage.begin() as uow:
        page = uow.messages.dead("b", limit=3)
        assert ids(page.items) == ["m-1", "m-2", "m-3"]
        found = page.items[0]
        assert (found.message.content, found.attempts, found.reason) == (b"1", 1, "no use")
        assert found.dead_at is not None
        assert found.leased_until is None
        assert ids(uow.messages.dead("b", after=page.next).items) == ["m-4"]
        assert ids(uow.messages.dead().items) == ["m-1", "m-2", "m-3", "m-4"]
        assert uow.messages.dead("c").items == []
        assert uow.messages.redrive("c") == 0
        assert uow.messages.redrive("b", ["m-3", "m-9"]) == 1
    (again,) = claim(storage)
    assert (again.message.id, again.attempts, again.reason) == ("m-3", 1, None)
    with storage.begin() as uow:
        assert uow.messages.redrive("b") == 3
    assert ids(claim(storage)) == ["m-1", "m-2", "m-4"]


@pytest.mark.one_server
def test_send_accepts_more_than_10000_receivers(storage: MeshStorage) -> None:
    send(storage, 1, key="k", receivers=(f"node-{number}" for number in range(10_001)))
    assert backlog(storage, None).due == 10_001


@pytest.mark.parametrize("some", [None, ["m-1", "m-2"]])
def test_cancel_with_held_option_removes_leased_deliveries(storage: MeshStorage, some: list[str] | None) -> None:
    send(storage, 1, 2, key="k")
    held = claim(storage)
    with storage.begin() as uow:
        assert uow.messages.cancel("b", some) == 1  # Only the second delivery, which is waiting, is canceled.
        assert uow.messages.cancel("b", some, held=True) == 1
    with pytest.raises(ConflictError):
        settle(storage, "ack", held)
    assert backlog(storage) == EMPTY
    with storage.begin() as uow:
        assert uow.messages.delete_many(["m-1", "m-2"]) == 2
    send(storage, 3, key="k")
    assert ids(claim(storage)) == ["m-3"]


def test_claim_dead_letters_delivery_that_exceeds_max_attempts(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1)
    for attempts in (1, 2, 3):
        (delivery,) = claim(storage, max_attempts=3)
        assert delivery.attempts == attempts
        lapse(raw)
    send(storage, 2)
    assert ids(claim(storage, limit=1, max_attempts=3)) == ["m-2"]
    assert (dead(storage).message.id, dead(storage).attempts) == ("m-1", 3)
    assert "3 claims" in str(dead(storage).reason)
    with pytest.raises(ConflictError):
        settle(storage, "ack", [delivery])


@pytest.mark.one_server
def test_deliveries_with_same_key_are_claimed_singly_in_send_order(storage: MeshStorage) -> None:
    send(storage, 1, 2, key="k")
    send(storage, 3, 4, key="other")
    send(storage, 5)
    send(storage, 6, key="k", receivers=["b", "c"])
    assert ids(claim(storage, receiver="c")) == ["m-6"]  # Each receiver has an independent order for the key.
    assert in_order(storage) == [["m-1", "m-3", "m-5"], ["m-2", "m-4"], ["m-6"]]
    send(storage, 7, key="k")
    assert [each.key for each in claim(storage)] == ["k"]


def test_failed_delivery_blocks_only_deliveries_with_same_key(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, 2, key="k")
    send(storage, 3, key="other")
    first, other = claim(storage)
    settle(storage, "nack", [first])
    settle(storage, "ack", [other])
    assert claim(storage) == []
    assert backlog(storage).held == ("k",)
    assert (backlog(storage).delayed, backlog(storage).waiting) == (1, 1)
    lapse(raw)
    settle(storage, "bury", claim(storage), "no use")
    send(storage, 4, key="k")
    assert claim(storage) == []
    assert (backlog(storage).held, backlog(storage).waiting, backlog(storage).dead) == (("k",), 2, 1)
    with storage.begin() as uow:
        assert uow.messages.redrive("b") == 1
    assert backlog(storage).held == ()
    assert in_order(storage) == [["m-1"], ["m-2"], ["m-4"]]


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("claimed", [False, True])
def test_claim_skips_delivery_whose_message_was_deleted_externally(
    storage: MeshStorage, raw: Raw, key: str | None, *, claimed: bool
) -> None:
    send(storage, 1, 2, 3, key=key)
    if claimed:
        claim(storage, limit=1)
        lapse(raw)
    raw.execute("DELETE FROM mesh_messages WHERE id = 'm-1'")
    order = in_order(storage, limit=1, max_attempts=1) + in_order(storage, limit=1, max_attempts=1)
    assert order == [["m-2"], ["m-3"]]
    assert backlog(storage) == EMPTY


def test_purge_deletes_only_old_messages_without_deliveries(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.messages.store(message(1, timestamp=OLD))
        for number in (2, 3, 4, 5):
            uow.messages.send(message(number, timestamp=OLD))
        uow.messages.store(message(6, timestamp=NEW))
    acknowledged, buried, *_ = claim(storage, limit=3)
    settle(storage, "ack", [acknowledged])
    settle(storage, "bury", [buried], "no use")
    with storage.begin() as uow:
        assert uow.messages.purge(at_second(OLD)) == 0
        assert uow.messages.purge(at_second(OLD + 1), limit=1) == 1
        assert uow.messages.purge(at_second(OLD + 1)) == 1
        assert [each.id for each in uow.messages.stream()] == ["m-3", "m-4", "m-5", "m-6"]
    assert storage.maintain(messages_older_than=timedelta(days=1)).messages == 0
    with storage.begin() as uow:
        # Only the dead-lettered message and the unsent message are deleted.
        assert uow.messages.delete_many(["m-3", "m-4", "m-5", "m-6", "m-9"]) == 2
        assert [each.id for each in uow.messages.stream()] == ["m-4", "m-5"]
        assert uow.messages.dead().items == []


@pytest.mark.one_server
@pytest.mark.parametrize("receivers", [None, ["b", "c"]])
def test_orphaned_dead_letter_blocks_its_key_until_maintain_runs(
    storage: MeshStorage, raw: Raw, receivers: list[str] | None
) -> None:
    send(storage, 1, 2, 3, key="k", receivers=receivers)
    settle(storage, "bury", claim(storage), "reason")
    storage.maintain()
    assert backlog(storage).held == ("k",)
    raw.execute("DELETE FROM mesh_messages WHERE id = 'm-1'")
    assert claim(storage) == []
    storage.maintain()
    assert ids(claim(storage)) == ["m-2"]


@pytest.mark.one_server
def test_enqueue_queues_each_stored_message_only_once(storage: MeshStorage, raw: Raw) -> None:
    with storage.begin() as uow:
        uow.messages.store_many([message(2, timestamp=OLD + 1), message(1, timestamp=OLD + 2)])
        uow.messages.store(message(3, timestamp=OLD - 1))
    raw.execute(
        "INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp) "
        "VALUES ('m-4', 'a', 'b', '', %s) ON CONFLICT (id) DO UPDATE SET content = excluded.content",
        [OLD],
    )
    assert claim(storage) == []
    with storage.begin() as uow:
        assert uow.messages.enqueue(since=OLD, limit=2) == 2
        assert uow.messages.enqueue(since=OLD) == 1
        assert uow.messages.enqueue(since=OLD) == 0
    deliveries = claim(storage)
    assert ids(deliveries) == ["m-4", "m-2", "m-1"]
    settle(storage, "ack", deliveries)
    with storage.begin() as uow:
        assert uow.messages.enqueue(since=OLD) == 0
        uow.messages.send(message(1, timestamp=OLD + 2))  # This message was already queued.
        uow.messages.send(message(3, timestamp=OLD - 1))  # This message was not queued yet.
        assert uow.messages.enqueue(since=0) == 0
    assert ids(claim(storage)) == ["m-3"]


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("how", SETTLING)
def test_conflict_error_names_lost_lease_among_several_deliveries(
    storage: MeshStorage, how: str, key: str | None
) -> None:
    for number in range(3):
        send(storage, number, key=key and f"{key}{number}")
    claimed = claim(storage)
    storage.run(lambda uow: uow.messages.ack([claimed[1]]))
    with pytest.raises(ConflictError, match=r"1 of 3 leases are not held \(message 'm-1' to 'b'\)"):
        storage.run(lambda uow: getattr(uow.messages, how)(claimed, *SETTLING[how]))


@pytest.mark.parametrize(("second", "microsecond"), [(1_800_000_000, 0), (-5, 1), (200_000_000_000, 999_999)])
def test_datetime_bound_is_rounded_down_like_a_timestamp(storage: MeshStorage, second: int, microsecond: int) -> None:
    moment = datetime.fromtimestamp(second, timezone(timedelta(hours=5.5))).replace(microsecond=microsecond)
    messages = storage.messages
    messages.store_many(message(number, timestamp=second - 1 + number) for number in range(3))
    for criteria in ([], [Message.to_node == "b"]):
        assert [found.id for found in messages.page(*criteria, since=moment)] == ["m-1", "m-2"]
        assert [found.id for found in messages.stream(*criteria, until=moment)] == ["m-0"]
        assert messages.count(*criteria, since=moment, until=datetime.max.replace(tzinfo=UTC)) == 2
    assert messages.purge(moment) == 1
    assert messages.enqueue(since=moment) == 2


def test_naive_datetime_bound_is_rejected(storage: MeshStorage) -> None:
    for method, field in (("page", "since"), ("count", "until"), ("enqueue", "since"), ("purge", "before")):
        with refused(field, match="must have a time zone; pass an aware datetime"):
            getattr(storage.messages, method)(**{field: datetime.fromisoformat("2026-01-01")})
