"""Every lock wait of an application's migration has a limit, and migrators do not deadlock with index builds."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from alembic import command

from mesh_storage import StorageTimeoutError
from mesh_storage.schema.migrations import app_retries, runner
from tests.schema.alembic_environment import Environment, engine_of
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
