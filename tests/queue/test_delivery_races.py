"""Race conditions must not lose or duplicate a delivery, or leave a key blocked by a deleted delivery."""

import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from mesh_storage import MeshStorage, Message, UnitOfWork
from tests.support import sync_api
from tests.support.helpers import at_second, claim, message, send, take
from tests.support.processes import eventually
from tests.support.races import against

# Shared fixtures
mesh_storage = sync_api.mesh_storage


def test_send_waits_for_uncommitted_send_with_same_key(storage: MeshStorage) -> None:
    def first(uow: UnitOfWork) -> None:
        uow.messages.send(message(1), key="k")
        send(storage, 3, key="another")  # A send with a different key does not wait.

    against(storage, first, lambda uow: uow.messages.send(message(2), key="k"))
    assert take(storage, 10) == ["m-1", "m-3"]
    assert take(storage, 10) == ["m-2"]


@pytest.mark.heavy
def test_concurrent_ack_and_send_on_one_key_deliver_every_message(storage: MeshStorage) -> None:
    """If the ack and the send missed each other, the key would stay blocked permanently."""
    number, taken = 300, list[str]()
    together = threading.Barrier(2)

    def sender() -> None:
        together.wait(30)
        for each in range(number):
            send(storage, each, key="k")

    def receiver() -> None:
        together.wait(30)
        assert eventually(lambda: taken.extend(take(storage, 5)) or len(taken) == number, 60)

    with ThreadPoolExecutor(2) as threads:
        for working in [threads.submit(sender), threads.submit(receiver)]:
            working.result(90)
    assert taken == [f"m-{each}" for each in range(number)]


@pytest.mark.parametrize("acknowledged_first", [False, True])
@pytest.mark.parametrize("how", ["delete", "cancel"])
def test_removing_waiting_message_during_ack_of_predecessor_unblocks_next_message(
    storage: MeshStorage, how: str, *, acknowledged_first: bool
) -> None:
    def remove(uow: UnitOfWork) -> None:
        if how == "delete":
            uow.messages.delete("m-2")
        else:
            assert uow.messages.cancel("b", ["m-2"]) == 1

    send(storage, 1, 2, 3, key="k")
    deliveries = claim(storage)
    both = [remove, lambda uow: uow.messages.ack(deliveries)]
    against(storage, *(reversed(both) if acknowledged_first else both))
    assert take(storage, 10) == ["m-3"]


@pytest.mark.one_server
def test_purge_skips_message_that_is_being_enqueued(storage: MeshStorage) -> None:
    storage.run(lambda uow: uow.messages.store(Message(id="m", from_node="a", to_node="b", content=b"", timestamp=1)))
    with storage.begin() as uow:
        assert uow.messages.enqueue(since=0) == 1
        assert storage.run(lambda other: other.messages.purge(at_second(10))) == 0
    assert storage.run(lambda uow: uow.messages.purge(at_second(10))) == 0
    assert take(storage) == ["m"]


def in_between(monkeypatch: pytest.MonkeyPatch, number: int, work: Callable[[], object]) -> None:
    """Run `work` just before the given statement of the next unit of work, counting statements from 1."""
    from mesh_storage.sync._postgres.transaction import Transaction

    run, calls = Transaction.fetch_all, itertools.count(1)

    def run_between(connection: Any, *args: Any) -> Any:
        if next(calls) == number:
            monkeypatch.undo()
            work()
        return run(connection, *args)

    monkeypatch.setattr(Transaction, "fetch_all", run_between)


@pytest.mark.parametrize("many", [False, True])
@pytest.mark.parametrize("meanwhile", ["deleted", "queued"])
def test_send_delivers_once_when_stored_message_is_concurrently_deleted_or_enqueued(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch, meanwhile: str, many: bool
) -> None:
    given = message(1)
    storage.run(lambda uow: uow.messages.store(given))

    changed: list[int] = []

    def work() -> None:
        with storage.begin() as other:
            messages = other.messages
            changed.append(messages.delete_many(["m-1"]) if meanwhile == "deleted" else messages.enqueue(since=0))

    in_between(monkeypatch, 3, work)
    with storage.begin() as uow:
        if many:
            assert uow.messages.send_many([given]) == (1 if meanwhile == "deleted" else 0)
        else:
            uow.messages.send(given)
    assert changed == [1]
    assert take(storage, 10) == ["m-1"]


