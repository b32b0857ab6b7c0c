"""Tests of `consume_batches`: one commit per batch, splitting after a failure, and attempt counting."""

import subprocess
import sys
import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest
from sqlalchemy import text

from mesh_storage import SerializationError, UnavailableError
from tests.support import both_apis
from tests.support.helpers import HOUR, claim, consume_all, dead, ids, listening, logged, refused, send, stored
from tests.support.processes import eventually

# Shared fixtures
storage = both_apis.storage

ROWS = "SELECT message_id, state, attempts FROM mesh_deliveries ORDER BY message_id"
CRASHING = """
import os, sys
from mesh_storage import MeshStorage

def handle(uow, deliveries):
    if any(delivery.message.id == "m-2" for delivery in deliveries):
        os._exit(9)
    uow.state.put_many({delivery.message.id: b"" for delivery in deliveries})

MeshStorage.open(sys.argv[1]).consume_batches("b", handle, max_attempts=1, concurrency=int(sys.argv[2]))
"""


def drain(storage, handle=lambda *_: None, **options):
    """Consume everything, store one entry per message, and return the message ids of each call."""
    calls = []

    def record(uow, deliveries):
        calls.append(ids(deliveries))
        uow.state.put_many(dict.fromkeys(ids(deliveries), b""))
        handle(uow, deliveries)

    consume_all(SimpleNamespace(consume=storage.consume_batches, begin=storage.begin), record, 20, **options)
    return calls


def test_batches_respect_size_and_ordering_keys_even_if_handler_empties_list(storage):
    send(storage, 1, 2, key="k")
    send(storage, 3, 4, 5)
    assert drain(storage, lambda _, deliveries: deliveries.clear(), batch=3) == [["m-1", "m-3", "m-4"], ["m-5", "m-2"]]


@pytest.mark.parametrize(("concurrency", "max_attempts"), [(1, 1), (3, 2)])
def test_failed_batch_dead_letters_only_failing_delivery(storage, caplog, concurrency, max_attempts):
    def handle(_, deliveries):
        if "m-3" in ids(deliveries):
            raise ValueError("invalid")
        assert {delivery.attempts for delivery in deliveries} == {1}

    send(storage, *range(8))
    calls = drain(storage, handle, concurrency=concurrency, max_attempts=max_attempts)
    assert [*map(len, calls[:7])] == [8, 4, 2, 2, 1, 1, 4]
    assert stored(storage) == [f"m-{number}" for number in range(8) if number != 3]
    assert (dead(storage).attempts, dead(storage).reason) == (max_attempts, "ValueError: invalid")
    assert {record["message_id"] for record in logged(caplog, "consume") if "dead" in record} == {"m-3"}


@pytest.mark.parametrize("error", [SerializationError, UnavailableError])
def test_conflicts_and_transient_errors_use_no_attempt(storage, error):
    failures = [error("try again") for _ in range(3)]

    def handle(_, deliveries):
        if "m-1" in ids(deliveries) and failures:
            raise failures.pop()

    send(storage, 1, 2)
    drain(storage, handle, max_attempts=1)
    assert stored(storage) == ["m-1", "m-2"]


@both_apis.without_pooler
def test_lost_connection_splits_batch_into_single_deliveries(storage):
    def handle(uow, deliveries):
        if len(deliveries) > 1:
            uow.session.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    send(storage, 1, 2, 3, 4)
    assert [*map(len, drain(storage, handle, max_attempts=1))] == [4, 1, 1, 1, 1]


def test_handler_settles_some_deliveries_itself(storage, raw):
    stop = threading.Event()

    def handle(uow, deliveries):
        stop.set()
        uow.messages.bury(deliveries[0], "invalid")
        uow.messages.nack(deliveries[1].receipt, delay=HOUR)
        uow.messages.ack(deliveries[2], result=b"ok")
        uow.messages.delete("m-3")
        assert uow.messages.cancel("b", ["m-4", "m-5"], held=True) == 2
        assert uow.messages.extend(deliveries[6], HOUR)[0].attempts == 1
        with suppress(KeyError), uow.savepoint():
            uow.messages.bury(deliveries[7], "rolled back")
            raise KeyError

    send(storage, *range(9))
    storage.consume_batches(["a", "b"], handle, stop=stop)
    assert raw.execute(ROWS).fetchall() == [("m-0", "dead", 1), ("m-1", "queued", 1)]


