"""Tests of migrations that wait for locks on busy tables."""

import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import psycopg
import pytest
from alembic import command

from mesh_storage import StorageTimeoutError, schema
from mesh_storage.schema.migrations import app_retries, runner
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.platforms import needs_posix
from tests.support.processes import ROOT, eventually
from tests.support.schema_helpers import execute, rows

WAITING = "SELECT FROM pg_locks WHERE relation = 'sites'::regclass AND NOT granted"
ADD_COLUMN = "ALTER TABLE sites ADD name text"
BUILD_INDEX = "CREATE INDEX CONCURRENTLY sites_id_idx ON sites (id)"
UPGRADE = """
import sys
from alembic import command, config
from sqlalchemy import MetaData

settings = config.Config(attributes={"url": sys.argv[2], "given": {"metadata": MetaData()}})
settings.set_main_option("script_location", sys.argv[1])
command.upgrade(settings, "head")
"""

WRITERS, HOLD_S = 8, 0.15
WITHIN_S = 60
"""The time limit for one revision, which only a starved one exceeds. The total depends on the machine's load."""
LONGEST_S = 1.0
"""The longest time that a migration may block a writer."""
INSERTS = (
    "INSERT INTO mesh_state (key, value) VALUES ({number}, '')",
    "INSERT INTO mesh_runtime_config (key, value) VALUES ({number}, '1')",
    "INSERT INTO mesh_routing_table (destination, route) VALUES ({number}, '1')",
    "INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp) VALUES ({number}, 'a', 'b', '', 1)",
    "INSERT INTO nodes (node_id, node_name, ip_address) VALUES ('node_' || lpad({number}, 26, '0'), {number}, '::1')",
    "INSERT INTO mesh (mesh_id, mesh_name) VALUES ('mesh_' || lpad({number}, 26, '0'), {number})",
)
"""Inserts in the style of the legacy Go service, which are valid at every revision."""


@pytest.fixture
def environment(mesh_storage_url: str, tmp_path: Path) -> Environment:
    execute(mesh_storage_url, "CREATE TABLE sites (id int)", "CREATE TABLE gate ()")
    return Environment(tmp_path / "migrations")


def in_autocommit_block(*statements: str) -> str:
    return "with op.get_context().autocommit_block():" + "".join(f"\n        op.execute({s!r})" for s in statements)


def upgrade(environment: Environment, url: str, mode: str, isolation_level: str = "READ COMMITTED") -> None:
    if mode == "url":
        environment.upgrade(url)
        return
    engine = engine_of(url, isolation_level=isolation_level)
    with engine.begin() if mode == "transaction" else engine.connect() as connection:
        command.upgrade(environment.config(connection=connection), "head")


@pytest.mark.parametrize(
    ("mode", "revision"),
    [
        ("url", in_autocommit_block("SELECT 1", "INSERT INTO sites VALUES (1)", f"/* CONCURRENTLY */ {ADD_COLUMN}")),
        ("url", in_autocommit_block("BEGIN", "INSERT INTO sites VALUES (1)", ADD_COLUMN, "COMMIT")),
        ("connection", in_autocommit_block("INSERT INTO sites VALUES (1)", BUILD_INDEX, ADD_COLUMN)),
        ("connection", f"op.execute('INSERT INTO sites VALUES (1); {ADD_COLUMN}')"),
        ("transaction", f"op.execute('INSERT INTO sites VALUES (1); {ADD_COLUMN}')"),
    ],
    ids=["autocommit", "explicit transaction", "caller's autocommit", "caller's connection", "caller's transaction"],
)
def test_migration_waiting_for_lock_lets_readers_through_and_retries(
    mesh_storage_url: str, environment: Environment, mode: str, revision: str
) -> None:
    environment.revise(revision)
    with ThreadPoolExecutor(1) as threads, psycopg.connect(mesh_storage_url) as report:
        report.execute("LOCK TABLE sites IN ACCESS SHARE MODE")
        upgrading = threads.submit(upgrade, environment, mesh_storage_url, mode)
        assert eventually(lambda: bool(rows(mesh_storage_url, WAITING)), 20)
        execute(mesh_storage_url, "SET lock_timeout = '3s'", "SELECT FROM sites")
        report.commit()
        upgrading.result(30)
    assert rows(mesh_storage_url, "SELECT id, name FROM sites") == [(1, None)]


