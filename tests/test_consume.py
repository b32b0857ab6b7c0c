"""Workers in threads: how they end, outages, and what is no handler; what they promise is tested in tests/contract."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from functools import partial, wraps
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest
from psycopg.pq import TransactionStatus

from mesh_storage import (
    ClosedError,
    Delivery,
    InvalidInputError,
    MeshStorage,
    SchemaMismatchError,
    UnavailableError,
    UnitOfWork,
    schema,
)
from mesh_storage.sync.postgres.connection import ServerConnection
from tests.given import EMPTY, backlog, consume_all, dead, logged, send
from tests.processes import eventually


def test_while_the_server_is_away_it_waits_and_says_so_once(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "mesh_storage")
    send(storage, 1)
    acquire, attempts = storage._pool.acquire, itertools.count(1)

    def refused(*args: Any, **kwargs: Any) -> Any:
        if next(attempts) <= 5:
            raise UnavailableError("away", sqlstate="57P03")
        return acquire(*args, **kwargs)

    stop = threading.Event()
    monkeypatch.setattr(storage._pool, "acquire", refused)
    storage.consume("b", lambda _uow, _delivery: stop.set(), stop=stop)
    lost, back = logged(caplog, "consume")
    assert (lost["error"], lost["sqlstate"], lost["receiver"]) == ("UnavailableError", "57P03", "b")
    assert back["attempts"] == 5
    assert backlog(storage) == EMPTY


def test_it_ends_in_an_outage_before_a_failed_one_is_given_back(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        stop.set()
        monkeypatch.setattr(storage._pool, "acquire", refused)
        raise ValueError

    def refused(*_args: Any, **_given: Any) -> Any:
        raise UnavailableError("away", sqlstate="57P03")

    send(storage, 1)
    stop = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        threads.submit(storage.consume, "b", handle, lease=timedelta(hours=1), stop=stop).result(30)


@pytest.mark.parametrize("writes", [True, False])
def test_an_acknowledgement_whose_commit_was_lost_is_not_made_again(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch, writes: bool
) -> None:
    """The server committed, but the client does not know: by COMMIT, or by the acknowledgement if that is all."""

    def losing(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(connection: ServerConnection, *args: Any) -> Any:
            answer = method(connection, *args)
            committed = connection.pgconn.transaction_status == TransactionStatus.IDLE
            if committed and threading.get_ident() in workers and not lost:  # others commit too
                lost.append(True)
                connection.close()
                raise psycopg.OperationalError("connection lost")
            return answer

        return call

    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        handled.append(delivery.attempts)
        if writes:
            uow.state.put("a", b"")
        workers.add(threading.get_ident())

    handled: list[int] = []
    lost: list[bool] = []
    workers: set[int] = set()
    send(storage, 1)
    for name in ("run", "command"):
        monkeypatch.setattr(ServerConnection, name, losing(getattr(ServerConnection, name)))
    consume_all(storage, handle)
    assert (handled, lost) == ([1], [True])


@pytest.mark.one_server
def test_a_batch_whose_first_attempt_could_not_be_counted_does_not_wait_for_the_end_of_its_leases(
    storage: MeshStorage, mesh_storage_url: str
) -> None:
    with psycopg.connect(mesh_storage_url) as owner:
        owner.execute(
            "CREATE SEQUENCE counted; GRANT USAGE ON SEQUENCE counted TO PUBLIC;"
            "CREATE FUNCTION refuse_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
            " IF nextval('counted') = 1 THEN RAISE lock_not_available; END IF; RETURN NEW; END $$;"
            "CREATE TRIGGER refuse_once BEFORE UPDATE ON mesh_deliveries FOR EACH ROW"
            " WHEN (OLD.state = 'leased' AND NEW.state = 'leased' AND OLD.attempts < NEW.attempts)"
            " EXECUTE FUNCTION refuse_once()"
        )
    handled: list[str] = []
    stop = threading.Event()

    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        handled.append(delivery.message.id)
        if len(handled) == 3:
            stop.set()

    send(storage, 1, 2, 3)
    try:
        with ThreadPoolExecutor(1) as threads:
            working = threads.submit(storage.consume, "b", handle, batch=3, lease=timedelta(hours=1), stop=stop)
            try:
                assert eventually(stop.is_set, 10)
            finally:
                stop.set()
            working.result(30)
    finally:
        with psycopg.connect(mesh_storage_url) as owner:
            owner.execute("DROP FUNCTION refuse_once() CASCADE; DROP SEQUENCE counted")
    assert sorted(handled) == ["m-1", "m-2", "m-3"]


def test_an_error_that_will_not_pass_is_raised(storage: MeshStorage, mesh_storage_url: str) -> None:
    with psycopg.connect(mesh_storage_url) as connection:
        connection.execute("ALTER TABLE mesh_deliveries RENAME TO elsewhere")
    with pytest.raises(SchemaMismatchError):
        storage.consume("b", lambda *_: None)


def test_a_worker_ends_with_its_storage(mesh_storage_url: str) -> None:
    with ThreadPoolExecutor(1) as threads, MeshStorage.open(mesh_storage_url) as storage:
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
    with MeshStorage.open(mesh_storage_url) as storage:
        assert backlog(storage) == EMPTY


def test_an_interrupt_gives_back_what_is_in_hand(storage: MeshStorage) -> None:
    def handle(uow: UnitOfWork, _: Delivery) -> None:
        uow.state.put("effect", b"")
        raise KeyboardInterrupt

    send(storage, 1, 2)
    with pytest.raises(KeyboardInterrupt):
        storage.consume("b", handle, batch=2)
    assert (backlog(storage).due, backlog(storage).leased) == (2, 0)
    with storage.begin(read_only=True) as uow:
        assert uow.state.find("effect") is None


def test_no_thread_is_left_behind(storage: MeshStorage) -> None:
    send(storage, 1)
    stop = threading.Event()
    before = threading.active_count()
    storage.consume("b", lambda *_: stop.set(), stop=stop)
    assert threading.active_count() == before


# What is a handler


async def coroutine(*_: object) -> None:
    raise AssertionError("never awaited")


def lazy(uow: UnitOfWork, *_: object) -> Any:
    uow.state.put("never", b"")
    yield


class CoroutineHandler:
    """What is called as a coroutine function is, although it is none."""

    async def __call__(self, uow: UnitOfWork, delivery: Delivery) -> None:
        await coroutine(uow, delivery)


class LazyHandler:
    """What is called as a generator function is, although it is none."""

    __call__ = lazy


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (None, "handle must be a function"),
        (coroutine, "AsyncMeshStorage"),
        (CoroutineHandler(), "AsyncMeshStorage"),
        (lazy, "yield"),
        (partial(partial(lazy), more=1), "yield"),
        (partial(LazyHandler()), "yield"),
        (lambda _uow: None, r"called with \(uow, delivery\)"),
        (lambda _uow, _delivery, _service: None, r"called with \(uow, delivery\)"),
        (partial(divmod, 1), r"called with \(uow, delivery\)"),
    ],
)
def test_what_is_no_handler_is_refused_before_anything_is_claimed(
    storage: MeshStorage, function: Any, words: str
) -> None:
    send(storage, 1)
    with pytest.raises(InvalidInputError, match=words) as refused:
        storage.consume("b", function)
    assert refused.value.field == "handle"
    assert backlog(storage).due == 1


def test_run_refuses_a_generator_function(storage: MeshStorage) -> None:
    with pytest.raises(InvalidInputError, match="yield") as refused:
        storage.run(lazy)
    assert refused.value.field == "work"


PROMISES: dict[str, tuple[Callable[..., object], str]] = {
    "a generator": (lambda uow, *_: lazy(uow), "has done nothing yet"),
    "an expression": (lambda uow, *_: (uow.state.put(key, b"") for key in "ab"), "has done nothing yet"),
    "a map": (lambda uow, *_: map(uow.state.find, "ab"), "has done nothing yet"),
    "a generator of a decorator": (wraps(lazy)(lambda uow, *_: lazy(uow)), "has done nothing yet"),
    "a coroutine": (lambda uow, *_: coroutine(uow), "plain function to MeshStorage"),
    "a future": (lambda *_: Future[None](), "returned a Future"),
}


@pytest.mark.parametrize(("function", "words"), PROMISES.values(), ids=list(PROMISES))
def test_what_was_only_promised_is_not_committed(
    storage: MeshStorage, function: Callable[..., object], words: str
) -> None:
    send(storage, 1)
    consume_all(storage, function, max_attempts=1)
    assert words in str(dead(storage).reason)
    with pytest.raises(InvalidInputError, match=words):
        storage.run(function)


def test_a_generator_that_its_decorator_runs_is_a_handler(storage: MeshStorage) -> None:
    @wraps(lazy)
    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        list(lazy(uow, delivery))

    send(storage, 1)
    consume_all(storage, handle)
    assert backlog(storage) == EMPTY


# Reasons that cannot be stored as they are


def test_a_reason_that_the_encoding_of_the_database_lacks_ends_no_worker(mesh_storage_url: str) -> None:
    def handle(_uow: UnitOfWork, _delivery: Delivery) -> None:
        raise ValueError("5 \u20ac")

    with psycopg.connect(mesh_storage_url, autocommit=True) as admin:
        admin.execute("CREATE DATABASE latin1 ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
        try:
            url = urlsplit(mesh_storage_url)._replace(path="/latin1").geturl()
            schema.upgrade(url)
            with MeshStorage.open(url) as storage:
                send(storage, 1)
                consume_all(storage, handle, max_attempts=1)
                assert dead(storage).reason == "ValueError: 5 \\u20ac"
        finally:
            admin.execute("DROP DATABASE latin1 WITH (FORCE)")


class SpeechlessError(Exception):
    """An error without a text."""

    def __str__(self) -> str:
        raise ValueError


def test_the_handler_may_have_been_typed_into_a_shell(storage: MeshStorage, caplog: pytest.LogCaptureFixture) -> None:
    typed: dict[str, Any] = {"stop": threading.Event()}
    exec(compile("def handle(uow, delivery):\n    stop.set()\n    int('x')", "<stdin>", "exec"), typed)  # noqa: S102 - as a shell does
    send(storage, 1)
    storage.consume("b", typed["handle"], stop=typed["stop"])
    assert [record["raised_at"] for record in logged(caplog, "consume")] == ["<stdin>:3"]
    assert backlog(storage).delayed == 1


def test_an_error_without_a_text_stops_nothing(storage: MeshStorage) -> None:
    def handle(_: UnitOfWork, delivery: Delivery) -> None:
        if delivery.message.id == "m-1":
            raise SpeechlessError

    send(storage, 1, 2)
    consume_all(storage, handle, max_attempts=1)
    assert dead(storage).reason == "SpeechlessError: no text"
