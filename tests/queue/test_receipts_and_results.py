"""Tests of delivery receipts, stored results and expiring deliveries."""

import re
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh_storage import ConflictError, Delivery, InvalidInputError, MeshStorage, UnitOfWork
from mesh_storage._features.queue.types import decode_receipt, encode_receipt
from tests.support import both_apis
from tests.support.helpers import (
    EMPTY,
    Raw,
    at_once,
    backlog,
    claim,
    consume_all,
    ids,
    in_order,
    listed,
    message,
    refused,
    send,
    settle,
)
from tests.support.processes import eventually

# Shared fixtures
storage = both_apis.storage


def results(storage: MeshStorage, number: int = 1) -> list[tuple[str, str, Any]]:
    page = storage.run(lambda uow: uow.messages.results(f"m-{number}"))
    return [(each.receiver, each.state, each.result or each.reason) for each in page.items]


def expire(raw: Raw, *numbers: int) -> None:
    raw.execute(
        "UPDATE mesh_deliveries SET expires_at = now() WHERE message_id = ANY(%s)", [[f"m-{n}" for n in numbers]]
    )


def outcomes(raw: Raw) -> int:
    return len(raw.execute("SELECT FROM mesh_outcomes").fetchall())


names = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=255)


@settings(derandomize=True, database=None, deadline=None, max_examples=60)
@given(claimed=st.tuples(names, names.map(lambda each: each[:64]), st.integers(0, 2**63 - 1)), data=st.data())
def test_receipt_is_url_safe_and_rejected_when_truncated_or_altered(claimed: Any, data: st.DataObject) -> None:
    receipt = encode_receipt(*claimed)
    assert re.fullmatch(r"[\w-]+", receipt, re.ASCII)
    assert decode_receipt(receipt) == claimed
    place, other = data.draw(st.integers(0, len(receipt) - 1)), data.draw(st.text(max_size=2))
    for wrong in {receipt[:place], receipt[:place] + other + receipt[place + 1 :], receipt + other} - {receipt}:
        with pytest.raises(InvalidInputError, match="not a delivery receipt"):
            decode_receipt(wrong)


def test_ack_nack_extend_and_bury_accept_receipts_instead_of_deliveries(storage: MeshStorage) -> None:
    storage.run(lambda uow: [uow.messages.send(message(number, "c"), key="k") for number in (1, 2)])
    send(storage, 3, 4, 5)
    (keyed,), (acked, nacked, buried) = claim(storage, receiver="c"), claim(storage)
    (extended,) = settle(storage, "extend", keyed.receipt, 60)  # type: ignore[arg-type]
    assert (extended.message.content, extended.key, extended.receipt) == (b"1", "k", keyed.receipt)
    assert settle(storage, "ack", [keyed.receipt, acked, acked.receipt]) is True  # type: ignore[list-item]
    settle(storage, "nack", [nacked.receipt], delay=0)  # type: ignore[list-item]
    settle(storage, "bury", [buried.receipt], "why")  # type: ignore[list-item]
    again = claim(storage)
    assert (in_order(storage, receiver="c"), ids(again)) == ([["m-2"]], ["m-4"])
    for old in (keyed, nacked, buried):
        with pytest.raises(ConflictError):
            settle(storage, "ack", old.receipt)  # type: ignore[arg-type]
    with pytest.raises(ConflictError):
        settle(storage, "ack", [again[0].receipt, nacked.receipt], result=b"")  # type: ignore[list-item]
    assert (results(storage, 4), results(storage, 5)) == ([("b", "leased", None)], [("b", "dead", "why")])


def test_ack_with_receipt_of_another_receiver_aborts_unit_of_work(storage: MeshStorage) -> None:
    send(storage, 1)
    (delivery,) = claim(storage)
    with pytest.raises(Exception, match="rolled back"), storage.begin() as uow:
        uow.state.put("effect", b"")
        with pytest.raises(ConflictError, match="another receiver's"):
            uow.messages.ack(delivery.receipt, receiver="c")
    assert storage.run(lambda uow: (uow.state.count(), uow.messages.ack(delivery.receipt, receiver="b"))) == (0, True)


@pytest.mark.parametrize(("how", "arguments"), [("ack", ()), ("nack", ()), ("extend", (60,)), ("bury", ("why",))])
def test_receiver_argument_rejects_receipts_of_other_receivers(
    storage: MeshStorage, how: str, arguments: tuple[Any, ...]
) -> None:
    storage.run(lambda uow: uow.messages.send_many([message(1, "b"), message(2, "c")]))
    own, foreign = claim(storage, ["b", "c"])
    rejected: list[Any] = [foreign.receipt, foreign, [own.receipt, foreign.receipt]]
    for claims in rejected:
        with pytest.raises(ConflictError, match="another receiver's"):
            settle(storage, how, claims, *arguments, receiver="b")
    assert backlog(storage, None).leased == 2
    settle(storage, how, [own], *arguments, receiver="b")


