"""Tests of consumers whose handlers run in several threads or tasks."""

import asyncio
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any

import psycopg
import pytest
from psycopg.pq import TransactionStatus
from sqlalchemy import event

from mesh_storage import Delivery, InvalidInputError, MeshStorage, Message, Settings, UnitOfWork
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.sync._postgres.connection import ServerConnection
from tests.support.helpers import EMPTY, backlog, consume_all, dead, executed, logged, refused, send, stored
from tests.support.processes import ROOT, eventually

DYING = """
import os, sys, threading, time
from mesh_storage import MeshStorage

def handle(uow, delivery):
    if delivery.message.id == "m-0":
        time.sleep(0.05)
        os._exit(9)
    time.sleep(0.1)
    uow.state.put(delivery.message.id, b"", if_version=0)

def stop_at_the_end():
    while storage.run(lambda uow: len(uow.messages.deliveries().items) > uow.messages.backlog().dead):
        time.sleep(0.05)
    stop.set()

storage, stop = MeshStorage.open(sys.argv[1]), threading.Event()
threading.Thread(target=stop_at_the_end, daemon=True).start()
storage.consume("b", handle, concurrency=20, max_attempts=3, poll=0.02, stop=stop)
"""


@pytest.mark.heavy
def test_message_that_crashes_workers_does_not_dead_letter_other_messages(
    storage: MeshStorage, mesh_storage_url: str
) -> None:
    send(storage, *range(10))
    with psycopg.connect(mesh_storage_url, autocommit=True) as raw:
        for deaths in range(1, 5):
            status = subprocess.run([sys.executable, "-c", DYING, mesh_storage_url], cwd=ROOT, check=False).returncode
            assert status == (9 if deaths < 4 else 0)
            assert raw.execute("SELECT FROM mesh_deliveries WHERE attempts > %s", [deaths]).fetchall() == []
            raw.execute("UPDATE mesh_deliveries SET available_at = now()")
    with storage.begin() as uow:
        assert (uow.state.count(), [each.message.id for each in uow.messages.dead().items]) == (9, ["m-0"])


@pytest.mark.heavy
def test_consume_runs_1000_concurrent_handlers_on_ten_connections(storage: MeshStorage, mesh_storage_url: str) -> None:
    fleet = [f"device-{number}" for number in range(1000)]
    with storage.begin() as uow:
        for name in ("first", "second"):
            uow.messages.send(Message(id=name, from_node="a", to_node="all", content=b""), receivers=fleet, key="k")
    opened: list[object] = []

    async def main() -> None:
        together, stop, done = asyncio.Barrier(len(fleet)), asyncio.Event(), Counter[str]()

        async def handle(uow: AsyncUnitOfWork, delivery: Delivery) -> None:
            assert done[delivery.receiver] == (delivery.message.id == "second")
            await together.wait()
            await uow.messages.ack(delivery, result=b"ok")
            done[delivery.receiver] += 1
            if done.total() == 2 * len(fleet):
                stop.set()

        # A handler that timed out waiting for a connection would be retried, and wait at the barrier alone.
        settings = Settings(url=mesh_storage_url, pool_timeout=120)
        async with AsyncMeshStorage.open(settings=settings) as crowded, asyncio.timeout(120):
            event.listen(crowded._pool._engine, "connect", lambda connection, _: opened.append(connection))
            await crowded.consume(fleet, handle, concurrency=len(fleet), lease=600, stop=stop)

    asyncio.run(main())
    assert len(opened) <= 10
    assert {each.state for each in storage.run(lambda uow: uow.messages.results("second", limit=1000)).items} == {
        "done"
    }


@pytest.mark.timing
def test_idle_consumers_share_one_poll_query_and_wake_on_commit() -> None:
    """This test uses a dedicated server, because a commit in any database wakes the waiting consumers."""
    stop, handled = threading.Event(), threading.Semaphore(0)

    def is_quiet() -> bool:
        return len(sent) > 8 and all("pg_postmaster_start_time()), clock_timestamp()" in each for each in sent[-8:])

    def lead() -> None:
        with storage.lease("leader", b"next", ttl=600, wait=60):
            handled.release()

    with MeshStorage.open("memory:") as storage, ThreadPoolExecutor(4) as threads, ExitStack() as stack:
        stack.callback(stop.set)
        storage.run(lambda uow: uow.state.put("leader", b"first", ttl=600))
        mirror = stack.enter_context(storage.mirror("runtime_config", "nodes"))
        waiting = [threads.submit(storage.consume, name, lambda *_: handled.release(), stop=stop) for name in "bcd"]
        waiting.append(threads.submit(lead))
        sent = stack.enter_context(executed())
        assert eventually(is_quiet)
        begun, asked = time.monotonic(), len(sent)
        assert eventually(lambda: len(sent) > asked + 4)
        # Without a shared poll, the five waiters would send five queries at the same time.
        assert time.monotonic() - begun > 0.5
        assert eventually(lambda: is_quiet() and mirror.age < 1.5)
        storage.run(lambda uow: uow.runtime_config.put("k", 1))
        assert mirror.wait(10)
        send(storage, 1, delay=1.5)  # No transaction commits when the message becomes due or when the lease expires.
        assert handled.acquire(timeout=10)
        storage.run(lambda uow: uow.state.put("leader", b"first", ttl=1.5))
        assert handled.acquire(timeout=10)
        stop.set()
        assert [each.result(30) for each in waiting] == [None] * 4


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
