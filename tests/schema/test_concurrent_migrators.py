"""Tests that concurrent, blocked or killed migrations report why they stopped, and that a rerun completes."""

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import psycopg
import pytest
import sqlalchemy
from psycopg.conninfo import make_conninfo
from sqlalchemy import event

from mesh_storage import MeshStorageError, StorageTimeoutError, UnavailableError, schema
from mesh_storage._postgres.connect.target import Server
from mesh_storage.schema import deploy
from mesh_storage.schema.migrations import ops, runner
from mesh_storage.testing import Databases
from tests.backup.helpers import SYSTEM_15, system_server
from tests.schema import legacy
from tests.support.platforms import needs_posix
from tests.support.processes import eventually, start_alembic
from tests.support.schema_helpers import acting_as, downgrade, execute, new_role, preset, rows, run_alembic, server

EVERY = int(os.environ.get("KILL_EVERY", "24"))
"""The number of statements between the points at which a migration is killed. `make test-all` uses 12."""
INSERT = "INSERT INTO mesh_state (key, value) VALUES ('held', '')"
# Each case has a revision, a statement that holds locks the next revision needs, and the statement that waits.
WAITS = {
    "in a transaction": ("0008", "ALTER TABLE mesh_routing_table SET (fillfactor = 90)", "ALTER TABLE"),
    "beside the traffic": ("0006", INSERT, "CREATE INDEX"),
}
WAITING = (
    "FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock' AND query ~ '^{}.* mesh_'"
)
TURNS = """
    FROM pg_locks WHERE locktype = 'advisory'
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""
"""Selects the sessions that hold or wait for the migration lock."""
INDEXING = "SELECT FROM pg_stat_progress_create_index WHERE datname = current_database()"


def invalid(url: str) -> list[str]:
    """Return the names of invalid indexes and constraints."""
    return [row[2] for row in legacy.structure(url) if row[0] != "column" and row[-1] is False]


def at_head(url: str) -> None:
    assert rows(url, "SELECT version_num FROM mesh_revision") == [(schema.head(),)]
    assert invalid(url) == []


@pytest.mark.heavy
def test_only_one_of_five_concurrent_upgrades_applies_migrations(legacy_url: str) -> None:
    before = legacy.rows(legacy_url)
    with ThreadPoolExecutor(5) as threads:
        running = [start_alembic(legacy_url, "upgrade", "head") for _ in range(5)]
        done = sorted(
            log.count("Running upgrade") for _, log in threads.map(subprocess.Popen[str].communicate, running)
        )
    assert done == [0, 0, 0, 0, len(schema.revisions())]
    at_head(legacy_url)
    assert legacy.rows(legacy_url) == before


def test_upgrade_times_out_waiting_for_migration_lock(legacy_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "MIGRATION_LOCK_TIMEOUT_S", 0.5)
    with (
        runner.migration_lock(server(legacy_url).connect),
        pytest.raises(StorageTimeoutError, match="another process has been migrating"),
    ):
        schema.upgrade(legacy_url)


@pytest.mark.heavy
def test_upgrade_times_out_on_table_lock_and_names_blocking_session(
    legacy_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    schema.upgrade(legacy_url, "0001")
    before = legacy.structure(legacy_url)
    monkeypatch.setattr(runner, "RETRY_PERIOD_S", 1.0)
    named = r"could not lock mesh_messages, .*: server process \d+ \('holder'\)"
    with psycopg.connect(legacy_url, application_name="holder") as holder:
        holder.execute("SELECT FROM mesh_messages LIMIT 1")
        with pytest.raises(StorageTimeoutError, match=named):
            schema.upgrade(legacy_url)
    assert legacy.structure(legacy_url) == before
    schema.upgrade(legacy_url)
    at_head(legacy_url)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("revision", "table"), [("0010", "mesh_runtime_config"), ("0004", "nodes"), ("0003", "routes"), ("0001", "mesh")]
)
def test_upgrade_restores_objects_dropped_by_interrupted_downgrade(
    url: str, monkeypatch: pytest.MonkeyPatch, revision: str, table: str
) -> None:
    schema.upgrade(url)
    before = legacy.structure(url)
    schema.downgrade(revision, url)
    monkeypatch.setattr(runner, "RETRY_PERIOD_S", 0.5)
    with psycopg.connect(url) as holder:
        holder.execute(f"SELECT FROM {table}".encode())
        with pytest.raises(StorageTimeoutError, match=table):
            schema.downgrade("base" if revision == "0001" else "0002", url)
    assert rows(url, "SELECT version_num FROM mesh_revision") == [(revision,)]
    schema.upgrade(url)
    assert legacy.structure(url) == before


def test_migration_lock_check_detects_lost_lock(url: str) -> None:
    with runner.migration_lock(server(url).connect) as check:
        check()
        execute(url, f"SELECT pg_terminate_backend(pid) {TURNS}")
        with pytest.raises(psycopg.OperationalError):
            check()


def run_until(url: str, statement: int, when: str, seen: Any) -> None:
    """Upgrade in a child process that kills itself at the given statement. `seen` is a shared counter."""

    def count(*_: Any) -> None:
        seen.value += 1
        if seen.value == statement:
            os.kill(os.getpid(), signal.SIGKILL)

    event.listen(sqlalchemy.Engine, f"{when}_cursor_execute", count)
    schema.upgrade(url)


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("when", "first", "step"),
    [
        ("before", 1, EVERY),
        ("after", 7, EVERY),
        pytest.param("after", 100, 250, marks=pytest.mark.guarantee(name="killed migration")),
    ],
)
@needs_posix("fork and SIGKILL")
def test_upgrade_completes_after_previous_attempt_was_killed_at_any_statement(
    mesh_storage_databases: Databases, when: str, first: int, step: int
) -> None:
    """Killing before a statement covers the gap between revisions. Killing after one covers uncommitted work."""
    stopped_at = set()

    def migrate(statement: int) -> int:
        """Upgrade a new database, killed at `statement` unless that is 0, and return the number of statements run."""
        with mesh_storage_databases.fresh(with_schema=False) as url:
            with psycopg.connect(url) as connection:
                legacy.create(connection)
                legacy.fill(connection)
            fork = multiprocessing.get_context("fork")
            before, seen = legacy.rows(url), fork.Value("i", 0)
            process = fork.Process(target=run_until, args=[url, statement, when, seen])
            process.start()
            process.join(60)
            assert process.exitcode == (-signal.SIGKILL if statement else 0)
            if legacy.exists(url, "mesh_revision"):
                stopped_at.update(rows(url, "SELECT max(version_num) FROM mesh_revision"))
            schema.upgrade(url)
            at_head(url)
            assert legacy.rows(url) == before
            return seen.value

    statements = migrate(0)
    assert statements > 60
    for statement in range(first, statements + 1, step):
        assert migrate(statement) == statement
    assert len(stopped_at) > (len(schema.revisions()) // 2 if step == EVERY else 2)


@pytest.mark.heavy
@pytest.mark.guarantee(name="killed migration")
def test_upgrade_rebuilds_invalid_index_left_by_killed_migration(legacy_url: str) -> None:
    before = legacy.rows(legacy_url)
    schema.upgrade(legacy_url, "0006")
    with ready_to_upgrade(legacy_url) as killed, psycopg.connect(legacy_url) as holder:
        holder.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        # This snapshot keeps every concurrent index build in the database from finishing.
        holder.execute("SELECT FROM regions")
        print(file=killed.stdin, flush=True)
        assert eventually(lambda: bool(rows(legacy_url, f"{INDEXING} AND phase = 'waiting for old snapshots'")))
        killed.kill()
        killed.communicate()
        assert eventually(lambda: not rows(legacy_url, f"SELECT {TURNS}"), 30), "the lock of the dead migrator stays"
        assert eventually(lambda: not rows(legacy_url, INDEXING), 30), "the statement of the dead migrator goes on"
        assert len(invalid(legacy_url)) == 1
        holder.rollback()
    run_alembic(legacy_url, "upgrade", "head")
    at_head(legacy_url)
    assert legacy.rows(legacy_url) == before


@pytest.mark.heavy
@pytest.mark.parametrize("superuser", [True, False])
def test_index_migration_fails_on_old_transaction_and_waits_for_recent_one(
    legacy_url: str, monkeypatch: pytest.MonkeyPatch, superuser: bool
) -> None:
    """This also holds for a role that cannot see the start times of other roles' transactions."""
    schema.upgrade(legacy_url, "0006")
    owned = (*legacy.TABLES, *legacy.OTHER_TABLES, "mesh_consensus_log_stale", "mesh_alembic_version", "mesh_revision")
    rights = ("GRANT CREATE ON SCHEMA public TO", *(f"ALTER TABLE {table} OWNER TO" for table in owned))
    with new_role(legacy_url, *rights) as role:
        url = legacy_url if superuser else acting_as(legacy_url, role)
        with psycopg.connect(legacy_url, application_name="nightly report") as holder, monkeypatch.context() as patient:
            patient.setattr(ops, "OLD_TRANSACTION_S", 1)
            patient.setattr(runner, "RETRY_PERIOD_S", 0.5)
            holder.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            holder.execute("SELECT FROM regions")
            time.sleep(1.1)
            with pytest.raises(StorageTimeoutError, match="'nightly report'"):
                schema.upgrade(url)
        assert invalid(legacy_url) == []
        with psycopg.connect(legacy_url) as holder:
            holder.execute(INSERT)
            threading.Timer(1.5, holder.rollback).start()
            schema.upgrade(url)
    at_head(legacy_url)