def test_ack_with_result_is_idempotent_but_rejects_different_result(storage: MeshStorage) -> None:
    send(storage, 1, 2, key="k")
    first = claim(storage)
    with refused("result", match="limit"):
        settle(storage, "ack", first, result=bytes(300_000_000))
    assert [settle(storage, "ack", first, result=b"ok") for _ in range(2)] == [True, False]
    for other in ({"result": b"other"}, {}):
        with pytest.raises(ConflictError, match="another result" if other else "not held"):
            settle(storage, "ack", first, **other)
    assert in_order(storage) == [["m-2"]]
    assert (results(storage), results(storage, 2), results(storage, 9)) == ([("b", "done", b"ok")], [], [])


def test_only_one_concurrent_ack_with_same_result_returns_true(storage: MeshStorage) -> None:
    send(storage, 1)
    claimed = claim(storage)
    assert sorted(at_once(4, lambda: settle(storage, "ack", claimed, result=b"ok"))) == [False, False, False, True]


@pytest.mark.one_server
def test_results_lists_delivery_state_of_every_receiver(storage: MeshStorage, raw: Raw) -> None:
    states = ["Done", "dead", "delayed", "due", "expired", "leased", "waiting", "ä done"]
    send(storage, 0, key="k", receivers=["waiting"])
    send(storage, 1, key="k", receivers=states)
    for name in ("Done", "ä done"):
        settle(storage, "ack", claim(storage, receiver=name), result=b"")
    settle(storage, "bury", claim(storage, receiver="dead"), "why")
    settle(storage, "nack", claim(storage, receiver="delayed"), delay=60)
    claim(storage, receiver="leased")
    raw.execute("UPDATE mesh_deliveries SET expires_at = now() WHERE receiver IN ('expired', 'leased', 'dead')")
    with storage.begin(read_only=True) as uow:
        answers = listed(uow.messages.results, "m-1", limit=3)
    assert [(each.receiver, each.state) for each in answers] == [(name, name.split()[-1].lower()) for name in states]
    assert [each.state for each in answers if each.at] == ["done", "dead", "expired", "done"]


@pytest.mark.one_server
@pytest.mark.parametrize("how", ["delete", "delete_many", "purge", "another service"])
def test_deleting_message_also_deletes_its_results(storage: MeshStorage, raw: Raw, how: str) -> None:
    send(storage, 1)
    settle(storage, "ack", claim(storage), result=b"old")
    storage.maintain()
    assert outcomes(raw) == 1
    if how == "another service":
        raw.execute("DELETE FROM mesh_messages")
        assert results(storage) == []
        send(storage, 1)
        assert results(storage) == [("b", "due", None)]
        raw.execute("DELETE FROM mesh_messages")
        storage.maintain()
    else:
        argument = {"delete": "m-1", "delete_many": ["m-1"], "purge": 2**33}[how]
        storage.run(lambda uow: getattr(uow.messages, how)(argument))
    assert outcomes(raw) == 0


def test_claim_skips_expired_deliveries_and_returns_next_with_same_key(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, 2, 3, 4, key="k", expires=60)
    raw.execute("UPDATE mesh_deliveries SET attempts = 10 WHERE message_id = 'm-1'")
    expire(raw, 1, 2)
    assert results(storage) == results(storage, 2) == [("b", "expired", None)]
    assert ids(storage.run(lambda uow: uow.messages.deliveries()).items) == ["m-3", "m-4"]
    assert (backlog(storage).due, backlog(storage).waiting) == (1, 1)
    running = claim(storage)
    assert (ids(running), results(storage), backlog(storage).dead) == (["m-3"], [("b", "expired", None)], 0)
    expire(raw, 3)
    assert storage.maintain().expired == 0
    settle(storage, "ack", running, result=b"in time")
    assert (results(storage, 3), in_order(storage)) == ([("b", "done", b"in time")], [["m-4"]])


