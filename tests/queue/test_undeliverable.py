"""Claims remove expired, orphaned and exhausted deliveries in bulk, without blocking or loading message content."""

import threading
import tracemalloc
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from mesh_storage import Delivery, MeshStorage, Message, UnitOfWork
from tests.support.both_apis import Open
from tests.support.helpers import Raw, backlog, claim, executed, ids, in_order, message, send

SPOIL = {
    "expired": "UPDATE mesh_deliveries SET expires_at = now() WHERE message_id LIKE 'm-1%'",
    "expired and exhausted": """
        UPDATE mesh_deliveries SET expires_at = now(), attempts = 10 WHERE message_id LIKE 'm-1%'
    """,
    "orphaned": "DELETE FROM mesh_messages WHERE id LIKE 'm-1%'",
    "orphaned and exhausted": """
        WITH deleted AS (DELETE FROM mesh_messages WHERE id LIKE 'm-1%')
        UPDATE mesh_deliveries SET attempts = 10 WHERE message_id LIKE 'm-1%'
    """,
}
"""SQL statements that make every message whose id starts with `m-1` undeliverable."""
EXHAUST = "UPDATE mesh_deliveries SET attempts = 10 WHERE message_id LIKE 'm-1%'"
FLEET = [f"gw-{number}" for number in range(300)]
MIB = 2**20


@pytest.fixture
def storage(open_storage: Open, mesh_storage_url: str) -> Iterator[MeshStorage]:
    with open_storage(mesh_storage_url, lock_timeout=2) as made:
        yield made


def outcomes(raw: Raw) -> list[tuple[str, str]]:
    return raw.execute("SELECT message_id, state FROM mesh_outcomes ORDER BY 1").fetchall()


@pytest.mark.parametrize("receivers", ["b", ["b", "c"]], ids=["one", "several"])
@pytest.mark.parametrize("kind", SPOIL)
def test_uncommitted_send_delays_delivery_cleanup_only_for_same_key(
    storage: MeshStorage, raw: Raw, kind: str, receivers: Any
) -> None:
    send(storage, 10, key="locked")
    send(storage, 11, 2, key="free")
    raw.execute(SPOIL[kind].encode())
    with storage.begin() as sender:
        sender.messages.send(message(3), key="locked")
        assert in_order(storage, 1, receiver=receivers) == [["m-2"]]
        assert (backlog(storage).leased, backlog(storage).dead, storage.maintain().expired) == (0, 0, 0)
    assert in_order(storage, 1, receiver=receivers) == [["m-3"]]
    assert outcomes(raw) == ([("m-10", "expired"), ("m-11", "expired")] if "expired" in kind else [])


@pytest.mark.parametrize(
    "locked", ["mesh_outcomes WHERE receiver = 'b'", "mesh_deliveries WHERE receiver = 'b' AND message_id = 'm-2'"]
)
def test_claim_does_not_wait_for_locked_result_or_successor_rows(storage: MeshStorage, raw: Raw, locked: str) -> None:
    send(storage, 1, 2, key="k")
    send(storage, 3)
    raw.execute(SPOIL["expired"].encode())
    raw.execute("INSERT INTO mesh_outcomes VALUES ('m-1', 'b', 'done', 1, now(), '')")
    with raw.transaction():
        raw.execute(f"SELECT FROM {locked} FOR UPDATE".encode())
        assert in_order(storage, 1) == [["m-3"]]
    assert (in_order(storage), outcomes(raw)) == ([["m-2"]], [("m-1", "expired")])


@pytest.mark.parametrize("options", [{}, {"batch": 10}, {"concurrency": 4}], ids=str)
def test_consumer_handles_batch_while_key_of_expired_delivery_is_locked(
    storage: MeshStorage, raw: Raw, options: dict[str, Any]
) -> None:
    send(storage, 1, key="k")
    send(storage, 2, 3)
    raw.execute(SPOIL["expired"].encode())
    handled, stop = list[tuple[str, int]](), threading.Event()

    def handle(_uow: UnitOfWork, delivery: Delivery) -> None:
        handled.append((delivery.message.id, delivery.attempts))
        if len(handled) == 2:
            stop.set()

    deadline = threading.Timer(20, stop.set)
    deadline.start()
    with storage.begin() as sender:
        sender.messages.send(message(4), key="k")
        storage.consume("b", handle, poll=0.02, stop=stop, **options)
    deadline.cancel()
    assert (sorted(handled), in_order(storage)) == ([("m-2", 1), ("m-3", 1)], [["m-4"]])