@pytest.mark.one_server
def test_concurrent_ack_and_send_for_several_receivers_do_not_deadlock(storage: MeshStorage) -> None:
    send(storage, 1, key="k", receivers=["b", "c"])
    deliveries = [*claim(storage, "c"), *claim(storage, "b")]
    against(
        storage,
        lambda uow: uow.messages.send(message(2), key="k", receivers=["b"]),
        lambda uow: uow.messages.ack(deliveries),
        then=lambda uow: uow.messages.send(message(3), key="k", receivers=["c"]),
    )
    assert take(storage, 10) == ["m-2"]


@pytest.mark.parametrize(
    ("meanwhile", "how"), [("sent", "ack"), ("sent", "delete"), ("acknowledged", "delete"), ("acknowledged", "many")]
)
@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
def test_ack_or_delete_from_stale_snapshot_does_not_block_key(
    storage: MeshStorage, isolation: Any, meanwhile: str, how: str
) -> None:
    """If the key's state were read from the stale snapshot, newer messages with that key would wait indefinitely."""
    send(storage, 1, key="k")
    deliveries = claim(storage)
    attempts = []

    def settle(uow: UnitOfWork) -> None:
        attempts.append(uow.messages.count())  # This query takes the snapshot.
        if len(attempts) == 1 and meanwhile == "sent":
            send(storage, 2, key="k")
        elif len(attempts) == 1:
            storage.run(lambda other: other.messages.ack(deliveries))
        if how == "ack":
            uow.messages.ack(deliveries)
        elif how == "delete":
            uow.messages.delete("m-1")
        else:
            assert uow.messages.delete_many(["m-1"]) == 1

    storage.run(settle, isolation=isolation)
    assert take(storage, 10) == (["m-2"] if meanwhile == "sent" else [])
    send(storage, 3, key="k")
    assert take(storage, 10) == ["m-3"]


def test_delete_racing_with_enqueue_leaves_no_orphaned_delivery(storage: MeshStorage) -> None:
    given = [message(1), message(2)]
    storage.run(lambda uow: uow.messages.store_many(given))
    send_first = lambda uow: uow.messages.send(given[0], key="k")  # noqa: E731 - used once
    assert against(storage, send_first, lambda uow: uow.messages.delete_many(["m-1"])) == 0
    against(storage, lambda uow: uow.messages.enqueue(since=0), lambda uow: uow.messages.delete("m-2"))
    assert storage.run(lambda uow: (uow.messages.count(), uow.messages.backlog().due)) == (1, 1)
    assert take(storage, 10) == ["m-1"]


@pytest.mark.parametrize("many", [False, True])
def test_concurrent_ack_and_delete_of_only_message_release_its_key(storage: MeshStorage, many: bool) -> None:
    send(storage, 1, key="k")
    deliveries = claim(storage)
    against(
        storage,
        lambda uow: uow.messages.ack(deliveries),
        lambda uow: uow.messages.delete_many(["m-1"]) if many else uow.messages.delete("m-1"),
    )
    send(storage, 2, key="k")
    assert take(storage) == ["m-2"]


def test_delete_many_keeps_dead_letter_that_is_concurrently_redriven(storage: MeshStorage) -> None:
    send(storage, 1, 2)
    storage.run(lambda uow: uow.messages.bury(uow.messages.claim("b", limit=2), "reason"))
    deleted = against(
        storage,
        lambda uow: uow.messages.redrive("b", ["m-1"]),
        lambda uow: uow.messages.delete_many(["m-1", "m-2"]),
    )
    assert deleted == 1
    assert take(storage, 10) == ["m-1"]
