"""Tests of worker shutdown and handler validation in the sync API; see test_consumer.py for delivery guarantees."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial, wraps
from typing import Any

import psycopg
import pytest
from psycopg.pq import TransactionStatus

from mesh_storage import Delivery, InvalidInputError, MeshStorage, UnitOfWork
from mesh_storage.sync._postgres.connection import ServerConnection
from tests.support.helpers import EMPTY, backlog, consume_all, dead, logged, refused, send, stored


@pytest.fixture
def no_scan_backoff() -> None:
    """Keep the backoff after a slow scan, which concurrent consumers meet in production."""


@pytest.mark.parametrize("writes", [True, False])
def test_handler_is_not_rerun_when_commit_response_is_lost(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch, writes: bool
) -> None:
    """The server commits, but the client loses the response to COMMIT (or to the ack, if there is no other write)."""

    def losing(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(connection: ServerConnection, *args: Any) -> Any:
            answer = method(connection, *args)
            committed = connection.pgconn.transaction_status == TransactionStatus.IDLE
            # Other threads commit too, so close only a worker's connection.
            if committed and threading.get_ident() in workers and not lost:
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


def test_keyboard_interrupt_in_handler_requeues_claimed_deliveries(storage: MeshStorage) -> None:
    def handle(uow: UnitOfWork, _: Delivery) -> None:
        uow.state.put("effect", b"")
        raise KeyboardInterrupt

    send(storage, 1, 2)
    with pytest.raises(KeyboardInterrupt):
        storage.consume("b", handle, batch=2)
    assert (backlog(storage).due, backlog(storage).leased) == (2, 0)
    assert stored(storage) == []


def test_consume_leaves_no_threads_running_after_it_returns(storage: MeshStorage) -> None:
    send(storage, 1)
    stop = threading.Event()
    before = threading.active_count()
    storage.consume("b", lambda *_: stop.set(), stop=stop)
    assert threading.active_count() == before


# Handler validation


async def coroutine(*_: object) -> None:
    raise AssertionError("never awaited")


def lazy(uow: UnitOfWork, *_: object) -> Any:
    uow.state.put("never", b"")
    yield


class CoroutineHandler:
    """A callable object whose `__call__` method is a coroutine function."""

    async def __call__(self, uow: UnitOfWork, delivery: Delivery) -> None:
        await coroutine(uow, delivery)


class LazyHandler:
    """A callable object whose `__call__` method is a generator function."""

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
def test_consume_rejects_invalid_handler_before_claiming_deliveries(
    storage: MeshStorage, function: Any, words: str
) -> None:
    send(storage, 1)
    with refused("handle", match=words):
        storage.consume("b", function)
    assert backlog(storage).due == 1


@pytest.mark.parametrize(("function", "words"), [(lazy, "yield"), (coroutine, "AsyncMeshStorage")])
def test_run_rejects_generator_and_coroutine_functions_before_starting_transaction(
    storage: MeshStorage, function: Any, words: str
) -> None:
    storage.close()  # The storage is closed, so starting a transaction would raise a different error.
    with refused("work", match=words):
        storage.run(function)


PROMISES: dict[str, tuple[Callable[..., object], str]] = {
    "a generator": (lambda uow, *_: lazy(uow), "has done nothing yet"),
    "an expression": (lambda uow, *_: (uow.state.put(key, b"") for key in "ab"), "has done nothing yet"),
    "a map": (lambda uow, *_: map(uow.state.find, "ab"), "has done nothing yet"),
    "a generator of a decorator": (wraps(lazy)(lambda uow, *_: lazy(uow)), "has done nothing yet"),
    "a coroutine": (lambda uow, *_: coroutine(uow), "plain function to MeshStorage"),
    "a future": (lambda *_: Future[None](), "returned a Future"),
}


@pytest.mark.parametrize(("function", "words"), PROMISES.values(), ids=list(PROMISES))
def test_run_and_consume_reject_functions_returning_lazy_iterator_or_future(
    storage: MeshStorage, function: Callable[..., object], words: str
) -> None:
    send(storage, 1)
    consume_all(storage, function, max_attempts=1)
    assert words in str(dead(storage).reason)
    with pytest.raises(InvalidInputError, match=words):
        storage.run(function)


def test_consume_accepts_generator_wrapped_by_decorator_that_exhausts_it(storage: MeshStorage) -> None:
    @wraps(lazy)
    def handle(uow: UnitOfWork, delivery: Delivery) -> None:
        list(lazy(uow, delivery))

    send(storage, 1)
    consume_all(storage, handle)
    assert backlog(storage) == EMPTY


def test_consume_logs_failure_location_for_handler_defined_in_repl(
    storage: MeshStorage, caplog: pytest.LogCaptureFixture
) -> None:
    typed: dict[str, Any] = {"stop": threading.Event()}
    # simulates a REPL
    exec(compile("def handle(uow, delivery):\n    stop.set()\n    int('x')", "<stdin>", "exec"), typed)  # noqa: S102
    send(storage, 1)
    storage.consume("b", typed["handle"], stop=typed["stop"])
    assert [record["raised_at"] for record in logged(caplog, "consume")] == ["<stdin>:3"]
    assert backlog(storage).delayed == 1