def test_maintain_skips_orphaned_dead_letter_whose_key_is_locked(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, key="k")
    storage.run(lambda uow: uow.messages.bury(uow.messages.claim("b"), "why"))
    raw.execute(SPOIL["orphaned"].encode())
    with storage.begin() as sender:
        sender.messages.send(message(2), key="k")
        storage.maintain()
    storage.maintain()
    assert in_order(storage) == [["m-2"]]


@pytest.mark.one_server
@pytest.mark.parametrize("limit", [1, 300])
@pytest.mark.parametrize("spoil", [SPOIL["expired"], SPOIL["orphaned"], EXHAUST], ids=["expired", "orphaned", "spent"])
def test_claim_for_300_receivers_runs_few_statements(storage: MeshStorage, raw: Raw, spoil: str, limit: int) -> None:
    send(storage, 1, key="k", receivers=FLEET)
    send(storage, 2, receivers=FLEET[-1:])
    raw.execute(spoil.encode())
    with executed() as statements:
        assert ids(claim(storage, FLEET, limit)) == ["m-2"]
    assert len(statements) < 30  # The search for expired deliveries takes two statements for each factor of 4.
    assert backlog(storage, None).dead == (len(FLEET) if spoil == EXHAUST else 0)


def test_claim_dead_letters_only_exhausted_deliveries_that_it_scans(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 10, 11, 12, 13, 2, 14)
    raw.execute(EXHAUST)
    assert ids(claim(storage, limit=1)) == ["m-2"]
    assert ids(storage.run(lambda uow: uow.messages.dead("b")).items) == ["m-10", "m-11", "m-12", "m-13"]


@pytest.mark.one_server
def test_maintain_and_listings_for_300_receivers_run_few_statements(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, key="k", receivers=FLEET)
    storage.run(lambda uow: uow.messages.bury(uow.messages.claim(FLEET, limit=len(FLEET)), "why"))
    send(storage, 2, key="l", receivers=FLEET)
    raw.execute(SPOIL["orphaned"].encode())
    raw.execute("UPDATE mesh_deliveries SET expires_at = now() WHERE key = 'l'")
    with executed() as statements:
        with storage.begin() as uow:
            assert uow.messages.dead(limit=1).items == uow.messages.deliveries(limit=1).items == []
        assert storage.maintain().expired == len(FLEET)
    assert len(statements) < 40
    assert raw.execute("SELECT FROM mesh_deliveries").fetchall() == []


@pytest.mark.parametrize("how", ["claim", "delete_many", "results", "send", "send_many"])
def test_queue_calls_do_not_fetch_message_content_they_do_not_return(storage: MeshStorage, raw: Raw, how: str) -> None:
    large = message(1, content=bytes(8 * MIB))
    storage.run(lambda uow: uow.messages.send(large))
    raw.execute(SPOIL["expired"].encode())
    calls: dict[str, tuple[Callable[[UnitOfWork], Any], Any]] = {
        "claim": (lambda uow: uow.messages.claim("b"), []),
        "delete_many": (lambda uow: uow.messages.delete_many(Message.to_node == "b"), 1),
        "results": (lambda uow: len(uow.messages.results("m-1").items), 1),
        "send": (lambda uow: uow.messages.send(large).id, "m-1"),
        "send_many": (lambda uow: uow.messages.send_many([large]), 0),
    }
    work, expected = calls[how]
    with executed() as statements:
        tracemalloc.start()
        try:
            assert storage.run(work) == expected
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    if how.startswith("send"):  # Sending copies the content, so check the SQL statements instead of the memory use.
        assert not [each for each in statements if " m.content" in each]
    else:
        assert peak < 4 * MIB
