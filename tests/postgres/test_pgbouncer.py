"""Tests with a real PgBouncer in transaction mode: shared sessions, per-transaction timeouts, unsupported uses.

The tests that use `both_apis` also run behind PgBouncer, and cover the remaining behavior.
"""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row
from pydantic import SecretStr

from mesh_storage import (
    ConfigurationError,
    Node,
    Settings,
    StorageTimeoutError,
    UnavailableError,
    UnitOfWork,
    cli,
    schema,
)
from mesh_storage.aio import AsyncMeshStorage
from tests.aio.conftest import assert_eventually
from tests.postgres.conftest import Admin, sessions, setting
from tests.support.both_apis import Open, opener
from tests.support.pgbouncer import pgbouncer

CLIENTS, ROUNDS = 8, 10


@pytest.fixture(params=["sync", "asyncio"])
def opens(request: pytest.FixtureRequest) -> Iterator[Open]:
    """Yield a function that opens a sync or async storage, with `transaction_pooling` on by default."""
    with opener(request.param) as given:
        yield lambda url, **settings: given(url, **{"transaction_pooling": True} | settings)


@pytest.fixture
def pooled(mesh_storage_url: str) -> Iterator[str]:
    """Yield a database URL that goes through a pooler with two server sessions."""
    with pgbouncer(mesh_storage_url, sessions=2) as url:
        yield url


def asked(uow: UnitOfWork, *names: str) -> list[str]:
    return [setting(uow, name) for name in names]


def test_clients_sharing_few_pgbouncer_sessions_read_their_own_writes(opens: Open, pooled: str, admin: Admin) -> None:
    together = threading.Barrier(CLIENTS)
    with opens(pooled, pool_size=CLIENTS) as storage:

        def work(client: int) -> None:
            together.wait(60)
            for number in range(ROUNDS):
                name = f"{client}-{number}"
                with storage.begin() as uow:
                    node = uow.nodes.add(Node(name=name, ip_address="10.0.0.1"))
                    with uow.savepoint():
                        uow.node_states.put(node.id, {"n": number})
                        uow.node_states.merge(node.id, {"m": number})
                    if client == 0:
                        uow.consensus_log.append(1, number + 1, name)
                with storage.begin(read_only=True) as uow:
                    node = uow.nodes.get_by_name(name)
                    assert uow.node_states.get(node.id).state == {"n": number, "m": number}

        with ThreadPoolExecutor(CLIENTS) as threads:
            list(threads.map(work, range(CLIENTS)))
        with storage.begin(read_only=True, isolation="repeatable read") as uow:
            assert uow.nodes.count() == uow.node_states.count() == CLIENTS * ROUNDS
            assert uow.consensus_log.last_index() == uow.consensus_log.count() == ROUNDS
    assert len(sessions(admin)) == 2


@pytest.mark.parametrize("mode", ["transaction", "session"])
def test_pgbouncer_rejects_connection_without_transaction_pooling_setting(
    opens: Open, mesh_storage_url: str, mode: str
) -> None:
    with pgbouncer(mesh_storage_url, sessions=2, more=f"pool_mode = {mode}") as url:
        with (
            pytest.raises(ConfigurationError, match=r"transaction_pooling.*unsupported startup parameter.* options"),
            opens(url, transaction_pooling=False),
        ):
            pass
        with opens(url, statement_timeout=7) as storage, storage.begin() as uow:
            uow.state.put("k", b"v")
            assert asked(uow, "statement_timeout", "TimeZone") == ["7s", "UTC"]


def test_timeouts_are_unset_when_session_mode_pgbouncer_ignores_options(opens: Open, mesh_storage_url: str) -> None:
    more = "pool_mode = session\nignore_startup_parameters = options"
    with (
        pgbouncer(mesh_storage_url, sessions=2, more=more) as url,
        opens(url, transaction_pooling=False, statement_timeout=7) as storage,
        storage.begin() as uow,
    ):
        uow.state.put("k", b"v")
        assert asked(uow, "statement_timeout", "idle_in_transaction_session_timeout") == ["0", "0"]