@pytest.mark.parametrize(("statement", "message"), [(ADD_COLUMN, "lock"), (BUILD_INDEX, "sites_id_idx.*invalid index")])
def test_migration_statement_in_autocommit_block_times_out_on_lock(
    mesh_storage_url: str, environment: Environment, monkeypatch: pytest.MonkeyPatch, statement: str, message: str
) -> None:
    monkeypatch.setattr(runner, "RETRY_PERIOD_S", 0.1)
    environment.revise(in_autocommit_block(statement))
    with psycopg.connect(mesh_storage_url) as writer:
        writer.execute("INSERT INTO sites VALUES (1)")
        with pytest.raises(StorageTimeoutError, match=message):
            environment.upgrade(mesh_storage_url)


@pytest.mark.parametrize(
    ("statement", "timeout_ms"),
    [
        ("-- why\n create unique\nindex concurrently a ON b (c)", 300_000),
        ("DROP INDEX CONCURRENTLY a", 300_000),
        ("REINDEX (VERBOSE) TABLE CONCURRENTLY a", 300_000),
        ("ALTER TABLE a DETACH PARTITION b CONCURRENTLY", 300_000),
        ("VACUUM ANALYZE a;", 300_000),
        ("CALL backfill()", 5000),
        ("DO $$ BEGIN UPDATE a SET b = 1; COMMIT; END $$", 5000),
        ("DO $$ BEGIN ALTER TABLE a ADD b int; END $$", None),
        ("VACUUM (FULL) a", None),
        ('REINDEX INDEX "concurrently"', None),
        ("REINDEX (CONCURRENTLY false) TABLE a", None),
        ("REFRESH MATERIALIZED VIEW CONCURRENTLY a", None),
        ("DO $$ BEGIN CALL backfill(); END $$", 5000),
        ("DO 'BEGIN UPDATE a SET n = n + 1; COMMIT; END'", 5000),
        ("BEGIN; UPDATE a SET n = n + 1; END; ALTER TABLE a ADD m int", 5000),
        ("COMMENT ON TABLE a IS 'CREATE INDEX CONCURRENTLY; COMMIT'", None),
    ],
)
def test_non_retryable_migration_statements_get_single_attempt_timeout(statement: str, timeout_ms: int | None) -> None:
    assert app_retries.single_attempt_timeout_ms(statement) == timeout_ms


