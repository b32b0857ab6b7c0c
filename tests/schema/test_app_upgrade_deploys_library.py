"""`alembic upgrade` in an application's environment deploys the library's schema first, if that is necessary."""

import asyncio
import io
from argparse import Namespace
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
import sqlalchemy
from alembic import command
from alembic.util import CommandError
from sqlalchemy.ext.asyncio import create_async_engine

from mesh_storage import (
    ConfigurationError,
    ConflictError,
    MeshStorage,
    MeshStorageError,
    SchemaMismatchError,
    StorageTimeoutError,
    schema,
)
from tests.schema.alembic_environment import Environment, engine_of
from tests.support.pgbouncer import pgbouncer
from tests.support.schema_helpers import acting_as, check, execute, new_role, rows

ALERTS = "op.create_table('alerts', sa.Column('node_id', sa.Text, sa.ForeignKey('nodes.node_id')))"
LIBRARY_TABLES = "SELECT relname FROM pg_class WHERE relname LIKE 'mesh%'"
SETTINGS = "SELECT name, setting FROM pg_settings WHERE strpos(name, '.') = 0 ORDER BY name"
ADVISORY_LOCKS = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"


@pytest.fixture
def environment(tmp_path: Path) -> Environment:
    """Return the environment of an application whose table has a foreign key to a library table."""
    created = Environment(tmp_path / "migrations")
    created.revise(ALERTS)
    return created


def assert_deployed(url: str) -> None:
    assert rows(url, "SELECT version_num FROM alembic_version") == [("0001",)]
    with MeshStorage.open(url) as storage:
        assert (storage.health().ok, storage.health().revision) == (True, schema.head())


@contextmanager
def connected(url: str, mode: str) -> Iterator[sqlalchemy.Connection]:
    engine = engine_of(url, isolation_level="AUTOCOMMIT" if "autocommit" in mode else "READ COMMITTED")
    with engine.begin() if "transaction" in mode else engine.connect() as connection:
        yield connection


@pytest.mark.heavy
@pytest.mark.parametrize("revision", [None, "0009", "0022"])
def test_application_upgrade_deploys_missing_or_outdated_library_schema(
    url: str, environment: Environment, revision: str | None
) -> None:
    if revision:
        schema.upgrade(url)
        schema.downgrade(revision, url)  # At 0009, the library's revision is in alembic_version.
    environment.upgrade(url)
    assert_deployed(url)


def test_application_upgrade_deploys_library_even_without_pending_application_revisions(
    mesh_storage_url: str, environment: Environment
) -> None:
    environment.upgrade(mesh_storage_url)
    schema.downgrade("0022", mesh_storage_url)
    environment.upgrade(mesh_storage_url)
    assert_deployed(mesh_storage_url)


def test_application_upgrade_adopts_legacy_go_database(legacy_url: str, tmp_path: Path) -> None:
    Environment(tmp_path / "migrations").upgrade(legacy_url)  # This application has no revisions.
    MeshStorage.open(legacy_url).close()


@pytest.mark.heavy
@pytest.mark.parametrize("mode", ["idle", "transaction", "autocommit", "autocommit transaction"])
def test_upgrade_restores_state_of_caller_supplied_connection(
    legacy_url: str, environment: Environment, mode: str
) -> None:
    with connected(f"{legacy_url}&options=-ctimezone%3DAsia/Tokyo", mode) as connection:
        before = connection.exec_driver_sql(SETTINGS).all()
        if "transaction" not in mode:
            connection.rollback()
        command.upgrade(environment.config(connection=connection), "head")
        assert connection.in_transaction() == ("transaction" in mode)
        assert connection.exec_driver_sql(SETTINGS).all() == before
        # The caller's transaction keeps the migration locks of the database and of the library's schema.
        assert connection.exec_driver_sql(ADVISORY_LOCKS).scalar() == (2 if mode == "transaction" else 0)
    assert_deployed(legacy_url)
    check(legacy_url)


@pytest.mark.parametrize("in_transaction", [False, True])
def test_application_upgrade_works_on_async_connection(
    url: str, environment: Environment, in_transaction: bool
) -> None:
    async def upgrade() -> None:
        engine = create_async_engine(engine_of(url).url, poolclass=sqlalchemy.NullPool)
        async with engine.begin() if in_transaction else engine.connect() as connection:
            await connection.run_sync(lambda sync: command.upgrade(environment.config(connection=sync), "head"))

    with ThreadPoolExecutor(1) as threads:
        threads.submit(asyncio.run, upgrade()).result()
    assert_deployed(url)


def test_rolling_back_caller_transaction_undoes_library_schema_deployment(url: str, environment: Environment) -> None:
    execute(
        url,
        "CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'",
        # An event trigger makes the legacy preflight run its trial statements.
        "CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit()",
    )
    with engine_of(url).connect() as connection:
        connection.exec_driver_sql("CREATE TABLE earlier (id int)")
        command.upgrade(environment.config(connection=connection), "head")
        connection.exec_driver_sql("SELECT FROM earlier, alerts, mesh_outcomes")
    assert rows(url, LIBRARY_TABLES) == []


def test_upgrade_inside_caller_transaction_rejects_invalid_legacy_rows(
    legacy_url: str, environment: Environment
) -> None:
    execute(legacy_url, "UPDATE nodes SET port = 0")
    with pytest.raises(ConflictError, match="nothing was changed"), connected(legacy_url, "transaction") as connection:
        command.upgrade(environment.config(connection=connection), "head")