def test_transaction_mode_pooler_is_detected_when_transaction_pooling_is_off(
    opens: Open, mesh_storage_url: str
) -> None:
    """If the pooler ignores startup options, no timeout is enforced, and two migrators could both get the lock."""
    with pgbouncer(mesh_storage_url, sessions=2, more="ignore_startup_parameters = options") as url:
        with opens(url) as storage, storage.begin() as uow:
            uow.state.put("k", b"")
            noticed = pytest.raises(ConfigurationError, match="set transaction_pooling to true")
            with noticed, opens(url, transaction_pooling=False):
                pass
            with noticed:
                schema.upgrade(url)
        with noticed, opens(url, transaction_pooling=False):
            pass


def test_settings_are_applied_per_transaction_and_do_not_leak_through_pgbouncer(
    opens: Open, mesh_storage_url: str, admin: Admin
) -> None:
    names = ("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout", "TimeZone")
    more = (*names, "transaction_read_only", "transaction_isolation", "synchronous_commit")
    admin.execute(f"ALTER DATABASE {admin.info.dbname} SET timezone = 'Asia/Tokyo'")
    admin.execute(f"ALTER DATABASE {admin.info.dbname} SET synchronous_commit = on")
    with (
        pgbouncer(mesh_storage_url, sessions=1) as url,
        psycopg.connect(url, autocommit=True, prepare_threshold=None) as plain,
        opens(url) as usual,
        opens(url, statement_timeout=7, lock_timeout=0, idle_in_transaction_timeout=9) as other,
    ):

        def leaked() -> tuple[Any, ...]:
            [row] = plain.execute(f"SELECT {', '.join(f'current_setting({name!r})' for name in more)}")
            return row

        clean = leaked()
        assert clean == ("0", "0", "0", "Asia/Tokyo", "off", "read committed", "on")
        for _ in range(3):
            with usual.begin() as uow:
                assert asked(uow, *more) == ["30s", "10s", "1min", "Asia/Tokyo", "off", "read committed", "on"]
            assert leaked() == clean
            with other.begin(read_only=True, isolation="serializable") as uow:
                assert uow.state.find("k") is None
                assert asked(uow, *more) == ["7s", "0", "9s", "Asia/Tokyo", "on", "serializable", "on"]
            assert leaked() == clean
            with usual.begin(durability="relaxed") as uow:
                stored = uow.state.put("relaxed", b"")
                assert stored.updated_at is not None
                assert stored.updated_at.utcoffset() == timedelta(0)
            assert leaked() == clean
            with usual.unit_of_work(read_only=True) as uow:
                uow.state.get("relaxed")
                uow.rollback()
                assert asked(uow, *names) == ["30s", "10s", "1min", "Asia/Tokyo"]
            with pytest.raises(ZeroDivisionError), other.begin(timeout=30) as uow, uow.savepoint():
                uow.state.delete("relaxed")
                raise ZeroDivisionError
            assert leaked() == clean


def test_open_respects_lock_timeout_behind_pgbouncer(opens: Open, pooled: str, admin: Admin) -> None:
    with admin.transaction():
        admin.execute("LOCK TABLE mesh_alembic_version")
        with pytest.raises(StorageTimeoutError), opens(pooled, lock_timeout=0.1):
            pass


@pytest.mark.timing
def test_wait_for_pgbouncer_session_respects_timeout_and_pool_timeout(opens: Open, mesh_storage_url: str) -> None:
    with pgbouncer(mesh_storage_url, sessions=1) as url, opens(url, pool_timeout=0.1) as storage:
        with storage.begin() as holder:
            holder.state.put("k", b"held")
            with pytest.raises(StorageTimeoutError, match="pooler"), storage.begin(timeout=0.2) as uow:
                uow.state.put("k", b"late")
            with pytest.raises(UnavailableError, match="pool_timeout") as error, storage.begin() as uow:
                uow.state.put("k", b"late")
            assert error.value.retryable
            assert isinstance(storage.health().error, StorageTimeoutError)
        for _ in range(3):
            with storage.begin() as uow:
                assert uow.state.get("k").value == b"held"
        assert storage.health().ok


def test_connection_closed_by_pgbouncer_is_replaced(opens: Open, pooled: str, admin: Admin) -> None:
    def kill_clients() -> None:
        with psycopg.connect(pooled, dbname="pgbouncer", autocommit=True) as console:
            for command in ("KILL", "RESUME"):
                console.execute(f"{command} {admin.info.dbname}".encode())

    def put(uow: UnitOfWork) -> None:
        uow.state.put("k", b"v")
        if attempts.pop():
            kill_clients()

    attempts = [False, True]
    with opens(pooled) as storage:
        storage.run(put)
        assert attempts == []
        kill_clients()  # The connections are idle this time.
        with storage.begin() as uow:
            uow.state.delete("k")