@pytest.mark.heavy
@pytest.mark.skipif(not SYSTEM_15.exists(), reason="PostgreSQL 15 is not there")
@pytest.mark.parametrize(("revision", "statement"), [(None, "UPDATE mesh SET allow_join = true"), ("0006", INSERT)])
def test_upgrade_fails_fast_and_names_blocking_prepared_transaction(revision: str | None, statement: str) -> None:
    with system_server(SYSTEM_15, "-c listen_addresses='' -c max_prepared_transactions=2") as connect:
        url, its_server = make_conninfo(**connect), Server({**connect, "options": ""})
        with psycopg.connect(url) as connection:
            legacy.create(connection)
        if revision is not None:
            deploy.upgrade_server(its_server, revision)
        execute(
            url,
            f"BEGIN; {statement}; PREPARE TRANSACTION 'of some coordinator'",
            # An unrelated prepared transaction does not block the upgrade.
            "CREATE TABLE other (); BEGIN; LOCK TABLE other; PREPARE TRANSACTION 'harmless'",
        )
        began = time.monotonic()
        with pytest.raises(StorageTimeoutError, match=r"'of some coordinator' of postgres since .*ROLLBACK PREPARED"):
            deploy.upgrade_server(its_server)
        assert time.monotonic() - began < 30
        execute(url, "ROLLBACK PREPARED 'of some coordinator'")
        deploy.upgrade_server(its_server)
        at_head(url)
        execute(url, "ROLLBACK PREPARED 'harmless'")


