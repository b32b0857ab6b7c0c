"""Concurrent calls on the queue never deadlock, and a claim never waits for a lock."""

import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from mesh_storage import ConflictError, Delivery, MeshStorage, NotFoundError, UnitOfWork
from tests.support.helpers import HOUR, Raw, claim, ids, in_order, message, opened, send, settle
from tests.support.processes import eventually
from tests.support.races import against, waiting
from tests.support.repository_calls import Work

pytestmark = pytest.mark.one_server  # A distributed database cannot lock rows of several shards in a fixed order.

RECEIVERS, KEYS, ROUNDS = ["b", "c"], [None, "k", "l"], 40


@pytest.fixture
def storage(mesh_storage_url: str) -> Iterator[MeshStorage]:
    with opened(mesh_storage_url, lock_timeout=25, pool_size=8) as made:
        yield made


def race(storage: MeshStorage, claims: list[Work], others: list[Work]) -> list[Delivery]:
    """Start all calls together, and return the claimed deliveries.

    No transaction ends before every claim has returned, so a claim that waits for a lock hits the lock timeout.
    """
    start = threading.Barrier(len(claims) + len(others), timeout=30)
    returned = [threading.Event() for _ in claims]

    def run(work: Work, done: threading.Event) -> Any:
        with suppress(ConflictError, NotFoundError), storage.begin() as uow:  # Another call may remove the target.
            try:
                start.wait()
                return work(uow)
            finally:
                done.set()
                assert all(each.wait(30) for each in returned)

    events = returned + [threading.Event() for _ in others]
    with ThreadPoolExecutor(len(events)) as threads:
        results = list(threads.map(run, claims + others, events))
    return [delivery for claimed in results[: len(claims)] for delivery in claimed]


def random_send(choose: random.Random, number: int) -> Work:
    key, receivers = choose.choice(KEYS), choose.sample(RECEIVERS, choose.randint(1, 2))
    return lambda uow: uow.messages.send(message(number), key=key, receivers=receivers)


def random_claim(choose: random.Random) -> Work:
    receivers, limit = choose.sample(RECEIVERS, choose.randint(1, 2)), choose.choice([1, 10])
    return lambda uow: uow.messages.claim(receivers, limit=limit, lease=HOUR)


def random_removal(choose: random.Random, names: list[str], leased: list[Delivery]) -> Work:
    some, receiver, held = choose.sample(names, 3), choose.choice(RECEIVERS), choose.random() < 0.5
    removals: list[Work] = [
        lambda uow: uow.messages.delete(some[0]),
        lambda uow: uow.messages.delete_many(some),
        lambda uow: uow.messages.cancel(receiver, held=held),
        lambda uow: uow.messages.cancel(receiver, some, held=held),
        lambda uow: uow.messages.ack([each.receipt for each in leased]),
        lambda uow: uow.maintenance.remove_expired(),
    ]
    return choose.choice(removals)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_random_concurrent_queue_operations_never_deadlock_or_deliver_twice(
    storage: MeshStorage, raw: Raw, seed: int
) -> None:
    choose, expired, delivered = random.Random(seed), set[str](), list[tuple[str, str]]()
    leased: list[Delivery] = []
    for first in range(0, 5 * ROUNDS, 5):
        names = [f"m-{number}" for number in range(first, first + 4)]
        for number in range(first, first + 4):
            storage.run(random_send(choose, number))
        expiring = choose.sample(names, 2)
        raw.execute("UPDATE mesh_deliveries SET expires_at = now() WHERE message_id = ANY(%s)", [expiring])
        expired.update(expiring)
        others = [random_send(choose, first + 4), *(random_removal(choose, names, leased) for _ in range(3))]
        claimed = race(storage, [random_claim(choose) for _ in range(2)], others)
        for each in leased:
            with suppress(ConflictError):
                settle(storage, "ack", [each])
        leased = claimed
        delivered += [(each.receiver, each.message.id) for each in claimed]
        assert expired.isdisjoint(ids(claimed))
    assert len(delivered) == len(set(delivered))
    raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE state = 'leased'")
    assert expired.isdisjoint(name for batch in in_order(storage, receiver=RECEIVERS) for name in batch)
    assert raw.execute("SELECT FROM mesh_deliveries UNION ALL SELECT FROM mesh_delivery_lanes").fetchall() == []


def is_free_while_blocked(storage: MeshStorage, raw: Raw, work: Callable[[], object], lock: str, probe: str) -> bool:
    """Block `work` on the rows that `lock` selects, and return whether all rows that `probe` selects are unlocked."""
    with ThreadPoolExecutor(1) as threads:
        with raw.transaction():
            raw.execute(f"SELECT FROM {lock} FOR UPDATE".encode())
            total = len(raw.execute(f"SELECT FROM {probe}".encode()).fetchall())
            working = threads.submit(work)
            assert eventually(lambda: waiting(storage) == 1, 20)
            free = raw.execute(f"SELECT FROM {probe} FOR UPDATE SKIP LOCKED".encode()).fetchall()
        working.result(30)
    return len(free) == total


def delivery(number: int) -> str:
    return f"mesh_deliveries WHERE message_id = 'm-{number}'"


def test_ack_by_receipt_locks_ordering_keys_before_deliveries(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1)
    send(storage, 2, key="k")
    receipts: list[Any] = [each.receipt for each in claim(storage)]
    assert is_free_while_blocked(
        storage, raw, lambda: settle(storage, "ack", receipts), "mesh_delivery_lanes", delivery(1)
    )


def test_delete_locks_deliveries_before_the_message(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1)
    assert is_free_while_blocked(
        storage, raw, lambda: storage.run(lambda uow: uow.messages.delete("m-1")), delivery(1), "mesh_messages"
    )


@pytest.mark.parametrize("how", ["redrive", "delete_many"])
def test_dead_deliveries_are_locked_in_id_order(storage: MeshStorage, raw: Raw, how: str) -> None:
    send(storage, *range(9, 0, -1))
    for each in claim(storage):
        settle(storage, "bury", [each], "why")
    argument = "b" if how == "redrive" else [f"m-{number}" for number in range(1, 10)]
    assert is_free_while_blocked(
        storage,
        raw,
        lambda: storage.run(lambda uow: getattr(uow.messages, how)(argument)),
        delivery(1),
        "mesh_deliveries",
    )


def test_consumer_locks_current_and_next_delivery_in_id_order(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 2, 1)
    stop, handling, locked = threading.Event(), threading.Event(), threading.Event()

    def handle(_uow: UnitOfWork, current: Delivery) -> None:
        handling.set()
        assert locked.wait(30)
        if current.message.id == "m-1":
            stop.set()

    with ThreadPoolExecutor(1) as threads:
        working = threads.submit(storage.consume, "b", handle, batch=2, stop=stop)
        assert handling.wait(30)
        with raw.transaction():
            raw.execute(f"SELECT FROM {delivery(1)} FOR UPDATE".encode())
            locked.set()
            is_blocked = eventually(lambda: waiting(storage) == 1, 20)
            free = raw.execute(f"SELECT FROM {delivery(2)} FOR UPDATE SKIP LOCKED".encode()).fetchall()
        working.result(30)
    assert (is_blocked, len(free)) == (True, 1)


def test_delete_many_succeeds_while_claim_removes_expired_delivery_of_same_message(
    storage: MeshStorage, raw: Raw
) -> None:
    send(storage, 1, key="k")
    raw.execute("UPDATE mesh_deliveries SET expires_at = now()")
    assert against(storage, lambda uow: uow.messages.claim("b"), lambda uow: uow.messages.delete_many(["m-1"])) == 1
