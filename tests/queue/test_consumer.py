"""Tests of `consume`: attempt counting, commits of handler writes, handler failures and lost leases."""

import json
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest

from mesh_storage import (
    Backlog,
    ClosedError,
    Delivery,
    MeshStorage,
    SerializationError,
    StateEntry,
    UnavailableError,
    UnitOfWork,
)
from tests.support import both_apis
from tests.support.both_apis import Open
from tests.support.helpers import (
    EMPTY,
    HOUR,
    Raw,
    backlog,
    claim,
    consume_all,
    dead,
    ids,
    logged,
    put,
    send,
    stored,
    undone,
)
from tests.support.processes import eventually

# Shared fixtures
storage = both_apis.storage


def test_consume_keeps_processing_messages_after_handler_raises(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    stop = threading.Event()
    seen: list[str] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        seen.append(delivery.message.id)
        uow.state.put(f"effect of {delivery.message.id}", b"")
        if delivery.message.id == "m-1":
            raise ZeroDivisionError("content: 1")
        if delivery.message.id == "m-4":
            stop.set()

    send(storage, 1, 2, 3)
    with ThreadPoolExecutor(1) as threads:
        working = threads.submit(storage.consume, "b", handle, batch=2, max_attempts=1, stop=stop)
        assert eventually(lambda: len(seen) == 3)
        send(storage, 4, 5)
        working.result(30)
    assert seen == ["m-1", "m-2", "m-3", "m-4"]
    assert stored(storage) == [f"effect of m-{n}" for n in (2, 3, 4)]
    assert (dead(storage).message.id, dead(storage).reason) == ("m-1", "ZeroDivisionError: content: 1")
    assert ids(claim(storage)) == ["m-5"]
    (record,) = logged(caplog, "consume")
    assert (record["error"], record["attempts"], record["dead"]) == ("ZeroDivisionError", 1, True)
    assert str(record["raised_at"]).startswith(__file__)
    assert "content" not in str({name: value for name, value in record.items() if name != "exc_info"})


@pytest.mark.parametrize("fail", [lambda uow: uow.state.put("", b""), lambda _: json.loads("{")])
def test_handler_failure_log_points_to_handler_line_not_library_code(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture, fail: Callable[[UnitOfWork], object]
) -> None:
    stop = threading.Event()

    def handle(uow: UnitOfWork, _: Delivery) -> None:
        stop.set()
        fail(uow)

    send(storage, 1)
    storage.consume("b", handle, stop=stop)
    (record,) = logged(caplog, "consume")
    assert str(record["raised_at"]).startswith(str(Path(__file__).parent))


def test_slow_unit_of_work_warning_reports_caller_location_for_handlers(
    open_storage: Open, mesh_storage_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    stop = threading.Event()

    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        stop.set()

    with open_storage(mesh_storage_url, slow_unit_of_work=1e-9) as storage:
        send(storage, 1)
        caplog.clear()
        storage.consume("b", handle, stop=stop)
    places = {str(vars(record).get("opened_at", __file__)) for record in caplog.records}
    assert all(place.startswith(str(Path(__file__).parents[1])) for place in places)


@pytest.mark.timing
def test_consume_extends_lease_while_handler_is_running(storage: MeshStorage) -> None:
    lease, stop = timedelta(seconds=0.6), threading.Event()
    attempts: list[int] = []

    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        attempts.append(delivery.attempts)
        if delivery.message.id == "m-1":
            assert not stop.wait(3 * lease.total_seconds())
        else:
            stop.set()

    send(storage, 1, 2)
    with ThreadPoolExecutor(1) as threads:
        working = threads.submit(storage.consume, "b", handle, batch=2, lease=lease, stop=stop)
        assert eventually(lambda: bool(attempts))
        while not stop.is_set():
            assert claim(storage) == []
            stop.wait(0.05)
        working.result(30)
    assert attempts == [1, 1]
    assert backlog(storage) == EMPTY


def test_consume_returns_when_storage_is_closed(open_storage: Open, mesh_storage_url: str) -> None:
    with ThreadPoolExecutor(1) as threads, open_storage(mesh_storage_url) as storage:
        send(storage, 1)
        handling, closed = threading.Event(), threading.Event()

        def handle(_: UnitOfWork, __: Delivery) -> None:
            handling.set()
            assert closed.wait(30)

        working = threads.submit(storage.consume, "b", handle)
        assert handling.wait(30)
        storage.close()
        closed.set()
        working.result(30)
        with pytest.raises(ClosedError):
            storage.consume("b", handle)
    with open_storage(mesh_storage_url) as storage:
        assert backlog(storage) == EMPTY


# Handlers that settle their own delivery

SAYING: dict[str, tuple[Callable[[UnitOfWork, Delivery], object], Backlog]] = {
    "ack": (lambda uow, delivery: uow.messages.ack(delivery), EMPTY),
    "nack": (
        lambda uow, delivery: uow.messages.nack(delivery, delay=timedelta(hours=1)),
        Backlog(0, 0, 1, 1, 0, None, ("k",)),
    ),
    "bury": (lambda uow, delivery: uow.messages.bury([delivery], "unreadable"), Backlog(0, 0, 0, 1, 1, None, ("k",))),
    "delete": (lambda uow, delivery: uow.messages.delete(delivery.message.id), EMPTY),
    "cancel": (lambda uow, delivery: uow.messages.cancel("b", [delivery.message.id], held=True), EMPTY),
}


@pytest.mark.parametrize("how", SAYING)
@pytest.mark.parametrize("batch", [1, 10])
def test_delivery_settled_by_handler_stays_settled_when_handler_returns(
    storage: MeshStorage, how: str, batch: int
) -> None:
    say, left = SAYING[how]
    handled: list[tuple[str, int]] = []
    stop = threading.Event()

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        handled.append((delivery.message.id, delivery.attempts))
        uow.state.put(delivery.message.id, b"")
        if delivery.message.id == "m-1":
            with undone(uow):
                say(uow, delivery)
            say(uow, delivery)
        if len(handled) == (3 if left == EMPTY else 2):
            stop.set()

    send(storage, 1, 2, key="k")
    send(storage, 3)
    storage.consume("b", handle, batch=batch, poll=0.01, stop=stop)
    assert sorted(handled) == [(f"m-{number}", 1) for number in ((1, 2, 3) if left == EMPTY else (1, 3))]
    assert backlog(storage) == left
    with storage.begin(read_only=True) as uow:
        assert uow.state.count() == len(handled)


@pytest.mark.parametrize("how", SAYING)
def test_settling_delivery_inside_handler_is_undone_by_rollback(storage: MeshStorage, how: str) -> None:
    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        if delivery.message.id == "m-1":
            SAYING[how][0](uow, delivery)
            raise ValueError("no use")
        with undone(uow):  # After the savepoint is rolled back, the worker acknowledges the delivery as usual.
            SAYING[how][0](uow, delivery)

    send(storage, 1, 2)
    consume_all(storage, handle, max_attempts=1)
    assert (dead(storage).message.id, dead(storage).reason) == ("m-1", "ValueError: no use")
    assert backlog(storage) == Backlog(0, 0, 0, 0, 1, None, ())


@pytest.mark.parametrize("how", SAYING)
def test_handler_that_settles_lost_delivery_commits_nothing(storage: MeshStorage, raw: Raw, how: str) -> None:
    stop = threading.Event()

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        stop.set()
        uow.state.put("effect", b"")
        raw.execute("UPDATE mesh_deliveries SET token = token + 1")  # Simulate a claim by another worker.
        SAYING[how][0](uow, delivery)

    send(storage, 1)
    storage.consume("b", handle, stop=stop)
    assert backlog(storage).leased == 1
    assert stored(storage) == []


@pytest.mark.timing
def test_batch_leases_are_still_extended_after_handler_acks_early(storage: MeshStorage) -> None:
    stop = threading.Event()

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        uow.messages.ack(delivery)
        stop.set()
        end = time.monotonic() + 1.7
        while time.monotonic() < end:
            assert claim(storage) == []

    send(storage, 1, 2)
    storage.consume("b", handle, batch=2, lease=timedelta(seconds=1.5), stop=stop)
    assert ids(claim(storage)) == ["m-2"]


@pytest.mark.parametrize("key", [None, "k"])
def test_consume_skips_batch_delivery_canceled_by_earlier_handler(storage: MeshStorage, key: str | None) -> None:
    handled: list[str] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        handled.append(delivery.message.id)
        if delivery.message.id == "m-1":
            uow.messages.cancel("b", ["m-2"], held=True)

    for number in (1, 2, 3):  # Use distinct keys, because only one delivery per key is due at a time.
        send(storage, number, key=key and f"{key}{number}")
    consume_all(storage, handle, batch=3)
    assert handled == ["m-1", "m-3"]


# Attempt counting: handler failures count as attempts, but external failures do not


def test_consume_retries_unavailable_error_without_counting_attempt(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    handled: list[tuple[str, int]] = []

    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        handled.append((delivery.message.id, delivery.attempts))
        if len(handled) < 6:
            raise UnavailableError("another database")

    send(storage, 1, 2)
    consume_all(storage, handle, batch=2, max_attempts=1)
    assert sorted(set(handled)) == [("m-1", 1), ("m-2", 1)]
    (record,) = logged(caplog, "consume")
    assert (record["receiver"], record["error"]) == ("b", "UnavailableError")


def test_lock_timeout_in_handler_does_not_count_as_attempt(open_storage: Open, mesh_storage_url: str) -> None:
    attempts: list[int] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        attempts.append(delivery.attempts)
        if len(attempts) == 3:
            somebody.rollback()
        uow.state.put("stock", b"2")

    with open_storage(mesh_storage_url, lock_timeout=0.05) as storage, psycopg.connect(mesh_storage_url) as somebody:
        with storage.begin() as uow:
            uow.state.put("stock", b"1")
        send(storage, 1)
        somebody.execute("SELECT FROM mesh_state WHERE key = 'stock' FOR UPDATE")
        consume_all(storage, handle, max_attempts=1)
    assert attempts == [1, 1, 1]


def test_terminated_session_rolls_back_handler_without_counting_attempt(storage: MeshStorage, raw: Raw) -> None:
    handled: list[tuple[str, int]] = []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        uow.consensus_log.append(1, uow.consensus_log.last_index() + 1, delivery.message.id)
        handled.append((delivery.message.id, delivery.attempts))
        if handled.count(handled[-1]) == 1:
            raw.execute(
                "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
                "WHERE datname = current_database() AND state = 'idle in transaction' "
                "AND pid IN (SELECT pid FROM pg_locks WHERE relation = 'mesh_consensus_log'::regclass)"
            )

    send(storage, 1, 2, 3)
    consume_all(storage, handle, batch=3, max_attempts=1)
    assert sorted(handled) == [(f"m-{number}", 1) for number in (1, 1, 2, 2, 3, 3)]
    with storage.begin(read_only=True) as uow:
        assert sorted(entry.entry for entry in uow.consensus_log.range(1, 9)) == ["m-1", "m-2", "m-3"]


def test_serialization_failure_reruns_handler_without_counting_new_attempt(storage: MeshStorage) -> None:
    handled: list[int] = []

    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        handled.append(delivery.attempts)
        if len(handled) < 4:
            raise SerializationError

    send(storage, 1)
    consume_all(storage, handle, max_attempts=1)
    assert handled == [1, 1, 1, 1]


@pytest.mark.parametrize("key", [None, "k"])
def test_worker_crash_counts_attempt_only_for_delivery_being_handled(
    open_storage: Open, mesh_storage_url: str, raw: Raw, key: str | None
) -> None:
    handled: list[tuple[str, int]] = []
    given: dict[str, Any] = {"batch": 5, "max_attempts": 1, "poll": 0.01}

    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        handled.append((delivery.message.id, delivery.attempts))
        if delivery.message.id == "m-2":
            ending.close()  # Closing the storage simulates a killed worker, because no delivery is requeued.
            raise ValueError

    with open_storage(mesh_storage_url) as storage:
        for number in range(1, 6):  # Use distinct keys, because only one delivery per key is due at a time.
            send(storage, number, key=key and f"{key}{number}")
        with open_storage(mesh_storage_url) as ending:
            ending.consume("b", handle, **given)
        raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE state = 'leased'")  # The leases expire.
        consume_all(storage, handle, **given)
        assert (dead(storage).message.id, dead(storage).reason) == ("m-2", "not acknowledged in 1 claims")
    assert handled == [(f"m-{number}", 1) for number in range(1, 6)]


def test_stopping_consumer_requeues_unstarted_deliveries_without_counting_attempt(storage: MeshStorage) -> None:
    stop = threading.Event()

    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        handled.append((delivery.message.id, delivery.attempts))
        stop.set()
        if delivery.message.id == "m-3":
            raise SerializationError("tried again, and this attempt counts")

    handled: list[tuple[str, int]] = []
    send(storage, 1, 2, 3, 4)
    for _ in range(5):
        stop.clear()
        storage.consume("b", handle, batch=4, max_attempts=2, poll=0.01, stop=stop)
    assert sorted(handled) == [("m-1", 1), ("m-2", 1), ("m-3", 1), ("m-3", 2), ("m-4", 1)]


@pytest.mark.one_server
def test_batch_is_retried_before_lease_expiry_when_counting_attempt_fails(storage: MeshStorage, raw: Raw) -> None:
    raw.execute(
        "CREATE SEQUENCE counted; GRANT USAGE ON SEQUENCE counted TO PUBLIC;"
        "CREATE FUNCTION refuse_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " IF nextval('counted') = 1 THEN RAISE lock_not_available; END IF; RETURN NEW; END $$;"
        "CREATE TRIGGER refuse_once BEFORE UPDATE ON mesh_deliveries FOR EACH ROW"
        " WHEN (OLD.state = 'leased' AND NEW.state = 'leased' AND OLD.attempts < NEW.attempts)"
        " EXECUTE FUNCTION refuse_once()"
    )
    handled: list[Delivery] = []
    send(storage, 1, 2, 3)
    consume_all(storage, lambda _, delivery: handled.append(delivery), batch=3, lease=HOUR, seconds=10)
    assert sorted(ids(handled)) == ["m-1", "m-2", "m-3"]


# Handler failures and lost leases


def test_failed_delivery_is_retried_then_dead_lettered_at_max_attempts(
    storage: MeshStorage, raw: Raw, caplog: pytest.LogCaptureFixture
) -> None:
    def handle(_: UnitOfWork, __: Delivery) -> None:
        raise ValueError("secret \0 \ud800" + "x" * 5000)

    send(storage, 1, key="k")
    with ThreadPoolExecutor(1) as threads:
        working = threads.submit(consume_all, storage, handle, max_attempts=2)
        assert eventually(lambda: backlog(storage).delayed == 1)
        assert backlog(storage).held == ("k",)
        raw.execute("UPDATE mesh_deliveries SET available_at = now()")
        working.result(60)
    assert (dead(storage).attempts, str(dead(storage).reason)[:20]) == (2, "ValueError: secret  ")
    assert [(record["attempts"], record["dead"]) for record in logged(caplog, "consume")] == [(1, False), (2, True)]
    assert all("secret" not in str(record) for record in logged(caplog, "consume"))


class SpeechlessError(Exception):
    """An exception whose `__str__` method raises an error."""

    def __str__(self) -> str:
        raise ValueError


def test_consume_survives_handler_exception_whose_str_method_raises(storage: MeshStorage) -> None:
    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        if delivery.message.id == "m-1":
            raise SpeechlessError

    send(storage, 1, 2)
    consume_all(storage, handle, max_attempts=1)
    assert dead(storage).reason == "SpeechlessError: no text"


@pytest.mark.parametrize("how", ["its lease expired", "it was acknowledged or deleted"])
def test_lost_delivery_rolls_back_handler_writes_and_is_logged(
    storage: MeshStorage, raw: Raw, caplog: pytest.LogCaptureFixture, how: str
) -> None:
    effects = ["effect 2"] if how == "its lease expired" else []

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        uow.state.put(f"effect {delivery.attempts}", b"")
        if not effects:
            with storage.begin() as other:
                other.messages.delete(delivery.message.id)
        elif delivery.attempts == 1:
            raw.execute("UPDATE mesh_deliveries SET available_at = now()")

    send(storage, 1)
    consume_all(storage, handle, lease=timedelta(minutes=1))
    assert stored(storage) == effects
    (record,) = logged(caplog, "consume")
    assert (record["message_id"], record["attempts"]) == ("m-1", 1)
    assert f"lost, so its effects were rolled back: {how} before the handler finished" in record["message"]


def test_consume_skips_batch_deliveries_claimed_by_another_worker(storage: MeshStorage, raw: Raw) -> None:
    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        handled.append(delivery.message.id)
        if delivery.message.id == "m-4":
            stop.set()
            return
        # Simulate a claim of all deliveries by another worker.
        raw.execute("UPDATE mesh_deliveries SET token = token + 1")
        send(storage, 4)

    handled: list[str] = []
    stop = threading.Event()
    send(storage, 1, 2, 3)
    storage.consume("b", handle, batch=3, poll=0.02, stop=stop)
    assert handled == ["m-1", "m-4"]


def test_stopping_consumer_requeues_batch_even_if_one_message_was_deleted(storage: MeshStorage) -> None:
    stop = threading.Event()

    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        with storage.begin() as other:
            other.messages.delete("m-3")
        stop.set()

    send(storage, 1, 2, 3, 4, 5)
    storage.consume("b", handle, batch=5, stop=stop)
    assert (backlog(storage).due, backlog(storage).leased) == (3, 0)


def test_batch_leases_are_still_extended_after_one_lease_is_lost(storage: MeshStorage, raw: Raw) -> None:
    def end_of(number: int) -> Any:
        return raw.execute("SELECT available_at FROM mesh_deliveries WHERE message_id = %s", [f"m-{number}"]).fetchone()

    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        raw.execute("UPDATE mesh_deliveries SET available_at = now() WHERE message_id = 'm-77'")
        before = end_of(255)
        extended.append(eventually(lambda: end_of(255) != before))
        stop.set()

    extended, stop = list[bool](), threading.Event()
    send(storage, *range(256))
    storage.consume("b", handle, batch=256, lease=timedelta(seconds=1.5), stop=stop)
    assert extended == [True]


@pytest.mark.timing
def test_version_conflict_in_handler_is_not_reported_as_lost_lease(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    """The ORM session detects the version conflict only when the worker acknowledges the delivery."""

    def handle(uow: UnitOfWork, _: Delivery) -> None:
        entry = uow.session.get_one(StateEntry, "stock")
        entry.value = b"mine"
        with storage.begin() as other:
            other.state.put("stock", b"of somebody else")

    put(storage, "stock")
    send(storage, 1)
    consume_all(storage, handle, max_attempts=1)
    assert str(dead(storage).reason).startswith("ConflictError: ")
    (record,) = logged(caplog, "consume")
    assert (record["error"], record["dead"]) == ("ConflictError", True)