@contextmanager
def first_migrator(environment: Environment, url: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a migrator that builds an index concurrently as soon as a second migrator polls for the migration lock."""
    environment.revise(in_autocommit_block("SELECT FROM gate", BUILD_INDEX))
    polling = """
        SELECT FROM pg_stat_activity
        WHERE datname = current_database() AND pid <> pg_backend_pid() AND query LIKE 'SELECT pg_%advisory%'
    """
    arguments = [sys.executable, "-c", UPGRADE, environment.directory, url]
    with psycopg.connect(url) as gate, ThreadPoolExecutor(1) as threads:
        gate.execute("LOCK TABLE gate")
        with subprocess.Popen(arguments, cwd=ROOT) as process:
            try:
                assert eventually(lambda: bool(rows(url, WAITING.replace("sites", "gate"))), 60)
                threads.submit(lambda: (eventually(lambda: len(rows(url, polling)) == 2, 20), gate.commit()))
                yield process
            finally:
                process.kill()


@pytest.mark.heavy
@pytest.mark.parametrize("mode", ["url", "connection", "transaction"])
def test_second_migrator_waits_for_a_concurrent_index_build(
    mesh_storage_url: str, environment: Environment, mode: str
) -> None:
    with first_migrator(environment, mesh_storage_url) as first:
        try:
            upgrade(environment, mesh_storage_url, mode)
        except StorageTimeoutError:  # In rare cases, the index build waits for the snapshot of one poll.
            if mode != "transaction":
                raise
        assert first.wait(30) == 0
    assert rows(mesh_storage_url, "SELECT version_num FROM alembic_version") == [("0001",)]


@pytest.mark.heavy
def test_second_migrator_aborts_when_index_build_waits_for_its_snapshot(
    mesh_storage_url: str, environment: Environment
) -> None:
    with first_migrator(environment, mesh_storage_url) as first:
        with pytest.raises(StorageTimeoutError, match="index build is waiting for this connection's transaction"):
            upgrade(environment, mesh_storage_url, "transaction", "REPEATABLE READ")
        assert first.wait(30) == 0


def test_callers_lock_timeout_limits_the_wait_for_another_migrator(
    mesh_storage_url: str, environment: Environment
) -> None:
    with psycopg.connect(mesh_storage_url, autocommit=True) as other:
        other.execute("SELECT pg_advisory_lock(%s)", [runner.ADVISORY_LOCK])
        with pytest.raises(StorageTimeoutError, match="another process has been migrating"):
            upgrade(environment, f"{mesh_storage_url}&options=-clock_timeout%3D100", "transaction")


def timed(connection: psycopg.Connection[Any], sql: str) -> float:
    """Execute a statement, and return its server-side duration in seconds, including triggers."""
    # Both statements are sent in one message, and statement_timestamp() is the time when that message arrived.
    [(took,)] = connection.execute(f"{sql}; SELECT clock_timestamp() - statement_timestamp()".encode()).set_result(1)
    return took.total_seconds()


class Writers:
    """Threads that write to six tables in each transaction, starting at different tables."""

    def __init__(self, url: str) -> None:
        self._url, self._numbers, self._over = url, count(), threading.Event()
        self._waits: SimpleQueue[tuple[int, float]] = SimpleQueue()
        """The server-side duration of each transaction's statements, which excludes client-side delays."""

    def write(self, turn: int) -> int:
        """Write until stopped, and return the number of transactions."""
        with psycopg.connect(self._url, prepare_threshold=None) as connection:
            for written in count():
                if self._over.is_set():
                    return written
                waited, number = 0.0, f"'{next(self._numbers)}'"
                for insert in (*INSERTS[turn % 6 :], *INSERTS[: turn % 6]):
                    waited += timed(connection, insert.format(number=number))
                    time.sleep(HOLD_S / 6)
                self._waits.put((turn, waited + timed(connection, "COMMIT")))
                time.sleep(HOLD_S / 4)
        raise AssertionError("it is never over by itself")

    def longest_wait(self) -> float:
        """Wait for each writer to finish its current transaction, then return the longest wait since the last call."""
        waits = [self._waits.get()[1] for _ in range(self._waits.qsize())]
        unfinished = set(range(WRITERS))
        while unfinished:
            turn, waited = self._waits.get(timeout=WITHIN_S)
            unfinished.discard(turn)
            waits.append(waited)
        return max(waits)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the writers for the duration of the block."""
        with ThreadPoolExecutor(WRITERS) as threads:
            running = [threads.submit(self.write, turn) for turn in range(WRITERS)]
            try:
                yield
            finally:
                self._over.set()
                self.written = sum(each.result() for each in running)


@pytest.mark.heavy
@needs_posix("its time limits, which Wine exceeds")
def test_migrations_block_concurrent_writers_for_less_than_one_second(url: str) -> None:
    """Run this test with `-rP` to see the measurements."""
    schema.upgrade(url, "0001")
    writers = Writers(url)
    up = [(former, revision, partial(schema.upgrade, url)) for former, revision in pairwise(schema.revisions())]
    down = [(revision, former, partial(schema.downgrade, url=url)) for former, revision, _ in reversed(up)]
    with writers.running():
        for steps in (up, down):
            for former, revision, migrate in steps:
                began = time.monotonic()
                migrate(revision)
                longest = writers.longest_wait()
                print(
                    f"from {former} to {revision}: longest wait {longest:.2f} s, after {time.monotonic() - began:.1f} s"
                )
                assert longest < LONGEST_S, f"the revision after {min(former, revision)} holds writers up"
                assert time.monotonic() - began < WITHIN_S
    assert rows(url, "SELECT count(*) FROM mesh_state") == [(writers.written,)]