def test_delivery_with_lost_lease_is_left_out_of_the_halves(storage):
    send(storage, 1, 2, 3)
    calls = drain(storage, lambda *_: storage.messages.cancel("b", ["m-2"], held=True))
    assert calls == [["m-1", "m-2", "m-3"], ["m-1", "m-3"]]
    assert stored(storage) == ["m-1", "m-3"]


def test_stop_requeues_halves_without_counting_attempts(storage):
    stop = threading.Event()

    def handle(*_):
        stop.set()
        raise ValueError

    send(storage, 1, 2, 3)
    storage.consume_batches("b", handle, stop=stop)
    assert [delivery.attempts for delivery in claim(storage)] == [1, 1, 1]


def test_concurrency_counts_batches(storage):
    leased = []
    barrier = threading.Barrier(2, lambda: leased.append(storage.messages.backlog("b").leased))
    send(storage, *range(12))
    assert [*map(len, drain(storage, lambda *_: barrier.wait(10), batch=3, concurrency=2))] == [3] * 4
    assert leased == [6, 6]


def test_leases_of_whole_batch_are_extended(storage):
    def handle(_, deliveries):
        end = deliveries[0].leased_until
        assert eventually(lambda: all(each.leased_until > end for each in storage.messages.deliveries("b").items))

    send(storage, 1, 2)
    assert drain(storage, handle, lease=1.5) == [["m-1", "m-2"]]


@pytest.mark.heavy
@pytest.mark.parametrize("concurrency", ["1", "4"])
def test_crashing_message_does_not_dead_letter_its_batch(mesh_storage, mesh_storage_url, raw, concurrency):
    send(mesh_storage, 1, 2, 3)
    for _ in range(2):  # The batch crashes, and then the message crashes on its own.
        command = [sys.executable, "-c", CRASHING, mesh_storage_url, concurrency]
        assert subprocess.run(command, check=False, timeout=60).returncode == 9
        raw.execute("UPDATE mesh_deliveries SET available_at = now()")
    drain(mesh_storage, max_attempts=1)
    assert raw.execute(ROWS).fetchall() == [("m-2", "dead", 1)]
    assert stored(mesh_storage) == ["m-1", "m-3"]


class Interrupt(BaseException):
    pass


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("is_stopping", [False, True])
def test_interrupted_batch_is_rolled_back_and_due_again(storage, concurrency, is_stopping):
    stop = threading.Event()

    def handle(uow, _):
        uow.state.put("k", b"")
        if is_stopping:
            stop.set()
        raise Interrupt

    send(storage, 1, 2)
    with pytest.raises(Interrupt):
        storage.consume_batches("b", handle, concurrency=concurrency, lease=HOUR, poll=60, stop=stop)
    assert stored(storage) == []
    assert sorted(ids(claim(storage))) == ["m-1", "m-2"]


def test_stop_releases_suspects_that_have_not_started(storage, raw):
    stop = threading.Event()
    send(storage, 1, 2, 3)
    claim(storage)
    raw.execute("UPDATE mesh_deliveries SET available_at = now()")
    storage.consume_batches("b", lambda *_: stop.set(), concurrency=2, lease=HOUR, stop=stop)
    assert [delivery.attempts for delivery in claim(storage)] == [2, 2]


def test_concurrent_consumer_continues_after_failed_claim(storage):
    stop = threading.Event()
    errors = [UnavailableError("injected", retryable=True)]

    def fail_once(_connection, _cursor, statement, *_):
        if errors and "mesh_deliveries" in statement:
            raise errors.pop()

    send(storage, 1)
    with listening("before_cursor_execute", fail_once):
        storage.consume_batches("b", lambda *_: stop.set(), concurrency=2, poll=0.02, stop=stop)
    assert errors == storage.messages.deliveries("b").items == []


def test_consumer_needs_a_receiver(storage):
    with refused("receiver", "at least one"):
        storage.consume_batches([], lambda *_: None)
