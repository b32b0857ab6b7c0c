"""A connection whose waits are limited: what is used of psycopg, and what an interrupted or silent server leaves."""

from __future__ import annotations

import inspect
import os
import re
import signal
import threading
import time
from collections.abc import Iterator

import psycopg
import pytest
from psycopg import waiting

from mesh_storage.aio.postgres.deadline_connection import AsyncDeadlineConnection
from mesh_storage.sync.postgres import deadline_connection
from mesh_storage.sync.postgres.connection import ServerConnection
from mesh_storage.sync.postgres.deadline_connection import DeadlineConnection


@pytest.fixture
def connection(mesh_storage_url: str) -> Iterator[DeadlineConnection]:
    made = DeadlineConnection.connect(mesh_storage_url, autocommit=True)
    yield made
    made.close()


@pytest.mark.parametrize(
    ("ours", "theirs"), [(DeadlineConnection, psycopg.Connection), (AsyncDeadlineConnection, psycopg.AsyncConnection)]
)
def test_psycopg_waits_as_it_did_when_this_was_written(ours: type, theirs: type) -> None:
    names = ["self", "gen", "interval", "timeout"]
    assert list(inspect.signature(theirs.wait).parameters) == names  # type: ignore[attr-defined]
    assert list(inspect.signature(ours.wait).parameters) == names  # type: ignore[attr-defined]
    for function in (waiting.wait_selector, waiting.wait_async):
        assert list(inspect.signature(function).parameters) == ["gen", "fileno", "interval", "timeout"]


def test_a_limit_of_one_answer_is_for_each_statement(connection: DeadlineConnection) -> None:
    connection.response_timeout = 0.5
    for _ in range(3):
        connection.execute("SELECT pg_sleep(0.3)")
    with pytest.raises(psycopg.errors.QueryCanceled):
        connection.execute("SELECT pg_sleep(30)")


@pytest.mark.parametrize("silent", [False, True])
def test_an_interrupt_returns_within_a_second(connection: DeadlineConnection, silent: bool) -> None:
    def interrupt() -> None:
        active = "SELECT FROM pg_stat_activity WHERE pid = %s AND state = 'active'"
        while not observer.execute(active, [pid]).fetchall():
            pass
        time.sleep(0.2)  # The statement was sent; nothing tells from outside that the wait for it has begun.
        if silent:
            os.kill(pid, signal.SIGSTOP)
        times.append(time.monotonic())
        signal.pthread_kill(main, signal.SIGINT)

    times: list[float] = []
    main = threading.get_ident()
    with psycopg.connect(connection.info.dsn, autocommit=True) as observer:
        pid = connection.info.backend_pid
        thread = threading.Thread(target=interrupt)
        thread.start()
        try:
            with pytest.raises(KeyboardInterrupt):
                connection.execute("SELECT pg_sleep(30)")
            assert time.monotonic() - times[0] < 1
        finally:
            thread.join()
            os.kill(pid, signal.SIGCONT)
    assert connection.cancelled
    assert bool(connection.closed) == silent


@pytest.mark.parametrize("by_itself_ms", [0, 1, 30_000])
@pytest.mark.parametrize(
    ("sql", "sqlstate"),
    [
        (b"SELECT repeat('x', 5000000)", None),
        (b"SELECT 1 / 0", b"22012"),
        (b"INSERT INTO twice VALUES (1), (1) RETURNING 1", b"23505"),  # the rows come before the error
        (b"SELECT pg_terminate_backend(pg_backend_pid())", b"57P01"),
    ],
)
def test_an_answer_is_the_last_result_however_long_a_thread_waits_by_itself(
    connection: DeadlineConnection,
    monkeypatch: pytest.MonkeyPatch,
    by_itself_ms: int,
    sql: bytes,
    sqlstate: bytes | None,
) -> None:
    connection.execute("CREATE TABLE twice (number int UNIQUE INITIALLY DEFERRED)")
    monkeypatch.setattr(deadline_connection, "MAY_BLOCK_MS", by_itself_ms)
    connection.pgconn.send_query_params(sql, None)
    assert connection.answer().error_field(psycopg.pq.DiagnosticField.SQLSTATE) == sqlstate
    assert connection.pgconn.transaction_status in (deadline_connection.IDLE, deadline_connection.LOST)


def test_an_interrupt_cancels_the_statement_that_a_thread_waits_for_by_itself(connection: DeadlineConnection) -> None:
    class Interrupted:
        def poll(self, _: int) -> None:
            raise KeyboardInterrupt

    with psycopg.connect(connection.info.dsn, autocommit=True) as observer:
        connection.pgconn.send_query_params(b"SELECT pg_sleep(30)", None)
        asleep = "SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'PgSleep'"
        while not observer.execute(asleep, [connection.info.backend_pid]).fetchall():
            pass
    connection._poll = Interrupted()
    with pytest.raises(KeyboardInterrupt):
        connection.answer()
    assert connection.cancelled
    assert connection.pgconn.transaction_status == deadline_connection.IDLE


def test_our_connections_take_no_name_of_psycopg_by_accident(mesh_storage_url: str) -> None:
    with psycopg.connect(mesh_storage_url) as plain:
        theirs = {name for name in dir(plain) if not name.startswith("__")}
    ours = {name for kind in (DeadlineConnection, ServerConnection) for name in vars(kind)}
    for kind in (DeadlineConnection, ServerConnection):
        ours |= set(re.findall(r"self\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(kind)))
    assert ours & theirs == {"_deallocate", "_start_query", "close", "cursor_factory", "wait"}