@pytest.mark.timing
def test_delayed_or_retried_delivery_stops_blocking_key_when_it_expires(storage: MeshStorage) -> None:
    send(storage, 1, key="k", expires=0.05, delay=600)
    send(storage, 2, key="k", expires=2)
    send(storage, 3, key="k")
    claimed: list[Delivery] = []
    assert eventually(lambda: bool(claimed.extend(claim(storage)) or claimed))  # type: ignore[func-returns-value]
    if ids(claimed) == ["m-2"]:  # On a stalled machine, m-2 may already have expired.
        settle(storage, "nack", claimed, delay=600)
        assert eventually(lambda: ids(claim(storage)) == ["m-3"])
    assert results(storage) == results(storage, 2) == [("b", "expired", None)]


def test_maintain_expires_deliveries_that_were_never_claimed(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, 2, 3, 4, key="k")
    storage.run(lambda uow: uow.messages.send_many([message(5, "c"), message(6, "d")], expires=0.001))
    expire(raw, 2)
    assert eventually(lambda: results(storage, 6) == [("d", "expired", None)])
    assert (storage.maintain().expired, backlog(storage).due) == (3, 1)
    expire(raw, 1, 3)
    assert (storage.maintain().expired, in_order(storage), backlog(storage, None)) == (2, [["m-4"]], EMPTY)
    assert [results(storage, n)[0][1] for n in (1, 2, 3, 5, 6)] == ["expired"] * 5


@pytest.mark.parametrize("concurrency", [1, 4])
def test_result_stored_by_handler_is_rolled_back_if_handler_raises(storage: MeshStorage, concurrency: int) -> None:
    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        uow.messages.ack(delivery.receipt, result=b"answer")
        if delivery.message.id == "m-2":
            raise ValueError("afterwards")

    send(storage, 1, 2)
    consume_all(storage, handle, max_attempts=1, concurrency=concurrency)
    assert (results(storage), results(storage, 2)) == (
        [("b", "done", b"answer")],
        [("b", "dead", "ValueError: afterwards")],
    )


@pytest.mark.parametrize("key", [None, "k"])
def test_claim_reaches_live_message_after_large_backlog_of_expired_deliveries(
    storage: MeshStorage, raw: Raw, key: str | None
) -> None:
    many = 300 if key else 12_000
    if key:
        send(storage, *range(many), key=key)
    else:
        storage.run(lambda uow: uow.messages.send_many(map(message, range(many))))
    raw.execute("UPDATE mesh_deliveries SET expires_at = now()")
    send(storage, many, key=key)
    claims = [ids(claim(storage, limit=1)) for _ in range(2)]
    assert claims == ([[f"m-{many}"], []] if key else [[], [f"m-{many}"]])
    assert raw.execute("SELECT count(*) FROM mesh_outcomes WHERE state = 'expired'").fetchone() == (many,)


def test_expired_delivery_is_treated_as_expired_before_cleanup_removes_it(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, 2, 3, 4, key="k")
    expire(raw, 1, 2)
    counted = backlog(storage)
    assert (counted.due, counted.waiting, counted.oldest_due is None) == (1, 1, False)
    assert storage.run(lambda uow: uow.messages.cancel("b", ["m-1", "m-2", "m-4"])) == 1
    assert results(storage) == [("b", "expired", None)]
    assert storage.run(lambda uow: uow.messages.delete_many(["m-1", "m-2", "m-3"])) == 2
    assert in_order(storage) == [["m-3"]]


def test_backlog_counts_only_direct_successor_of_expired_delivery_as_due(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, key="k")
    send(storage, 2, key="k", delay=3600)
    send(storage, 3, key="k")
    raw.execute("UPDATE mesh_deliveries SET expires_at = now() - interval '1 hour' WHERE message_id = 'm-1'")
    assert (backlog(storage).due, backlog(storage).oldest_due) == (0, None)
    assert storage.run(lambda uow: uow.messages.cancel("b", ["m-2"])) == 1
    assert (backlog(storage).due, backlog(storage).oldest_due.total_seconds() < 600) == (1, True)
    assert storage.run(lambda uow: (uow.messages.cancel("b", held=True), uow.messages.purge(2**33))) == (1, 3)


@pytest.mark.parametrize("is_cleaned_up", [False, True])
def test_cancel_keeps_an_expired_result_whenever_cleanup_runs(storage, raw, is_cleaned_up):
    send(storage, 1, 2, 3, key="k")
    expire(raw, 1, 3)
    if is_cleaned_up:
        storage.maintain()
    assert storage.messages.cancel("b", held=True) == 1
    assert results(storage, 1) == results(storage, 3) == [("b", "expired", None)]
    assert not raw.execute("SELECT 1 FROM mesh_deliveries UNION ALL SELECT 1 FROM mesh_delivery_lanes").fetchall()