def test_upgrade_through_pgbouncer_deploys_library_only_inside_transaction(url: str, environment: Environment) -> None:
    with pgbouncer(url, sessions=1) as pooled:
        engine = engine_of(pooled, connect_args={"prepare_threshold": None})
        with pytest.raises(ConfigurationError, match="goes through a pooler"):
            command.upgrade(environment.config(connection=engine), "head")
        with engine.begin() as connection:
            command.upgrade(environment.config(connection=connection), "head")
        command.upgrade(environment.config(connection=engine), "head")
        with engine.connect() as connection:
            assert connection.exec_driver_sql(ADVISORY_LOCKS).scalar() == 0
            assert connection.exec_driver_sql("SHOW lock_timeout").scalar() == "0"
    assert_deployed(url)


def test_alembic_commands_other_than_upgrade_do_not_deploy_library(url: str, tmp_path: Path) -> None:
    environment = Environment(tmp_path / "migrations")
    environment.revise(url=url)
    config = environment.config(url=url)
    command.current(config)
    command.stamp(config, "head")
    command.check(config)
    command.downgrade(config, "base")
    with pytest.raises(CommandError, match="unknown"):
        command.upgrade(config, "unknown")
    assert rows(url, LIBRARY_TABLES) == []


def test_offline_script_names_the_required_library_revision(environment: Environment) -> None:
    config = environment.config(url="nonsense")
    config.output_buffer = io.StringIO()
    command.upgrade(config, "head", sql=True)
    script = config.output_buffer.getvalue()
    assert f"-- to revision {schema.head()}" in script
    assert script.count("CREATE TABLE") == 2


def test_application_upgrade_accepts_newer_library_schema_only_if_compatible(
    mesh_storage_url: str, environment: Environment
) -> None:
    execute(mesh_storage_url, "UPDATE mesh_revision SET version_num = '9999'")
    environment.upgrade(mesh_storage_url)
    assert rows(mesh_storage_url, "SELECT version_num FROM mesh_revision") == [("9999",)]
    execute(mesh_storage_url, "UPDATE mesh_alembic_version SET version_num = '9998'")
    with pytest.raises(SchemaMismatchError, match="too new"):
        environment.upgrade(mesh_storage_url)


@pytest.mark.parametrize("can_read_revision", [True, False])
def test_application_role_needs_no_ownership_unless_the_schema_is_outdated(
    mesh_storage_url: str, environment: Environment, caplog: pytest.LogCaptureFixture, can_read_revision: bool
) -> None:
    grants = ["GRANT CREATE ON SCHEMA public TO", "GRANT REFERENCES ON nodes TO"]
    if can_read_revision:
        grants.append("GRANT SELECT ON mesh_alembic_version, mesh_revision TO")
    with new_role(mesh_storage_url, *grants) as role:
        environment.upgrade(acting_as(mesh_storage_url, role))
        assert_deployed(mesh_storage_url)
        assert ("was not checked" in caplog.text) != can_read_revision
        schema.downgrade("0022", mesh_storage_url)
        with pytest.raises(ConfigurationError, match=r"role lacks .*run mesh-storage upgrade .*role that owns"):
            environment.upgrade(acting_as(mesh_storage_url, role))
    assert rows(mesh_storage_url, "SELECT version_num FROM mesh_revision") == [("0022",)]


@pytest.mark.parametrize(
    ("revision", "query"), [("0003", "SELECT created FROM nodes"), ("0023", "SELECT to_node FROM mesh_messages")]
)
def test_column_type_migration_invalidates_existing_prepared_statements(url: str, revision: str, query: str) -> None:
    """docs/rolling.md describes this error for the Go service."""
    schema.upgrade(url, f"{int(revision) - 1:04}")
    with psycopg.connect(url, autocommit=True) as client:
        client.execute(f"PREPARE cached AS {query}".encode())
        schema.upgrade(url, revision)
        for _ in range(2):
            with pytest.raises(psycopg.errors.FeatureNotSupported, match="cached plan must not change result type"):
                client.execute("EXECUTE cached")
        client.execute(f"DEALLOCATE cached; PREPARE cached AS {query}; EXECUTE cached".encode())


def test_failed_library_upgrade_on_autocommit_connection_is_rolled_back(url: str, environment: Environment) -> None:
    with connected(url, "autocommit") as connection:
        connection.exec_driver_sql("CREATE TYPE mesh_node_state AS ENUM ()")
        connection.commit()
        with pytest.raises(MeshStorageError, match="mesh_node_state"):
            command.upgrade(environment.config(connection=connection), "head")
        assert connection.exec_driver_sql("SELECT to_regclass('nodes')").scalar() is None


def test_partly_committed_revision_is_not_replayed_after_reading(
    mesh_storage_url: str, environment: Environment
) -> None:
    environment.revise(
        "with op.get_context().autocommit_block(): op.execute('CREATE TABLE copied (id int)')\n"
        "    op.execute('INSERT INTO copied VALUES (1) RETURNING id')\n"
        "    op.execute('DO $$ BEGIN RAISE lock_not_available; END $$')"
    )
    with pytest.raises(StorageTimeoutError, match="because it has read rows"):
        environment.upgrade(mesh_storage_url)
    assert rows(mesh_storage_url, "TABLE copied") == []


def test_alembic_command_line_explains_missing_privilege(mesh_storage_url: str, environment: Environment) -> None:
    environment.revise("op.execute('SET LOCAL ROLE pg_monitor'); op.execute('DELETE FROM alerts')")
    config = environment.config(url=mesh_storage_url)
    config.cmd_opts = Namespace(x=None)
    with pytest.raises(CommandError, match=r"lacks a privilege .*permission denied for table alerts"):
        command.upgrade(config, "head")
