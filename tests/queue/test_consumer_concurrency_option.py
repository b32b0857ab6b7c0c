"""Tests of the `concurrency` option of `consume`, which runs several handlers at the same time."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import Delivery, MeshStorage, NodeState, UnavailableError, UnitOfWork
from tests.support import both_apis
from tests.support.both_apis import Open
from tests.support.helpers import EMPTY, Raw, backlog, claim, consume_all, send
from tests.support.processes import eventually

# Shared fixtures
storage = both_apis.storage


def test_concurrent_handlers_hold_no_connection_before_first_database_call(
    open_storage: Open, mesh_storage_url: str
) -> None:
    together, in_use = threading.Barrier(4), []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        together.wait(30)
        # This call succeeds because the pool's only connection is free.
        in_use.append(storage.run(lambda other: other.state.count()))
        uow.state.put(delivery.message.id, b"")

    with open_storage(mesh_storage_url, pool_size=1) as storage:
        send(storage, *range(8))
        consume_all(storage, handle, concurrency=4, max_attempts=1)
        assert (storage.run(lambda uow: uow.state.count()), backlog(storage), len(in_use)) == (8, EMPTY, 8)


def test_concurrent_handler_can_start_with_any_kind_of_database_call(storage: MeshStorage) -> None:
    def in_savepoint(uow: UnitOfWork) -> None:
        with uow.savepoint():
            uow.node_states.put("1", 1)

    def after_rollback(uow: UnitOfWork) -> None:
        uow.session.add(NodeState(node_id="never", state=1))
        uow.rollback()
        uow.session.add(NodeState(node_id="2", state=1))

    def in_vain(uow: UnitOfWork) -> None:
        uow.session.add(NodeState(node_id="never", state=1))
        raise ValueError

    calls = [
        lambda uow: uow.session.execute(text("INSERT INTO mesh_node_state (node_id, state) VALUES ('0', '1')")),
        *(in_savepoint, after_rollback, in_vain),
        *(lambda uow: uow.messages.claim(["x", "y"]), lambda uow: uow.routing_table.replace_all({}), lambda _: None),
    ]
    send(storage, *range(len(calls)))
    consume_all(
        storage, lambda uow, each: calls[int(each.message.content)](uow) and None, concurrency=3, max_attempts=1
    )
    assert storage.run(lambda uow: [each.node_id for each in uow.node_states.stream()]) == ["0", "1", "2"]
    assert [each.reason for each in storage.run(lambda uow: uow.messages.dead()).items] == ["ValueError: "]
    assert storage.health().pool_in_use == 0


def test_consume_preserves_key_order_and_respects_concurrency_limit(storage: MeshStorage) -> None:
    seen: list[tuple[Any, int]] = []
    room, together = threading.BoundedSemaphore(3), threading.Barrier(3)

    def handle(_uow: UnitOfWork, delivery: Delivery) -> None:
        assert room.acquire(blocking=False)
        seen.append((delivery.key, int(delivery.message.content)))
        together.wait(30)
        room.release()

    for number in range(12):
        send(storage, number, key=str(number % 6))
    consume_all(storage, handle, concurrency=3, max_attempts=1)
    assert sorted(seen, key=lambda each: each[0]) == [(str(key), n) for key in range(6) for n in (key, key + 6)]
    assert backlog(storage) == EMPTY


def test_deliveries_with_repeatedly_expired_leases_are_retried_one_at_a_time(storage: MeshStorage, raw: Raw) -> None:
    attempts: list[list[int]] = []

    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        attempts.append([row[0] for row in raw.execute("SELECT attempts FROM mesh_deliveries ORDER BY 1")])

    send(storage, 1, 2, 3)
    for _ in range(2):
        claim(storage)
        raw.execute("UPDATE mesh_deliveries SET available_at = now()")
    consume_all(storage, handle, concurrency=3)
    assert attempts == [[2, 2, 3], [2, 3], [3]]


@pytest.mark.timing
def test_stopping_consumer_waits_for_running_handlers_and_extends_their_leases(storage: MeshStorage, raw: Raw) -> None:
    begun, go_on, stop = threading.Barrier(3), threading.Event(), threading.Event()

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        begun.wait(30)
        assert go_on.wait(30)
        uow.state.put(delivery.message.id, b"")

    def end() -> Any:
        return raw.execute("SELECT min(available_at) FROM mesh_deliveries WHERE state = 'leased'").fetchone()

    send(storage, 1, 2, 3)
    with ThreadPoolExecutor(1) as thread:
        working = thread.submit(storage.consume, "b", handle, concurrency=2, lease=3, stop=stop)
        begun.wait(30)
        stop.set()
        first = end()
        assert eventually(lambda: end() > first)
        assert storage.run(lambda uow: uow.messages.cancel("b", ["m-2"], held=True)) == 1
        go_on.set()
        working.result(30)
    assert (storage.run(lambda uow: [each.key for each in uow.state.stream()]), backlog(storage).due) == (["m-1"], 1)


def test_delivery_is_not_acked_when_handler_hits_pool_timeout(
    storage: MeshStorage, open_storage: Open, mesh_storage_url: str
) -> None:
    has_it, was_refused, stop = threading.Event(), threading.Event(), threading.Event()

    def handle(uow: Any, delivery: Delivery) -> None:
        if delivery.message.id == "m-1":
            uow.state.put("m-1", b"")
            has_it.set()
            was_refused.wait(10)
            return
        has_it.wait(10)
        with suppress(UnavailableError):
            uow.state.put("m-2", b"")
        stop.set()
        was_refused.set()

    send(storage, 1, 2)
    with open_storage(mesh_storage_url, pool_size=1, pool_timeout=0.3) as small:
        small.consume("b", handle, concurrency=2, stop=stop)
    assert [each.message.id for each in storage.run(lambda uow: uow.messages.deliveries()).items] == ["m-2"]