@pytest.mark.timing
def test_slow_lock_holder_query_does_not_abort_upgrade(mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout that limits how long other sessions are blocked applies only to acquiring the lock."""
    downgrade(mesh_storage_url, "0015")
    holders = ops._holders
    with psycopg.connect(mesh_storage_url) as other:
        other.execute("SELECT FROM mesh_state")

        def slowly(table: str) -> str:
            ops.op.get_bind().exec_driver_sql(f"SELECT pg_sleep({1.5 * runner.LOCK_TIMEOUT_MS / 1000})")
            found = holders(table)
            other.rollback()
            return found

        monkeypatch.setattr(ops, "_holders", slowly)
        schema.upgrade(mesh_storage_url)


@pytest.fixture
def any_transaction_age(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an upgrade start its index build however old the test's transaction has become on a busy machine."""
    monkeypatch.setattr(ops, "OLD_TRANSACTION_S", 300)


@pytest.mark.heavy
@pytest.mark.usefixtures("any_transaction_age")
@pytest.mark.parametrize("where", WAITS)
def test_upgrade_reports_terminated_backend_as_unavailable_error(legacy_url: str, where: str) -> None:
    revision, hold, statement = WAITS[where]
    schema.upgrade(legacy_url, revision)
    terminate = f"SELECT pg_terminate_backend(pid) {WAITING.format(statement)}"
    with ThreadPoolExecutor(1) as threads, psycopg.connect(legacy_url) as holder:
        holder.execute(hold.encode())
        upgrade = threads.submit(schema.upgrade, legacy_url)
        # Repeat, because the upgrade may be between two attempts.
        assert eventually(lambda: bool(rows(legacy_url, terminate)))
        with pytest.raises(UnavailableError, match="terminating connection due to administrator command"):
            upgrade.result(120)
        holder.rollback()
    schema.upgrade(legacy_url)


UPGRADE = """
import runpy, sys
from mesh_storage.schema.migrations import ops
ops.OLD_TRANSACTION_S = 300
print("ready", flush=True)
sys.stdin.readline()
runpy.run_module("mesh_storage", run_name="__main__", alter_sys=True)
"""
"""Runs the command, which starts its index build however old the test's transaction has become on a busy machine."""


@contextmanager
def ready_to_upgrade(url: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a process that starts the upgrade when it reads a line."""
    run, pipe = [sys.executable, "-c", UPGRADE, "upgrade", "--url", url], subprocess.PIPE
    with subprocess.Popen(run, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as command:
        assert command.stdout is not None
        assert command.stdout.readline() == "ready\n"
        yield command


@pytest.mark.heavy
@pytest.mark.usefixtures("unmeasured")
@pytest.mark.parametrize("where", WAITS)
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
@needs_posix("sending SIGTERM and SIGINT to a process")
def test_upgrade_command_exits_cleanly_on_sigterm_and_sigint(
    legacy_url: str, where: str, number: int, status: int
) -> None:
    revision, hold, statement = WAITS[where]
    schema.upgrade(legacy_url, revision)
    with ready_to_upgrade(legacy_url) as command, psycopg.connect(legacy_url) as holder:
        holder.execute(hold.encode())
        print(file=command.stdin, flush=True)
        assert eventually(lambda: bool(rows(legacy_url, f"SELECT {WAITING.format(statement)}")))
        command.send_signal(number)
        said, _ = command.communicate(timeout=30)
        holder.rollback()
    assert command.returncode == status, said
    assert "see the cause" not in said
    schema.upgrade(legacy_url)


@pytest.mark.heavy
@pytest.mark.usefixtures("any_transaction_age")
def test_upgrade_ignores_database_level_timeouts(legacy_url: str) -> None:
    schema.upgrade(legacy_url, "0006")
    timeouts = "context = 'user' AND name ~ '^(transaction|statement|lock|idle_.*)_timeout$'"
    with ThreadPoolExecutor(1) as threads, psycopg.connect(legacy_url) as holder:
        holder.execute(INSERT)
        for (name,) in rows(legacy_url, f"SELECT name FROM pg_settings WHERE {timeouts}"):
            preset(legacy_url, name, "700ms")
        upgrade = threads.submit(schema.upgrade, legacy_url)
        assert eventually(lambda: bool(rows(legacy_url, f"SELECT {WAITING.format('CREATE INDEX')}")))
        with pytest.raises(TimeoutError):
            upgrade.result(1.5)
        holder.rollback()
        upgrade.result(60)


def test_upgrade_error_names_unknown_revision(mesh_storage_url: str) -> None:
    with pytest.raises(MeshStorageError, match="Can't locate revision identified by '4711'"):
        schema.upgrade(mesh_storage_url, "4711")