@pytest.mark.parametrize("waits_for", ["session", "lock"])
def test_cancelled_task_does_not_leak_pgbouncer_session(mesh_storage_url: str, admin: Admin, waits_for: str) -> None:
    async def main(url: str) -> None:
        settings = Settings(url=SecretStr(url), transaction_pooling=True)
        async with AsyncMeshStorage.open(settings=settings) as storage:
            begun = asyncio.Event()

            async def work() -> None:
                async with storage.begin() as uow:
                    begun.set()
                    await uow.state.put("k", b"late")

            async with storage.begin() as holder:
                await holder.state.put("k", b"held")
                task = asyncio.create_task(work())
                await begun.wait()
                await assert_eventually(waiting)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task  # Cancellation completes while the holder still has its session and its lock.
                assert (await holder.state.get("k")).value == b"held"
            async with asyncio.TaskGroup() as tasks:
                for number in range(10):
                    tasks.create_task(storage.run(lambda uow, key=str(number): uow.state.put(key, b"")))
            async with storage.begin(read_only=True) as uow:
                assert await uow.state.count() == 11
                assert (await uow.state.get("k")).value == b"held"

    def waiting() -> bool:
        if waits_for == "lock":
            return bool(admin.execute("SELECT FROM pg_locks WHERE NOT granted").fetchall())
        with psycopg.connect(console, dbname="pgbouncer", autocommit=True) as connection:
            connection.row_factory = dict_row
            return any(int(row["cl_waiting"]) for row in connection.execute("SHOW POOLS"))

    with pgbouncer(mesh_storage_url, sessions=1 if waits_for == "session" else 2) as console:
        asyncio.run(main(console))


def test_backup_restore_and_upgrade_reject_transaction_pooling(
    opens: Open, mesh_storage_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    refused = pytest.raises(ConfigurationError, match="transaction_pooling to false")
    with opens(mesh_storage_url) as storage:
        with refused:
            storage.backup(tmp_path / "backup")
        with opens(mesh_storage_url, transaction_pooling=False) as direct:
            direct.backup(tmp_path / "backup")
        with refused:
            storage.restore(tmp_path / "backup", overwrite=True)
    monkeypatch.setenv("MESH_STORAGE_TRANSACTION_POOLING", "true")
    with refused:
        schema.upgrade(mesh_storage_url)
    assert cli.main(["upgrade", "--url", mesh_storage_url]) == cli.Exit.CONFIGURATION
    assert "transaction_pooling" in capsys.readouterr().err
    assert cli.main(["schema", "--url", mesh_storage_url]) == cli.Exit.OK


def test_transaction_pooling_rejects_options_in_url_and_pgoptions(
    opens: Open, pooled: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigurationError, match="options"), opens(f"{pooled}&options=-c%20search_path%3Dx"):
        pass
    monkeypatch.setenv("PGOPTIONS", "-c search_path=nowhere")
    with pytest.raises(ConfigurationError, match="PGOPTIONS"), opens(pooled):
        pass


@pytest.mark.parametrize("option", ["k8s.tenant%3Dred", "role%3Dpg_monitor", "search_path%3Dred,public"])
def test_session_mode_pgbouncer_that_drops_an_option_is_rejected(
    opens: Open, mesh_storage_url: str, option: str, caplog
) -> None:
    more = "pool_mode = session\nignore_startup_parameters = options"
    with pgbouncer(mesh_storage_url, sessions=4, more=more) as pooled:
        url = f"{pooled}&options=-c{option}"
        with pytest.raises(ConfigurationError, match="ignores the connection"), opens(url, transaction_pooling=False):
            pass
        with opens(mesh_storage_url, transaction_pooling=False, replica_url=url) as storage:
            with storage.begin(replica=True, read_only=True) as uow:
                uow.state.count()
            assert [record.reason for record in caplog.records if record.event == "replica"] == ["unreachable"]
        with opens(f"{pooled}&options=-cgeqo%3Don", transaction_pooling=False) as storage:
            assert storage.state.count() == 0


def test_embedded_server_works_with_transaction_pooling_enabled(opens: Open) -> None:
    with opens("memory:") as storage, storage.begin(read_only=True) as uow:
        assert asked(uow, "statement_timeout", "TimeZone") == ["30s", "UTC"]
